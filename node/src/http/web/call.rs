//! What every handler gets: the services, and who calls.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use access::{Access, AccessError, Credentials, Session};
use admin::catalog::Catalog;
use admin::cluster::Cluster;
use admin::gc::GarbageCollection;
use admin::snapshot::Snapshots;
use admin::{Admin, Principal};
use cookie::Cookie;
use http::header::{COOKIE, ORIGIN};
use http::request::Parts;
use registry::{Caller, Freshness};
use tokio_util::sync::CancellationToken;

use super::draft::Draft;
use crate::http::error::HttpError;
use crate::http::location::Locations;
use crate::http::peer::Peer;
use crate::http::{Front, access as gate, headers};

pub(super) const SESSION_COOKIE: &str = "argosy_session";
/// How long a page that needs no quorum waits for one.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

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

#[derive(Clone)]
pub(super) struct Call {
    front: Arc<Front>,
    pub(super) services: Arc<WebServices>,
    pub(super) who: Principal,
    /// False until [`Call::identify`] has succeeded; `who` means nothing then.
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
    pub(super) fn anonymous(
        front: &Arc<Front>,
        services: &Arc<WebServices>,
        parts: &Parts,
    ) -> Call {
        let origin = front
            .options
            .locations
            .origin(parts)
            .or_else(|| Locations::OfRequest.origin(parts));
        let proxies = front
            .gate
            .as_ref()
            .map_or(&[][..], |gate| &gate.trusted_proxies);
        Call {
            front: front.clone(),
            services: services.clone(),
            who: Principal::Anybody,
            is_identified: false,
            posted_to: (!parts.method.is_safe()).then(|| parts.uri.path().to_owned()),
            draft: Draft::default(),
            is_https: headers::text(&parts.headers, ORIGIN)
                .or(origin.as_deref())
                .is_some_and(|origin| origin.starts_with("https:")),
            origin: origin.unwrap_or_default(),
            client: Peer::client(parts, proxies),
        }
    }

    /// Only the UI takes cookies. Without `needs_quorum`, the login is checked against whatever state this node has.
    pub(super) async fn identify(
        &mut self,
        parts: &Parts,
        takes_cookie: bool,
        needs_quorum: bool,
    ) -> Result<(), HttpError> {
        let (wait, freshness) = match (needs_quorum, parts.method.is_safe()) {
            (true, true) => (self.front.options.request_deadline, Freshness::Configured),
            (true, false) => (self.front.options.request_deadline, Freshness::Current),
            (false, true) => (QUORUM_WAIT, Freshness::SinceStart),
            (false, false) => (QUORUM_WAIT, Freshness::Current),
        };
        let refreshed = self
            .front
            .registry
            .refresh(&Caller::until(Instant::now() + wait), freshness)
            .await;
        if !self
            .front
            .gate
            .as_ref()
            .map_or(Ok(true), |gate| gate.is_open())?
        {
            self.who = Principal::Client(self.session(parts, takes_cookie).await?);
        }
        // Also without a quorum, so that the error page shows the visitor's menu.
        self.is_identified = true;
        match refreshed {
            Err(error) if needs_quorum => Err(error.into()),
            _ => Ok(()),
        }
    }

    async fn session(&self, parts: &Parts, takes_cookie: bool) -> Result<Session, AccessError> {
        if let Some(token) = cookie(parts, SESSION_COOKIE).filter(|_| takes_cookie) {
            match self.authenticate(&Credentials::Session(token)).await {
                // An expired session is no session.
                Err(AccessError::BadCredentials(_)) => {}
                outcome => return outcome,
            }
        }
        let credentials = match gate::credentials(parts)? {
            Credentials::Bearer(password) if access::personal::id_of(&password).is_some() => {
                Credentials::Basic {
                    user: String::new(),
                    password,
                }
            }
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
