//! One line for a request: who pulled what, and who was refused.

use axum::response::Response;
use http::StatusCode;

use super::access::Gate;
use super::headers::{self, DOCKER_CONTENT_DIGEST};
use super::peer::Peer;
use super::request::Head;
use super::{token, trace};
use crate::config::AccessLog;

impl Gate {
    /// `refusal` says why, where the client may not learn it.
    pub(super) fn log(&self, head: &Head, response: &Response, refusal: Option<&str>) {
        let (path, status) = (head.parts.uri.path(), response.status());
        // The challenge on `/v2/` starts every pull and refuses nobody.
        let is_refused = refusal.is_some()
            || status == StatusCode::FORBIDDEN
            || (status == StatusCode::UNAUTHORIZED && path.trim_end_matches('/') != "/v2");
        let is_shown = match self.access_log {
            AccessLog::Off => false,
            AccessLog::All => true,
            AccessLog::Auto => {
                is_refused
                    || head.redirected_for.is_some()
                    || (head.session.is_some()
                        && (path == token::PATH || path.contains("/manifests/")))
            }
        };
        if is_shown {
            let unnamed = head
                .redirected_for
                .as_deref()
                .unwrap_or(if refusal.is_some() {
                    "unknown"
                } else {
                    "anonymous"
                });
            tracing::info!(
                target: crate::telemetry::ACCESS_LOG,
                principal = head.session.as_ref().map_or(unnamed, |session| session.principal()),
                client = %Peer::client(&head.parts, &self.trusted_proxies),
                method = head.parts.method.as_str(),
                path = trace::loggable(path),
                status = status.as_u16(),
                digest = headers::text(response.headers(), DOCKER_CONTENT_DIGEST),
                reason = refusal,
                "access"
            );
        }
    }
}
