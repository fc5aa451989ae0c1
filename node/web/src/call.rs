//! The context that every handler receives: the services and the caller's identity.

use std::net::IpAddr;
use std::sync::Arc;

use access::{Access, AccessError, Credentials, Session};
use admin::{Principal, Review, Reviewed as _, Services};
use async_trait::async_trait;
use cookie::Cookie;
use http::header::{COOKIE, ORIGIN};
use http::request::Parts;
use responses::{HttpError, headers};
use tokio_util::sync::CancellationToken;

use super::draft::Draft;

pub(super) const SESSION_COOKIE: &str = "argosy_session";

/// The functions that the HTTP server provides for authenticating a caller. The server uses the same logic for `/v2/`.
#[async_trait]
pub trait Server: Send + Sync {
    /// Waits until this node's state is fresh enough for the request. If `needs_quorum` is false, waits only briefly.
    async fn refresh(&self, parts: &Parts, needs_quorum: bool) -> Result<(), HttpError>;
    /// Returns true if the request needs no login. Fails if the node must not serve the request at all.
    fn is_open_to(&self, parts: &Parts) -> Result<bool, HttpError>;
    /// Returns the credentials from the `Authorization` header or the client certificate.
    fn credentials(&self, parts: &Parts) -> Result<Credentials, AccessError>;
}

/// The services behind the REST API and the web UI.
pub struct WebServices {
    /// Whether `/ui/` is served.
    pub has_ui: bool,
    /// Cancelled when the HTTP server shuts down, which ends long-polling requests.
    pub stop: CancellationToken,
    /// Authenticates callers and starts their sessions.
    pub access: Arc<Access>,
    /// The administrative services, before a request's review options, such as dry run, are applied.
    pub services: Arc<Services>,
}

/// The context of one request: the services and the caller's identity.
#[derive(Clone)]
pub struct Call {
    server: Arc<dyn Server>,
    pub(super) web: Arc<WebServices>,
    pub(super) services: Arc<Services>,
    pub(super) who: Principal,
    /// True once the caller has been identified. Until then, `who` is only a placeholder.
    pub(super) is_identified: bool,
    /// The scheme and host under which the client reaches the registry.
    pub(super) origin: String,
    /// True if the client uses HTTPS. This is read from the `Origin` header if there is one, because the browser may
    /// have loaded the page from a node's own address instead of `http.external_url`.
    pub(super) is_https: bool,
    pub(super) client: IpAddr,
    /// The path that a form was posted to.
    pub(super) posted_to: Option<String>,
    /// The submitted form values. They are set only when a page is rendered again after an error, to refill its form.
    pub(super) draft: Draft,
    /// The request's dry-run and plan options. Every change made through `services` is checked against them.
    pub(super) review: Review,
}

pub(super) fn cookie(parts: &Parts, name: &str) -> Option<String> {
    let lines = parts
        .headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|line| line.to_str());
    let mut cookies = lines.flat_map(Cookie::split_parse).flatten();
    cookies
        .find(|cookie| cookie.name() == name)
        .map(|cookie| cookie.value().to_owned())
}

impl Call {
    /// Creates the context for a request whose caller has not been identified yet. `origin` is the scheme and host that
    /// the client used, if known.
    pub fn anonymous(
        server: Arc<dyn Server>,
        web: &Arc<WebServices>,
        parts: &Parts,
        origin: Option<String>,
        client: IpAddr,
    ) -> Call {
        Call {
            server,
            web: web.clone(),
            services: web.services.clone(),
            who: Principal::Anybody,
            is_identified: false,
            posted_to: (!parts.method.is_safe()).then(|| parts.uri.path().to_owned()),
            draft: Draft::default(),
            review: Review::default(),
            is_https: headers::text(&parts.headers, ORIGIN)
                .or(origin.as_deref())
                .is_some_and(|origin| origin.starts_with("https:")),
            origin: origin.unwrap_or_default(),
            client,
        }
    }

    /// Authenticates the caller. A session cookie is accepted only if `takes_cookie` is set, which is the case for the
    /// UI. If `needs_quorum` is false, the credentials may be checked against stale state.
    pub async fn identify(
        &mut self,
        parts: &Parts,
        takes_cookie: bool,
        needs_quorum: bool,
    ) -> Result<(), HttpError> {
        let refreshed = self.server.refresh(parts, needs_quorum).await;
        let is_open = match self.server.is_open_to(parts) {
            // An outdated node does not know whether authentication is still off.
            Err(refusal) if refusal.status() == http::StatusCode::FORBIDDEN => {
                return refreshed.and(Err(refusal));
            }
            outcome => outcome?,
        };
        if !is_open {
            self.who = Principal::Client(self.session(parts, takes_cookie).await?);
        }
        // Mark the caller as identified even if the refresh failed, so that the error page can show their menu.
        self.is_identified = true;
        if needs_quorum { refreshed } else { Ok(()) }
    }

    pub(super) fn set_review(&mut self, review: Review) {
        self.services = Arc::new(self.services.reviewed(&review));
        self.review = review;
    }

    /// Returns the caller's identity. It is only meaningful after `identify` has run.
    pub fn who(&self) -> &Principal {
        &self.who
    }

    /// Returns the scheme and host under which the client reaches the registry.
    pub fn origin(&self) -> &str {
        &self.origin
    }

    async fn session(&self, parts: &Parts, takes_cookie: bool) -> Result<Session, HttpError> {
        let session = self.verified_session(parts, takes_cookie).await?;
        let counted = self.web.access.count_request(&session, self.client);
        counted.map_err(|error| HttpError::from(error).caused_by(session.principal()))?;
        Ok(session)
    }

    async fn verified_session(
        &self,
        parts: &Parts,
        takes_cookie: bool,
    ) -> Result<Session, HttpError> {
        let access = &self.web.access;
        if let Some(token) = cookie(parts, SESSION_COOKIE).filter(|_| takes_cookie) {
            match access
                .authenticate(&Credentials::Session(token), self.client)
                .await
            {
                // Ignore an expired or invalid session cookie, and try the request's other credentials.
                Err(AccessError::BadCredentials(_)) => {}
                outcome => return Ok(outcome?),
            }
        }
        let credentials = self.server.credentials(parts)?.with_any_bearer();
        let session = access.authenticate(&credentials, self.client).await;
        session.map_err(|error| {
            HttpError::from(error).claimed_by(access.claimed_account(&credentials))
        })
    }

    pub(super) async fn authenticate(
        &self,
        credentials: &Credentials,
    ) -> Result<Session, AccessError> {
        let session = self
            .web
            .access
            .authenticate(credentials, self.client)
            .await?;
        self.web.access.count_request(&session, self.client)?;
        Ok(session)
    }

    /// Returns the registry's host, as clients write it in an image reference.
    pub(super) fn host(&self) -> &str {
        self.origin.split_once("://").map_or("", |(_, host)| host)
    }
}
