//! What every handler gets: the services, and who calls.

use std::net::IpAddr;
use std::sync::Arc;

use access::{Access, AccessError, Credentials, Session};
use admin::catalog::Catalog;
use admin::cluster::Cluster;
use admin::gc::GarbageCollection;
use admin::snapshot::Snapshots;
use admin::{Admin, Principal, Review, Reviewed as _};
use async_trait::async_trait;
use cookie::Cookie;
use http::header::{COOKIE, ORIGIN};
use http::request::Parts;
use responses::{HttpError, headers};
use tokio_util::sync::CancellationToken;

use super::draft::Draft;

pub(super) const SESSION_COOKIE: &str = "argosy_session";

/// What identifying a caller needs of the HTTP server, which does the same for `/v2/`.
#[async_trait]
pub trait Server: Send + Sync {
    /// Waits until this node's state is fresh enough for the request; only briefly without `needs_quorum`.
    async fn refresh(&self, parts: &Parts, needs_quorum: bool) -> Result<(), HttpError>;
    /// Whether the cluster has no logins.
    fn is_open(&self) -> Result<bool, HttpError>;
    /// From the `Authorization` header or the client certificate.
    fn credentials(&self, parts: &Parts) -> Result<Credentials, AccessError>;
}

/// The services behind the REST API and the web UI.
pub struct WebServices {
    /// Whether `/ui/` is served.
    pub has_ui: bool,
    /// Stops the HTTP server, and so ends long polls.
    pub stop: CancellationToken,
    /// Accounts, events and webhooks.
    pub admin: Admin,
    /// Logins.
    pub access: Arc<Access>,
    /// Repositories, tags and images.
    pub catalog: Catalog,
    /// The cluster map.
    pub cluster: Cluster,
    /// Garbage collection.
    pub gc: GarbageCollection,
    /// Air-gap snapshots.
    pub snapshots: Snapshots,
    /// Documents, policies and releases.
    pub governance: admin::Governance,
    /// Upstreams and sync rules.
    pub remotes: admin::Remotes,
}

/// One request's services and caller.
#[derive(Clone)]
pub struct Call {
    server: Arc<dyn Server>,
    pub(super) services: Arc<WebServices>,
    pub(super) who: Principal,
    /// False until the caller is identified; `who` means nothing then.
    pub(super) is_identified: bool,
    /// Scheme and host as the client knows them.
    pub(super) origin: String,
    /// By the page that sent a form: it may have come from a node's own address instead of `http.external_url`.
    pub(super) is_https: bool,
    pub(super) client: IpAddr,
    /// The path that a form was posted to.
    pub(super) posted_to: Option<String>,
    /// Empty unless a page is rendered again after an error.
    pub(super) draft: Draft,
    /// Every change that `services` make passes through it.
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
    /// Nobody is identified yet. `origin` is the scheme and host that the client used, if known.
    pub fn anonymous(
        server: Arc<dyn Server>,
        services: &Arc<WebServices>,
        parts: &Parts,
        origin: Option<String>,
        client: IpAddr,
    ) -> Call {
        Call {
            server,
            services: services.clone(),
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

    /// Only the UI takes cookies. Without `needs_quorum`, the login is checked against whatever state this node has.
    pub async fn identify(
        &mut self,
        parts: &Parts,
        takes_cookie: bool,
        needs_quorum: bool,
    ) -> Result<(), HttpError> {
        let refreshed = self.server.refresh(parts, needs_quorum).await;
        if !self.server.is_open()? {
            self.who = Principal::Client(self.session(parts, takes_cookie).await?);
        }
        // Also without a quorum, so that the error page shows the visitor's menu.
        self.is_identified = true;
        if needs_quorum { refreshed } else { Ok(()) }
    }

    pub(super) fn set_review(&mut self, review: Review) {
        let all = &self.services;
        self.services = Arc::new(WebServices {
            has_ui: all.has_ui,
            stop: all.stop.clone(),
            admin: all.admin.reviewed(&review),
            access: all.access.clone(),
            catalog: all.catalog.reviewed(&review),
            cluster: all.cluster.clone(),
            gc: all.gc.clone(),
            snapshots: all.snapshots.reviewed(&review),
            governance: all.governance.reviewed(&review),
            remotes: all.remotes.reviewed(&review),
        });
        self.review = review;
    }

    /// The caller, once identified.
    pub fn who(&self) -> &Principal {
        &self.who
    }

    /// Scheme and host as the client knows them.
    pub fn origin(&self) -> &str {
        &self.origin
    }

    async fn session(&self, parts: &Parts, takes_cookie: bool) -> Result<Session, AccessError> {
        if let Some(token) = cookie(parts, SESSION_COOKIE).filter(|_| takes_cookie) {
            match self.authenticate(&Credentials::Session(token)).await {
                // An expired session is no session.
                Err(AccessError::BadCredentials(_)) => {}
                outcome => return outcome,
            }
        }
        let credentials = match self.server.credentials(parts)? {
            Credentials::Bearer(password) if access::personal::id_of(&password).is_some() => {
                Credentials::Basic {
                    user: String::new(),
                    password,
                }
            }
            Credentials::Bearer(token) => match token.strip_prefix(access::SESSION_PREFIX) {
                Some(session) => Credentials::Session(session.to_owned()),
                None => Credentials::Bearer(token),
            },
            credentials => credentials,
        };
        self.authenticate(&credentials).await
    }

    pub(super) async fn authenticate(
        &self,
        credentials: &Credentials,
    ) -> Result<Session, AccessError> {
        let session = self
            .services
            .access
            .authenticate(credentials, self.client)
            .await?;
        self.services.access.count_request(&session, self.client)?;
        Ok(session)
    }

    /// As clients name the registry in an image reference.
    pub(super) fn host(&self) -> &str {
        self.origin.split_once("://").map_or("", |(_, host)| host)
    }
}
