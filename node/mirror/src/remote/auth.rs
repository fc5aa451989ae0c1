//! Authenticates to a remote registry by answering its Basic and Bearer challenges.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use reqwest::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Client, Response, Url};
use runtime::Holdoff;
use serde::Deserialize;

use super::error::request_failed;
use super::helper::{self, Credentials};
use super::http;
use registry::content::{ContentError, Result};

const CHALLENGE_MAX_BYTES: usize = 16 << 10;
const SCOPES_MAX: usize = 8;
const SCOPE_MAX_BYTES: usize = 512;
const TOKENS_MAX: usize = 256;
const TOKEN_MAX_BYTES: usize = 64 << 10;
/// The lifetime of a token without `expires_in`, as Docker's token specification defines it. It also applies to
/// passwords from a credential helper.
const DEFAULT_LIFETIME_SECONDS: u64 = 60;
/// The username that a credential helper returns when its secret is an OAuth 2 refresh token.
const IDENTITY_TOKEN: &str = "<token>";

pub(super) enum Login {
    Anonymous,
    Password(Credentials),
    Helper(PathBuf),
}

/// How a registry wants its clients to log in.
#[derive(Clone, Debug)]
pub enum Challenge {
    /// The client sends its user name and password with each request.
    Basic,
    /// The client requests a token and sends it with each request.
    Bearer {
        /// The URL of the token endpoint.
        realm: Url,
        /// The service name to pass to the token endpoint.
        service: String,
        /// The space-separated scopes that the refused request needs. They may contain non-standard actions, as Azure's
        /// do.
        scope: String,
    },
}

impl Challenge {
    /// Picks a challenge from the `WWW-Authenticate` headers of the registry at `base`, preferring Bearer to Basic.
    pub fn choose<'h>(
        base: &Url,
        headers: impl Iterator<Item = &'h str>,
    ) -> Result<Option<Challenge>> {
        let offered = headers
            .filter(|header| header.len() <= CHALLENGE_MAX_BYTES)
            .filter_map(|header| http_auth::parse_challenges(header).ok());
        let mut chosen = None;
        for offer in offered.flatten() {
            let parameter = |name: &str| {
                let found = offer
                    .params
                    .iter()
                    .find(|(key, _)| key.eq_ignore_ascii_case(name));
                found
                    .map(|(_, value)| value.to_unescaped())
                    .unwrap_or_default()
            };
            if offer.scheme.eq_ignore_ascii_case("bearer") {
                chosen = Some(Challenge::Bearer {
                    realm: http::follow(base, &parameter("realm"))?,
                    service: parameter("service"),
                    scope: parameter("scope"),
                });
            } else if offer.scheme.eq_ignore_ascii_case("basic") {
                chosen.get_or_insert(Challenge::Basic);
            }
        }
        Ok(chosen)
    }
}

/// Merges space-separated scope lists in order. Drops duplicates and overlong scopes, and keeps at most [`SCOPES_MAX`].
fn merge_scopes(lists: &[&str]) -> String {
    let mut merged = Vec::new();
    for scope in lists.iter().flat_map(|list| list.split_whitespace()) {
        if merged.len() < SCOPES_MAX && scope.len() <= SCOPE_MAX_BYTES && !merged.contains(&scope) {
            merged.push(scope);
        }
    }
    merged.join(" ")
}

#[derive(Deserialize)]
struct Issued {
    token: Option<String>,
    access_token: Option<String>,
    expires_in: Option<u64>,
}

pub(super) struct Authenticator {
    login: Login,
    base: Url,
    /// The registry's most recent challenge, kept so that later requests can authenticate without first receiving a
    /// 401.
    challenge: Mutex<Option<Challenge>>,
    /// True if the token endpoint named in `challenge` has failed.
    is_doubtful: AtomicBool,
    /// A registry may demand other token scopes than this client expects. This cache maps the expected scopes to the
    /// demanded ones.
    named: Cache<String, String>,
    /// Cached `Authorization` header values with their expiry times, keyed by scopes. A failure is stored too, so that
    /// the requests which wait for it share it, and is dropped by the next request.
    tokens: Cache<String, Result<(HeaderValue, Instant)>>,
    pub(super) holdoff: Holdoff,
    /// Held while the login is checked, so that requests which fail together cause one failed login.
    pub(super) checking: tokio::sync::Mutex<()>,
}

impl Authenticator {
    pub(super) fn new(login: Login, base: Url) -> Authenticator {
        Authenticator {
            login,
            base,
            challenge: Mutex::default(),
            is_doubtful: AtomicBool::new(false),
            named: Cache::new(TOKENS_MAX),
            tokens: Cache::new(TOKENS_MAX),
            holdoff: Holdoff::default(),
            checking: tokio::sync::Mutex::default(),
        }
    }

    /// Records the challenge in a 401 response. Returns false if this client cannot answer the challenge, so that a
    /// retry would not help.
    pub(super) fn challenged(&self, response: &Response, scopes: &str) -> Result<bool> {
        let values = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let chosen =
            Challenge::choose(&self.base, values.flat_map(HeaderValue::to_str))?.filter(|chosen| {
                !matches!((chosen, &self.login), (Challenge::Basic, Login::Anonymous))
            });
        if let Some(Challenge::Bearer { scope, .. }) = &chosen {
            let before = self.named.get(scopes).unwrap_or_default();
            self.named
                .insert(scopes.to_owned(), merge_scopes(&[scope, &before]));
        }
        self.tokens.remove(scopes);
        let Some(chosen) = chosen else {
            return Ok(false);
        };
        let is_basic = matches!(chosen, Challenge::Basic);
        let before = self.challenge.lock().replace(chosen);
        // The same password would only be refused again, but a credential helper may have a new one.
        let was_sent = is_basic && matches!(before, Some(Challenge::Basic));
        Ok(!was_sent || matches!(self.login, Login::Helper(..)))
    }

    /// Forgets the stored challenge if its token endpoint has failed. Returns true if the challenge was forgotten.
    pub(super) fn forget_failed_challenge(&self) -> bool {
        let is_doubtful = self.is_doubtful.swap(false, Ordering::AcqRel);
        if is_doubtful {
            *self.challenge.lock() = None;
        }
        is_doubtful
    }

    pub(super) fn was_challenged(&self) -> bool {
        self.challenge.lock().is_some()
    }

    pub(super) fn has_login(&self) -> bool {
        !matches!(self.login, Login::Anonymous)
    }

    /// Uses Basic authentication even though the registry has sent no challenge. Some registries accept anonymous
    /// requests but show them less content.
    pub(super) fn offer_password(&self) {
        self.challenge.lock().get_or_insert(Challenge::Basic);
    }

    /// Returns the `Authorization` header for the space-separated `scopes`, fetching a token if needed. Returns `None`
    /// if the registry has not sent a challenge yet.
    pub(super) async fn authorization(
        &self,
        client: &Client,
        scopes: &str,
    ) -> Result<Option<HeaderValue>> {
        let Some(challenge) = self.challenge.lock().clone() else {
            return Ok(None);
        };
        self.tokens.remove_if(
            scopes,
            |token| !matches!(token, Ok((_, until)) if *until >= runtime::now()),
        );
        let issue = async {
            let wanted = merge_scopes(&[scopes, &self.named.get(scopes).unwrap_or_default()]);
            let issued = self.issue(client, &challenge, &wanted).await;
            // The registry may have moved or dropped its token endpoint, so the next request asks for a new challenge.
            if matches!(challenge, Challenge::Bearer { .. })
                && matches!(
                    issued,
                    Err(ContentError::Unavailable(_) | ContentError::Invalid(_))
                )
            {
                self.is_doubtful.store(true, Ordering::Release);
            }
            let (text, seconds) = issued?;
            let mut value = HeaderValue::from_str(&text)
                .map_err(|_| ContentError::Invalid("the token is malformed".to_owned()))?;
            value.set_sensitive(true);
            let lifetime = Duration::from_secs(seconds.min(3600)) * 3 / 4;
            Ok((value, runtime::now() + lifetime))
        };
        let shared = async { Ok::<_, ContentError>(issue.await) };
        Ok(Some(
            self.tokens.get_or_insert_async(scopes, shared).await??.0,
        ))
    }

    /// Like [`Authenticator::authorization`] without scopes, but never uses a token from before.
    pub(super) async fn log_in(&self, client: &Client) -> Result<Option<HeaderValue>> {
        self.tokens.remove("");
        self.authorization(client, "").await
    }

    pub(super) async fn credentials(&self) -> Result<Option<Credentials>> {
        Ok(match &self.login {
            Login::Anonymous => None,
            Login::Password(credentials) => Some(credentials.clone()),
            Login::Helper(program) => Some(helper::get(program, self.base.authority()).await?),
        })
    }

    async fn issue(
        &self,
        client: &Client,
        challenge: &Challenge,
        scopes: &str,
    ) -> Result<(String, u64)> {
        let credentials = self.credentials().await?;
        let Challenge::Bearer { realm, service, .. } = challenge else {
            let pair = credentials.map(|login| format!("{}:{}", login.username, login.secret));
            return Ok((
                format!("Basic {}", STANDARD.encode(pair.unwrap_or_default())),
                DEFAULT_LIFETIME_SECONDS,
            ));
        };
        let mut url = realm.clone();
        url.query_pairs_mut()
            .append_pair("service", service)
            .extend_pairs(scopes.split_whitespace().map(|scope| ("scope", scope)));
        let request = match credentials {
            None => client.get(url),
            Some(login) if login.username == IDENTITY_TOKEN => {
                let fields = [
                    ("grant_type", "refresh_token"),
                    ("client_id", "argosy"),
                    ("refresh_token", &login.secret),
                    ("service", service),
                    ("scope", scopes),
                ];
                let form = form_urlencoded::Serializer::new(String::new())
                    .extend_pairs(fields)
                    .finish();
                client
                    .post(realm.clone())
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(form)
            }
            Some(login) => client
                .get(url)
                .basic_auth(login.username, Some(login.secret)),
        };
        let request = request.timeout(super::SMALL_TIMEOUT).build();
        let response = http::execute(client, request.map_err(request_failed)?).await?;
        let response = match http::success(response, "a token").await {
            // A 404 from the token endpoint must not be mistaken for a missing image.
            Err(error @ ContentError::NotFound(_)) => return Err(ContentError::unavailable(error)),
            outcome => outcome?,
        };
        let issued =
            serde_json::from_slice::<Issued>(&http::read(response, TOKEN_MAX_BYTES).await?).ok();
        let token = issued.and_then(|issued| {
            Some((
                issued
                    .token
                    .filter(|token| !token.is_empty())
                    .or(issued.access_token)?,
                issued.expires_in,
            ))
        });
        let (token, seconds) = token.ok_or_else(|| {
            ContentError::Unavailable(format!("{} sent no token", realm.authority()))
        })?;
        Ok((
            format!("Bearer {token}"),
            seconds.unwrap_or(DEFAULT_LIFETIME_SECONDS),
        ))
    }
}
