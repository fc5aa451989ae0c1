//! Endpoints that need no authentication: health, readiness and ACME challenges.

use std::sync::Arc;

use access::Mode;
use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::StatusCode;
use tls::Tls;

use super::{Front, metrics};

pub(super) fn router() -> Router<Arc<Front>> {
    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
}

impl Front {
    /// Returns the routes of the monitoring port: the health probes and `/metrics`.
    pub fn metrics_router(self: Arc<Front>) -> Router {
        router()
            .route("/metrics", get(metrics::open))
            .with_state(self)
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
        .is_some_and(|gate| !matches!(gate.access.mode(), Ok(Mode::Open | Mode::Enforced)));
    match front
        .pending_reason()
        .map_or(Ok(()), Err)
        .and(ready().await)
        .and_then(|()| front.awaited_settings().map_or(Ok(()), Err))
    {
        Ok(()) if is_pending => unavailable(super::PENDING),
        Ok(()) => "ready\n".into_response(),
        Err(reason) => unavailable(&reason),
    }
}

pub(super) fn unavailable(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}
