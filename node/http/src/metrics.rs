//! Serves `/metrics`. Logins are checked against this node's own state, so that metrics work without a quorum.

use std::sync::Arc;

use access::{AccessError, Mode, Role, Session};
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::request::Parts;
use oci::ErrorCode;
use responses::HttpError;

use super::access::credentials;
use super::peer::Peer;
use super::{Front, probes};

/// The metrics whose labels contain repository names. They are hidden from callers who cannot pull from all repositories.
const NAMED_SERIES: [&str; 3] = [
    "argosy_heal_broken_image{",
    "argosy_quota_limit_bytes{",
    "argosy_quota_used_bytes{",
];

impl Front {
    /// Returns the scraper's session, or `None` if authentication is off and the scraper is served without one.
    async fn scraper(&self, parts: &Parts) -> Result<Option<Session>, HttpError> {
        let Some(gate) = &self.gate else {
            return Ok(None);
        };
        if gate.access.mode()? == Mode::Open {
            return gate.require_local(parts).map(|()| None);
        }
        let credentials = credentials(parts, &gate.access)?.with_any_bearer();
        let client = Peer::client(parts, &gate.trusted_proxies);
        Ok(Some(gate.access.authenticate(&credentials, client).await?))
    }

    async fn metrics_page(&self, shows_names: bool) -> Response {
        let mut page = match (self.probes.metrics)().await {
            Ok(page) => page,
            Err(reason) => return probes::unavailable(&reason),
        };
        let is_named = |line: &str| NAMED_SERIES.iter().any(|start| line.starts_with(start));
        if !shows_names {
            page = page
                .split_inclusive('\n')
                .filter(|line| !is_named(line))
                .collect();
        }
        ([(CONTENT_TYPE, "text/plain; version=0.0.4")], page).into_response()
    }
}

fn sees_names(scraper: Option<&Session>) -> bool {
    scraper.is_none_or(|session| session.has_global(Role::Pull))
}

fn require_reader(scraper: Option<Session>) -> Result<Option<Session>, HttpError> {
    match &scraper {
        Some(session) if session.is_anonymous() => Err(AccessError::LoginRequired.into()),
        Some(session) if !session.has_somewhere(Role::Pull) && !session.is_auditor() => {
            let message = format!(
                "{} needs the role auditor, or the role pull on a repository, to read the metrics",
                session.principal()
            );
            Err(HttpError::new(
                StatusCode::FORBIDDEN,
                ErrorCode::Denied,
                message,
            ))
        }
        _ => Ok(scraper),
    }
}

/// Answers on the registry's port, which every client can reach.
pub(super) async fn with_login(State(front): State<Arc<Front>>, parts: Parts) -> Response {
    let refusal = match front.scraper(&parts).await.and_then(require_reader) {
        Ok(scraper) => return front.metrics_page(sees_names(scraper.as_ref())).await,
        Err(refusal) if refusal.status() == StatusCode::UNAUTHORIZED => {
            refusal.header(WWW_AUTHENTICATE, "Basic realm=\"argosy\"")
        }
        Err(refusal) => refusal,
    };
    refusal.into_response(&responses::request_id())
}

/// Answers on the separate port, where a login only adds the repository names.
pub(super) async fn open(State(front): State<Arc<Front>>, parts: Parts) -> Response {
    let scraper = front.scraper(&parts).await;
    let shows_names = scraper.is_ok_and(|scraper| sees_names(scraper.as_ref()));
    front.metrics_page(shows_names).await
}
