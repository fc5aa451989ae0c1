//! Single sign-on, which uses OIDC's authorization code flow with PKCE. Nodes keep no state for a login in progress, so
//! any node can finish a login that another node started.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use metadata::log;
use proto::resource::OidcTrust;
use reqwest::RequestBuilder;
use reqwest::header::CONTENT_TYPE;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::authenticate::Access;
use crate::error::AccessError;
use crate::login::{Login, Proof};
use crate::oidc::{self, claim};
use crate::options::SsoOptions;
use crate::session::Session;
use crate::subject::{Name, Subject};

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

pub(crate) fn groups(claims: &Value, name: &str) -> Vec<Name> {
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
    /// Returns the URL of the provider's login page for this attempt.
    pub async fn sso_url(&self, attempt: &SsoAttempt) -> Result<String, AccessError> {
        let sources = self.sources();
        let options = sources.sso()?;
        let provider = sources.oidc.discover(&options.issuer, |_| true).await?;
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
        let sources = self.sources();
        let (options, (tokens, claims)) = (sources.sso()?, self.redeem(attempt, code).await?);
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
        let name = Name::user(name).map_err(AccessError::bad)?;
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
        let identity = self.sso_identity(claims["sub"].as_str().unwrap_or_default().to_owned());
        let identity = identity.map_err(AccessError::bad)?;
        login.removal = login.removal.max(self.bind(&name, identity).await?);
        if claims["_claim_names"].get(&options.groups_claim).is_some() {
            tracing::warn!(%subject, "the identity provider sent no groups, because the user belongs to too many groups");
        }
        let groups = login.groups.clone();
        let session = self.admit(rand::random(), &sources, login, 0)?;
        // A user whose name is bound can sign on without a quorum. Their new tokens then last only a day.
        if let Err(error) = self.record_sign_on(&name, &groups, &tokens).await {
            tracing::warn!(%subject, %error, "failed to record a sign-on");
        }
        Ok(session)
    }

    /// Exchanges the authorization code, and returns the provider's tokens and the user's claims.
    async fn redeem(
        &self,
        attempt: &SsoAttempt,
        code: &str,
    ) -> Result<(Value, Value), AccessError> {
        let verifier = attempt.derive("verifier");
        let fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &attempt.redirect_uri),
            ("code_verifier", &verifier),
        ];
        let request = self.token_request(fields).await?;
        let tokens = oidc::json(request).await.map_err(AccessError::bad)?;
        let mut claims = self.id_claims(&tokens).await?;
        if claims["nonce"] != attempt.derive("nonce") {
            return Err(AccessError::bad("the ID token belongs to another login"));
        }
        match self.complete_claims(&mut claims, &tokens).await {
            Err(AccessError::Unavailable(error)) => {
                tracing::warn!(error, "failed to read OIDC UserInfo")
            }
            outcome => outcome?,
        }
        Ok((tokens, claims))
    }

    /// Verifies the ID token among `tokens`, and returns its claims.
    pub(crate) async fn id_claims(&self, tokens: &Value) -> Result<Value, AccessError> {
        let sources = self.sources();
        let options = sources.sso()?;
        let trust = OidcTrust {
            issuer: options.issuer.clone(),
            audience: options.client_id.clone(),
            ..OidcTrust::default()
        };
        let token = tokens["id_token"].as_str().unwrap_or_default();
        let claims = sources.oidc.claims(&trust, token).await?;
        if claims
            .get("azp")
            .is_some_and(|party| *party != options.client_id)
        {
            return Err(AccessError::bad("the ID token belongs to another login"));
        }
        Ok(claims)
    }

    /// Adds the claims that the ID token lacks from the UserInfo endpoint.
    pub(crate) async fn complete_claims(
        &self,
        claims: &mut Value,
        tokens: &Value,
    ) -> Result<(), AccessError> {
        let sources = self.sources();
        let options = sources.sso()?;
        let provider = sources.oidc.discover(&options.issuer, |_| true).await?;
        let is_incomplete = [&options.user_claim, &options.groups_claim]
            .iter()
            .any(|name| claim(claims, name).is_none());
        let url = oidc::endpoint(&provider.metadata, "userinfo_endpoint");
        let (true, Ok(url), Some(token)) = (is_incomplete, url, tokens["access_token"].as_str())
        else {
            return Ok(());
        };
        let client = sources.oidc.client().map_err(AccessError::Unavailable)?;
        let info = oidc::json(client.get(url).bearer_auth(token)).await;
        match info.map_err(AccessError::Unavailable)? {
            Value::Object(mut more) if more.get("sub") == claims.get("sub") => {
                more.extend(claims.as_object().cloned().unwrap_or_default());
                *claims = more.into();
                Ok(())
            }
            _ => Err(AccessError::bad(
                "the provider's UserInfo is about another user",
            )),
        }
    }

    /// Builds a request to the provider's token endpoint, with `fields` and this registry's credentials.
    pub(crate) async fn token_request(
        &self,
        fields: Vec<(&str, &str)>,
    ) -> Result<RequestBuilder, AccessError> {
        let sources = self.sources();
        let options = sources.sso()?;
        let metadata = &sources
            .oidc
            .discover(&options.issuer, |_| true)
            .await?
            .metadata;
        let url = oidc::endpoint(metadata, "token_endpoint").map_err(AccessError::Unavailable)?;
        let client = sources.oidc.client().map_err(AccessError::Unavailable)?;
        let mut request = client
            .post(url)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs(fields);
        let methods = metadata["token_endpoint_auth_methods_supported"].as_array();
        match sources.client_secret.as_deref() {
            Some(secret)
                if methods
                    .is_none_or(|methods| methods.contains(&"client_secret_basic".into())) =>
            {
                let encoded = |text: &str| {
                    String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()))
                };
                request = request.basic_auth(encoded(&options.client_id), Some(encoded(secret)));
            }
            secret => {
                form.append_pair("client_id", &options.client_id);
                form.extend_pairs(secret.map(|secret| ("client_secret", secret)));
            }
        }
        Ok(request.body(form.finish()))
    }
}
