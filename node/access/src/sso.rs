//! Single sign-on, which uses OIDC's authorization code flow with PKCE. Nodes keep no state for a login in progress, so
//! any node can finish a login that another node started.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use metadata::feature_level::{self, GUARDS_LEVEL};
use metadata::ids::LogIndex;
use metadata::log::{self, LogError};
use metadata::resource;
use proto::resource::{OidcTrust, SsoIdentity};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, RequestBuilder};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::authenticate::Access;
use crate::error::AccessError;
use crate::kinds::SsoIdentities;
use crate::login::{Login, Proof};
use crate::oidc::{self, claim};
use crate::options::SsoOptions;
use crate::session::Session;
use crate::subject::{Name, Subject};

/// The maximum length of the `sub` claim (OpenID Connect Core, section 2).
const SUBJECT_MAX_BYTES: usize = 255;
/// The maximum number of user names that one account at the identity provider can claim. The limit stops an account
/// from hoarding names or flooding the audit log.
const NAMES_MAX: usize = 5;
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// A single sign-on login in progress. The OAuth state, nonce and PKCE verifier are derived from a seed that only the
/// user's browser stores.
pub struct SsoAttempt {
    /// The random secret from which the state, nonce and PKCE verifier are derived.
    pub seed: String,
    /// The URL to which the provider redirects the browser after the login.
    pub redirect_uri: String,
}

impl SsoAttempt {
    /// Starts a login attempt with a new random seed.
    pub fn new(redirect_uri: String) -> SsoAttempt {
        SsoAttempt {
            seed: URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()),
            redirect_uri,
        }
    }

    fn derive(&self, purpose: &str) -> String {
        hash(&format!("{purpose}:{}", self.seed))
    }
}

impl SsoOptions {
    /// Returns true if `url` is acceptable as an issuer URL. It must use `https`, or use `http` with a loopback host.
    pub fn is_issuer(url: &str) -> bool {
        oidc::secure_url(url).is_ok()
    }
}

fn groups(claims: &Value, name: &str) -> Vec<Name> {
    let groups = match claim(claims, name) {
        Some(Value::Array(groups)) => groups.iter().collect(),
        other => Vec::from_iter(other),
    };
    groups
        .into_iter()
        .filter_map(|group| Name::group(group.as_str()?).ok())
        .collect()
}

fn hash(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}

impl Access {
    fn sso(&self) -> Result<&SsoOptions, AccessError> {
        self.options
            .sso
            .as_ref()
            .ok_or_else(|| AccessError::bad("single sign-on is not configured on this node"))
    }

    /// Returns the URL of the provider's login page for this attempt.
    pub async fn sso_url(&self, attempt: &SsoAttempt) -> Result<String, AccessError> {
        let options = self.sso()?;
        let provider = self
            .sources()
            .oidc
            .discover(&options.issuer, |_| true)
            .await?;
        let mut url = oidc::endpoint(&provider.metadata, "authorization_endpoint")
            .map_err(AccessError::Unavailable)?;
        let scopes = options
            .scopes
            .iter()
            .map(String::as_str)
            .filter(|scope| *scope != "openid");
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &options.client_id),
            ("redirect_uri", &attempt.redirect_uri),
            (
                "scope",
                &["openid"]
                    .into_iter()
                    .chain(scopes)
                    .collect::<Vec<_>>()
                    .join(" "),
            ),
            ("state", &attempt.derive("state")),
            ("nonce", &attempt.derive("nonce")),
            ("code_challenge", &hash(&attempt.derive("verifier"))),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url.into())
    }

    /// Completes a single sign-on login: exchanges the authorization code for an ID token, and returns the user's
    /// session.
    pub async fn sso_finish(
        &self,
        attempt: &SsoAttempt,
        state: &str,
        code: &str,
    ) -> Result<Session, AccessError> {
        if state != attempt.derive("state") {
            return Err(AccessError::bad(
                "the login was not started in this browser",
            ));
        }
        let (options, claims) = (self.sso()?, self.redeem(attempt, code).await?);
        let name = claim(&claims, &options.user_claim).and_then(Value::as_str);
        let name = name.ok_or_else(|| {
            AccessError::bad(format!("the provider sent no claim {}", options.user_claim))
        })?;
        // Some providers send `email_verified` as a string instead of a boolean.
        if options.user_claim == "email"
            && (claims["email_verified"] == false || claims["email_verified"] == "false")
        {
            return Err(AccessError::bad(
                "the provider has not verified the email address",
            ));
        }
        let groups = groups(&claims, &options.groups_claim);
        let (name, sources) = (Name::user(name).map_err(AccessError::bad)?, self.sources());
        let is_in_file = sources
            .htpasswd
            .as_ref()
            .is_some_and(|file| file.users.contains_key(&name));
        let subject = Subject::User(name.clone());
        if is_in_file || log::read(&*self.log, |view| subject.created(view))?.is_some() {
            return Err(AccessError::bad(format!(
                "{subject} is a local user, who logs in with a password"
            )));
        }
        let mut login = Login {
            groups: self.groups_with_grants(&groups)?,
            ..log::read(&*self.log, |view| Login::external(view, &name, Proof::Oidc))?
        };
        let identity = SsoIdentity {
            issuer: options.issuer.clone(),
            subject: claims["sub"].as_str().unwrap_or_default().to_owned(),
        };
        login.removal = login.removal.max(self.bind(&name, identity).await?);
        if claims["_claim_names"].get(&options.groups_claim).is_some() {
            tracing::warn!(%subject, "the identity provider sent no groups, because the user belongs to too many groups");
        }
        self.admit(rand::random(), &sources, login, 0)
    }

    /// Binds a user name to an account at the identity provider, and returns the revision of the binding. Does nothing
    /// until the cluster's feature level supports bindings.
    ///
    /// Fails if another account used the name first. Many providers let users choose their name, so the name alone does
    /// not identify a user.
    async fn bind(&self, name: &Name, identity: SsoIdentity) -> Result<LogIndex, AccessError> {
        let owner = || {
            log::read(&*self.log, |view| {
                resource::get::<SsoIdentities>(view, name.as_str())
            })
        };
        if !log::read(&*self.log, |view| {
            feature_level::is_active(view, GUARDS_LEVEL)
        })? {
            return Ok(resource::ABSENT);
        } else if !(1..=SUBJECT_MAX_BYTES).contains(&identity.subject.len()) {
            return Err(AccessError::bad(
                "the provider sent no valid `sub` claim in the ID token",
            ));
        }
        if owner()?.is_none() {
            self.count_own_change(&format!("sso:{}", identity.subject))?;
            let all = log::read(&*self.log, |view| {
                resource::list::<SsoIdentities>(view, "", None, usize::MAX)
            })?;
            if all.iter().filter(|bound| bound.body == identity).count() >= NAMES_MAX {
                return Err(AccessError::bad(format!(
                    "this account has already signed on under {NAMES_MAX} names, which is the \
                     limit; an administrator can free a name with `clusterctl user unbind`"
                )));
            }
            let put = resource::put::<SsoIdentities>(
                name.as_str(),
                identity.clone(),
                Some(resource::ABSENT),
            );
            let (principal, deadline) = (
                Subject::User(name.clone()).to_string(),
                runtime::now() + BIND_TIMEOUT,
            );
            let unavailable = |error: LogError| AccessError::Unavailable(error.to_string());
            // If the proposal is rejected, a concurrent login has bound the name first. The rejection needs no handling
            // here, because the code below always checks which account owns the name.
            let outcome = self
                .log
                .propose(put.map_err(AccessError::bad)?, &principal, deadline)
                .await
                .map_err(unavailable)?;
            self.log
                .wait_applied(outcome.index, deadline)
                .await
                .map_err(unavailable)?;
        }
        if let Some(owner) = owner()?.filter(|owner| owner.body == identity) {
            return Ok(owner.revision);
        }
        Err(AccessError::bad(format!(
            "the name {name} belongs to another account at the provider; an administrator can free it with `clusterctl user unbind`"
        )))
    }

    /// Exchanges the authorization code for an ID token and returns its claims. Missing claims are fetched from the
    /// UserInfo endpoint.
    async fn redeem(&self, attempt: &SsoAttempt, code: &str) -> Result<Value, AccessError> {
        let (options, sources) = (self.sso()?, self.sources());
        let metadata = &sources
            .oidc
            .discover(&options.issuer, |_| true)
            .await?
            .metadata;
        let client = sources.oidc.client().map_err(AccessError::Unavailable)?;
        let request = token_request(
            &client,
            metadata,
            options,
            sources.client_secret.as_deref(),
            attempt,
            code,
        )?;
        let tokens = oidc::json(request).await.map_err(AccessError::bad)?;
        let trust = OidcTrust {
            issuer: options.issuer.clone(),
            audience: options.client_id.clone(),
            ..OidcTrust::default()
        };
        let mut claims = sources
            .oidc
            .claims(&trust, tokens["id_token"].as_str().unwrap_or_default())
            .await?;
        if claims["nonce"] != attempt.derive("nonce")
            || claims
                .get("azp")
                .is_some_and(|party| *party != options.client_id)
        {
            return Err(AccessError::bad("the ID token belongs to another login"));
        }
        let is_incomplete = [&options.user_claim, &options.groups_claim]
            .iter()
            .any(|name| claim(&claims, name).is_none());
        if let (true, Ok(url), Some(token)) = (
            is_incomplete,
            oidc::endpoint(metadata, "userinfo_endpoint"),
            tokens["access_token"].as_str(),
        ) {
            match oidc::json(client.get(url).bearer_auth(token)).await {
                Ok(Value::Object(mut more)) if more.get("sub") == claims.get("sub") => {
                    more.extend(claims.as_object().cloned().unwrap_or_default());
                    claims = more.into();
                }
                Ok(_) => {
                    return Err(AccessError::bad(
                        "the provider's UserInfo is about another user",
                    ));
                }
                Err(error) => tracing::warn!(error, "failed to read OIDC UserInfo"),
            }
        }
        Ok(claims)
    }
}

fn token_request(
    client: &Client,
    metadata: &Value,
    options: &SsoOptions,
    client_secret: Option<&str>,
    attempt: &SsoAttempt,
    code: &str,
) -> Result<RequestBuilder, AccessError> {
    let url = oidc::endpoint(metadata, "token_endpoint").map_err(AccessError::Unavailable)?;
    let mut request = client
        .post(url)
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    let verifier = attempt.derive("verifier");
    let mut fields = vec![
        ("grant_type", "authorization_code"),
        ("code", code),
        ("redirect_uri", &attempt.redirect_uri),
        ("code_verifier", &verifier),
    ];
    let methods = metadata["token_endpoint_auth_methods_supported"].as_array();
    match client_secret {
        Some(secret)
            if methods.is_none_or(|methods| methods.contains(&"client_secret_basic".into())) =>
        {
            let encoded =
                |text: &str| String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()));
            request = request.basic_auth(encoded(&options.client_id), Some(encoded(secret)));
        }
        Some(secret) => fields.extend([
            ("client_id", options.client_id.as_str()),
            ("client_secret", secret),
        ]),
        None => fields.push(("client_id", &options.client_id)),
    }
    let form = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .finish();
    Ok(request.body(form))
}
