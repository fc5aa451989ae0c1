//! Discovers OIDC issuers and their keys, and verifies ID tokens. Robots can use an ID token from a CI system or
//! Kubernetes as their password.

use std::sync::Arc;
use std::time::Duration;

use input::{InputError, Limits};
use metadata::resource::Invalid;
use oci::glob_matches;
use parking_lot::Mutex;
use proto::resource::{Claim, OidcTrust};
use quick_cache::sync::Cache;
use reqwest::{Client, RequestBuilder, StatusCode, Url};
use serde_json::Value;
use tokio::time::Instant;

use crate::error::AccessError;
use crate::jwt::{self, PublicKey};

/// How long an issuer's keys are cached before they are fetched again.
const KEYS_FRESH: Duration = Duration::from_secs(600);
/// The maximum age of cached keys that are still used while the issuer is unreachable.
const KEYS_USABLE: Duration = Duration::from_secs(3600);
/// The minimum interval between fetches of an issuer's keys. Without it, every token with an unknown key ID would cause
/// a fetch.
const FETCH_INTERVAL: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_MAX_BYTES: usize = 256 * 1024;
const ISSUERS_MAX: usize = 256;

pub(crate) fn validate(trust: &OidcTrust) -> Result<(), Invalid> {
    let texts = trust
        .claims
        .iter()
        .flat_map(|claim| [&claim.name, &claim.pattern]);
    let mut texts = texts.chain([&trust.issuer, &trust.audience]);
    if texts.any(|text| text.is_empty() || text.len() > 512 || text.chars().any(char::is_control)) {
        let message = "issuer, audience and claims must each be one line of 1 to 512 bytes";
        return Err(Invalid(message.to_owned()));
    }
    // Require a claim that restricts who can log in. The audience is not enough, because public issuers let anybody
    // choose it.
    let narrows = |claim: &Claim| claim.pattern.chars().any(|c| c != '*');
    if trust.claims.len() > 32 || !trust.claims.iter().any(narrows) {
        let message = "give 1 to 32 claims, at least one of them narrower than *; otherwise every user of \
             the issuer could log in";
        return Err(Invalid(message.to_owned()));
    }
    if trust.jwks.is_empty() {
        secure_url(&trust.issuer).map(drop).map_err(Invalid)
    } else {
        jwt::key_set(trust.jwks.as_bytes())
            .map(drop)
            .map_err(Invalid)
    }
}

pub(crate) fn secure_url(text: &str) -> Result<Url, String> {
    let is_secure = |url: &Url| {
        let is_loopback = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
        url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
    };
    let url = Url::parse(text).ok().filter(is_secure);
    url.ok_or_else(|| format!("{text:?} is not an https URL"))
}

/// The cached metadata and keys of one OIDC issuer.
#[derive(Default)]
struct Issuer {
    discovered: Mutex<Option<(Instant, Arc<Discovered>)>>,
    /// The end time and result of the last fetch. The lock is held during a fetch, so only one runs at a time.
    fetched: tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>,
}

impl Issuer {
    fn discovered_within(&self, age: Duration) -> Option<Arc<Discovered>> {
        let known = self.discovered.lock();
        let known = known
            .as_ref()
            .filter(|(fetched, _)| fetched.elapsed() < age);
        known.map(|(_, discovered)| discovered.clone())
    }
}

/// An issuer's OIDC discovery document and public keys.
pub(crate) struct Discovered {
    pub(crate) metadata: Value,
    keys: Vec<PublicKey>,
}

pub(crate) struct Oidc {
    roots: Vec<trust::web::CertificateDer<'static>>,
    issuers: Cache<String, Arc<Issuer>>,
}

impl Oidc {
    pub(crate) fn new(roots: Vec<rustls::pki_types::CertificateDer<'static>>) -> Oidc {
        Oidc {
            roots,
            issuers: Cache::new(ISSUERS_MAX),
        }
    }

    /// Verifies an ID token against `trust`, and returns its expiry time in Unix milliseconds.
    pub(crate) async fn verify(&self, trust: &OidcTrust, token: &str) -> Result<u64, AccessError> {
        let claims = self.claims(trust, token).await?;
        if let Some(claim) = trust.claims.iter().find(|claim| !matches(claim, &claims)) {
            return Err(AccessError::bad(format!(
                "claim {} of the ID token does not match {}",
                claim.name, claim.pattern
            )));
        }
        Ok(claims["exp"].as_u64().unwrap_or(0).saturating_mul(1000))
    }

    /// Verifies the token's signature, issuer, audience and expiry, and returns its claims.
    pub(crate) async fn claims(
        &self,
        trust: &OidcTrust,
        token: &str,
    ) -> Result<Value, AccessError> {
        let id = jwt::header(token)?.kid;
        let is_named = |key: &PublicKey| id.is_none() || key.id.is_none() || key.id == id;
        let keys = if trust.jwks.is_empty() {
            self.discover(&trust.issuer, is_named).await?.keys.clone()
        } else {
            jwt::key_set(trust.jwks.as_bytes()).map_err(AccessError::Unavailable)?
        };
        let keys = keys.iter().filter(|key| is_named(key)).map(|key| &key.key);
        jwt::verify(token, keys, &trust.issuer, &trust.audience)
    }

    /// Returns an issuer's metadata and keys. They are fetched again if the cache is stale, or if `is_named` returns
    /// false for every cached key.
    pub(crate) async fn discover(
        &self,
        url: &str,
        is_named: impl Fn(&PublicKey) -> bool,
    ) -> Result<Arc<Discovered>, AccessError> {
        let issuer = self
            .issuers
            .get_or_insert_with(url, || Ok::<_, AccessError>(Arc::default()))?;
        let cached = |age| {
            issuer
                .discovered_within(age)
                .filter(|known| known.keys.iter().any(&is_named))
        };
        if let Some(keys) = cached(KEYS_FRESH) {
            return Ok(keys);
        }
        let mut fetched = issuer.fetched.lock().await;
        let outcome = match &*fetched {
            Some((at, outcome)) if at.elapsed() < FETCH_INTERVAL => outcome.clone(),
            _ => {
                let outcome = self.fetch(url).await.map(|discovered| {
                    let mut known = issuer.discovered.lock();
                    *known = Some((Instant::now(), discovered.into()));
                });
                fetched.insert((Instant::now(), outcome)).1.clone()
            }
        };
        cached(KEYS_USABLE).ok_or_else(|| match outcome {
            Ok(()) => AccessError::bad(
                "the ID token names a signing key (kid) that its issuer does not publish",
            ),
            Err(error) => {
                AccessError::Unavailable(format!("failed to fetch the keys of {url}: {error}"))
            }
        })
    }

    pub(crate) fn client(&self) -> Result<Client, String> {
        trust::web::client(&self.roots)
            .timeout(FETCH_TIMEOUT)
            .build()
            .map_err(described)
    }

    async fn fetch(&self, issuer: &str) -> Result<Discovered, String> {
        let client = self.client()?;
        let url = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let metadata = json(client.get(secure_url(&url)?)).await?;
        if metadata["issuer"] != issuer {
            return Err(format!(
                "{url} names the issuer {}, which differs from the configured issuer",
                metadata["issuer"]
            ));
        }
        let keys = Reply::to(client.get(endpoint(&metadata, "jwks_uri")?))
            .await?
            .into_body()?;
        Ok(Discovered {
            keys: jwt::key_set(&keys)?,
            metadata,
        })
    }
}

pub(crate) fn endpoint(metadata: &Value, name: &str) -> Result<Url, String> {
    secure_url(
        metadata[name]
            .as_str()
            .ok_or_else(|| format!("the issuer has no {name} in its OIDC discovery document"))?,
    )
}

pub(crate) async fn json(request: RequestBuilder) -> Result<Value, String> {
    Reply::to(request).await?.json()
}

/// An issuer's response.
pub(crate) struct Reply {
    url: Url,
    status: StatusCode,
    body: Vec<u8>,
}

impl Reply {
    pub(crate) async fn to(request: RequestBuilder) -> Result<Reply, String> {
        let mut response = request.send().await.map_err(described)?;
        let (url, status, mut body) = (response.url().clone(), response.status(), Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(described)? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_MAX_BYTES {
                return Err(format!(
                    "the response from {url} is larger than {RESPONSE_MAX_BYTES} bytes"
                ));
            }
        }
        Ok(Reply { url, status, body })
    }

    /// Returns the cause of an OAuth error response, such as `invalid_client`.
    fn error_code(&self) -> Option<Value> {
        let mut reply = Limits::SMALL.json::<Value>(&self.body).ok()?;
        Some(reply.get_mut("error")?.take())
    }

    /// Returns true if the issuer says that a refresh token has expired or was revoked (RFC 6749, section 5.2).
    pub(crate) fn is_invalid_grant(&self) -> bool {
        self.status.is_client_error()
            && self
                .error_code()
                .is_some_and(|code| code == "invalid_grant")
    }

    fn into_body(self) -> Result<Vec<u8>, String> {
        if self.status.is_success() {
            return Ok(self.body);
        }
        let cause = String::from_iter(self.error_code().map(|code| format!(" ({code})")));
        Err(format!(
            "{} responded with {}{cause}",
            self.url, self.status
        ))
    }

    pub(crate) fn json(self) -> Result<Value, String> {
        Limits::SMALL
            .json(&self.into_body()?)
            .map_err(|error| match error {
                InputError::Json(_) => "the issuer's response is not JSON".to_owned(),
                error => format!("failed to parse the OIDC issuer's response: {error}"),
            })
    }
}

fn described(error: reqwest::Error) -> String {
    trust::web::describe(&error)
}

/// Looks up a claim by name. A name that starts with `/` is a JSON pointer to a nested claim.
pub(crate) fn claim<'c>(claims: &'c Value, name: &str) -> Option<&'c Value> {
    claims.get(name).or_else(|| claims.pointer(name))
}

/// Returns true if the token's claim matches the required pattern. A claim that is a list matches if any of its items
/// does.
fn matches(claim: &Claim, claims: &Value) -> bool {
    let is_match = |value: &Value| match value {
        Value::String(text) => glob_matches(&claim.pattern, text),
        Value::Bool(_) | Value::Number(_) => glob_matches(&claim.pattern, &value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    };
    match self::claim(claims, &claim.name) {
        Some(Value::Array(items)) => items.iter().any(is_match),
        value => value.is_some_and(is_match),
    }
}
