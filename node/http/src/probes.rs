//! Endpoints that need no authentication: health, readiness, metrics and ACME challenges.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use tls::Tls;

use super::Front;

/// The metrics whose labels contain repository names. They are hidden from callers who cannot pull from all repositories.
const NAMED_SERIES: [&str; 3] = [
    "argosy_heal_broken_image{",
    "argosy_quota_limit_bytes{",
    "argosy_quota_used_bytes{",
];

pub(super) fn router() -> Router<Arc<Front>> {
    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
}

impl Front {
    /// Returns the routes of the monitoring port: the health probes and `/metrics`.
    pub fn metrics_router(self: Arc<Front>) -> Router {
        router().route("/metrics", get(metrics)).with_state(self)
    }

    /// Returns the routes that a TLS port also serves over plain HTTP, so that health checks and ACME need no second
    /// port.
    pub fn plain_router(self: Arc<Front>, tls: Arc<Tls>) -> Router {
        let challenge = async move |Path(token): Path<String>| {
            tls.key_authorization(&token)
                .await
                .ok_or(StatusCode::NOT_FOUND)
        };
        router()
            .route("/.well-known/acme-challenge/{token}", get(challenge))
            .fallback(async || (StatusCode::BAD_REQUEST, "this port serves HTTPS\n"))
            .with_state(self)
    }
}

async fn readyz(State(front): State<Arc<Front>>, uri: http::Uri) -> Response {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    let ready = match parameters.find_map(|pair| pair.strip_prefix("for=")) {
        None | Some("push") => &front.probes.ready,
        Some("pull") => &front.probes.ready_for_pulls,
        Some(_) => {
            return (
                StatusCode::BAD_REQUEST,
                "the query parameter `for` must be pull or push\n",
            )
                .into_response();
        }
    };
    let is_pending = front
        .gate
        .as_ref()
        .is_some_and(|gate| gate.is_open().is_err());
    match front
        .pending_reason()
        .map_or(Ok(()), Err)
        .and(ready().await)
    {
        Ok(()) if is_pending => unavailable(super::PENDING),
        Ok(()) => "ready\n".into_response(),
        Err(reason) => unavailable(&reason),
    }
}

pub(super) async fn metrics(State(front): State<Arc<Front>>, parts: Parts) -> Response {
    let mut page = match (front.probes.metrics)().await {
        Ok(page) => page,
        Err(reason) => return unavailable(&reason),
    };
    let is_named = |line: &str| NAMED_SERIES.iter().any(|start| line.starts_with(start));
    if page.lines().any(is_named) && !front.may_see_everything(&parts).await {
        page = page
            .split_inclusive('\n')
            .filter(|line| !is_named(line))
            .collect();
    }
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], page).into_response()
}

fn unavailable(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}
