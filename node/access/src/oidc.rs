//! ID tokens of CI systems and Kubernetes as the passwords of robots.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use metadata::resource::Invalid;
use oci::glob_matches;
use proto::resource::{Claim, OidcTrust};
use quick_cache::sync::Cache;
use reqwest::Url;
use serde_json::Value;
use tokio::time::Instant;

use crate::error::{AccessError, SourceError};
use crate::jwt::{self, PublicKey};

/// Keys are fetched again after this time.
const KEYS_FRESH: Duration = Duration::from_secs(600);
/// While the issuer is unreachable, keys serve up to this age.
const KEYS_USABLE: Duration = Duration::from_secs(3600);
/// The least time between two fetches, which unknown key IDs trigger.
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
    // Public issuers sign tokens with any audience for anybody.
    let narrows = |claim: &Claim| claim.pattern.chars().any(|c| c != '*');
    if trust.claims.len() > 32 || !trust.claims.iter().any(narrows) {
        let message = "give 1 to 32 claims, one of them narrower than *: else every user of the issuer could log in";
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

fn secure_url(text: &str) -> Result<Url, String> {
    let is_secure = |url: &Url| {
        let is_loopback = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
        url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
    };
    let url = Url::parse(text).ok().filter(is_secure);
    url.ok_or_else(|| format!("{text:?} is not an https URL"))
}

/// What is known of one issuer.
#[derive(Default)]
struct Issuer {
    keys: Mutex<Option<(Instant, Arc<[PublicKey]>)>>,
    /// When the last fetch ended, and how. Held during a fetch.
    fetched: tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>,
}

impl Issuer {
    fn keys_within(&self, age: Duration) -> Option<Arc<[PublicKey]>> {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let keys = keys.as_ref().filter(|(fetched, _)| fetched.elapsed() < age);
        keys.map(|(_, keys)| keys.clone())
    }
}

pub(crate) struct Oidc {
    roots: Vec<reqwest::Certificate>,
    issuers: Cache<String, Arc<Issuer>>,
}

impl Oidc {
    pub(crate) fn new(ca_file: Option<&Path>) -> Result<Oidc, SourceError> {
        let certificates = ca_file.map(trust::pem::read_certificates).transpose()?;
        let roots = certificates
            .iter()
            .flatten()
            .map(|der| reqwest::Certificate::from_der(der));
        Ok(Oidc {
            roots: roots
                .collect::<Result<_, _>>()
                .map_err(|error| SourceError::Tls(error.to_string()))?,
            issuers: Cache::new(ISSUERS_MAX),
        })
    }

    /// Returns when the token expires, in Unix milliseconds.
    pub(crate) async fn verify(&self, trust: &OidcTrust, token: &str) -> Result<u64, AccessError> {
        let id = jwt::header(token)?.kid;
        let is_named = |key: &PublicKey| id.is_none() || key.id.is_none() || key.id == id;
        let keys = if trust.jwks.is_empty() {
            self.keys(&trust.issuer, is_named).await?
        } else {
            let keys = jwt::key_set(trust.jwks.as_bytes());
            keys.map_err(AccessError::Unavailable)?.into()
        };
        let keys = keys.iter().filter(|key| is_named(key)).map(|key| &key.key);
        let claims: Value = jwt::verify(token, keys, &trust.issuer, &trust.audience)?;
        if let Some(claim) = trust.claims.iter().find(|claim| !matches(claim, &claims)) {
            return Err(AccessError::bad(format!(
                "claim {} of the ID token does not match {}",
                claim.name, claim.pattern
            )));
        }
        Ok(claims["exp"].as_u64().unwrap_or(0).saturating_mul(1000))
    }

    async fn keys(
        &self,
        url: &str,
        is_named: impl Fn(&PublicKey) -> bool,
    ) -> Result<Arc<[PublicKey]>, AccessError> {
        let issuer = self
            .issuers
            .get_or_insert_with(url, || Ok::<_, AccessError>(Arc::default()))?;
        let cached = |age| {
            issuer
                .keys_within(age)
                .filter(|keys| keys.iter().any(&is_named))
        };
        if let Some(keys) = cached(KEYS_FRESH) {
            return Ok(keys);
        }
        let mut fetched = issuer.fetched.lock().await;
        let outcome = match &*fetched {
            Some((at, outcome)) if at.elapsed() < FETCH_INTERVAL => outcome.clone(),
            _ => {
                let outcome = self.fetch(url).await.map(|keys| {
                    let mut known = issuer.keys.lock().unwrap_or_else(PoisonError::into_inner);
                    *known = Some((Instant::now(), keys.into()));
                });
                fetched.insert((Instant::now(), outcome)).1.clone()
            }
        };
        cached(KEYS_USABLE).ok_or_else(|| match outcome {
            Ok(()) => AccessError::bad("the issuer has no key with the ID token's key ID"),
            Err(error) => {
                AccessError::Unavailable(format!("failed to fetch the keys of {url}: {error}"))
            }
        })
    }

    async fn fetch(&self, issuer: &str) -> Result<Vec<PublicKey>, String> {
        let builder = reqwest::Client::builder()
            .timeout(FETCH_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());
        // The system's roots may be absent, as in a minimal image.
        let system = rustls_native_certs::load_native_certs().certs;
        let system = system
            .iter()
            .flat_map(|der| reqwest::Certificate::from_der(der));
        let client = builder
            .tls_certs_only(system.chain(self.roots.clone()))
            .build();
        let client = client.map_err(described)?;
        let url = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let discovered: Value = serde_json::from_slice(&get(&client, &url).await?)
            .map_err(|_| format!("{url} is not JSON"))?;
        if discovered["issuer"] != issuer {
            return Err(format!("{url} names the issuer {}", discovered["issuer"]));
        }
        jwt::key_set(&get(&client, discovered["jwks_uri"].as_str().unwrap_or_default()).await?)
    }
}

async fn get(client: &reqwest::Client, url: &str) -> Result<Vec<u8>, String> {
    let mut response = client
        .get(secure_url(url)?)
        .send()
        .await
        .map_err(described)?;
    if !response.status().is_success() {
        return Err(format!("{url} responded with {}", response.status()));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(described)? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_MAX_BYTES {
            return Err(format!("{url} is larger than {RESPONSE_MAX_BYTES} bytes"));
        }
    }
    Ok(body)
}

/// reqwest keeps the cause, such as an unknown CA, out of its own message.
fn described(error: reqwest::Error) -> String {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| {
        error.source()
    });
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}

/// A name that starts with `/` is a JSON pointer to a nested claim. A list matches if one of its items does.
fn matches(claim: &Claim, claims: &Value) -> bool {
    let is_match = |value: &Value| match value {
        Value::String(text) => glob_matches(&claim.pattern, text),
        Value::Bool(_) | Value::Number(_) => glob_matches(&claim.pattern, &value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    };
    match claims
        .get(&claim.name)
        .or_else(|| claims.pointer(&claim.name))
    {
        Some(Value::Array(items)) => items.iter().any(is_match),
        value => value.is_some_and(is_match),
    }
}
