//! Distinguishes a registry's responses from those of a load balancer or maintenance page that responds in the
//! registry's place.
//!
//! Such a page may have the status 200 or 404. If its 404 were treated as "not found", cached tags would be deleted and
//! synced tags would be pruned.

use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE};
use reqwest::{Response, StatusCode};

use super::{Remote, http};
use registry::content::{ContentError, Result};

const BODY_MAX_BYTES: usize = 16 << 10;
const API_VERSION_HEADER: &str = "docker-distribution-api-version";

pub(super) fn is_web_page(response: &Response) -> bool {
    http::header(response, CONTENT_TYPE).is_some_and(|kind| kind.starts_with("text/html"))
}

/// Returns true if the headers of an error response show that a registry has sent it. The version header is not enough,
/// because proxies are often configured to add it to every response.
fn has_registry_headers(response: &Response) -> bool {
    http::header(response, CONTENT_TYPE).is_some_and(|kind| kind.starts_with("application/json"))
        && response.headers().contains_key(API_VERSION_HEADER)
}

/// Returns true if `body` is an error in the format of the distribution specification.
fn is_registry_error(body: &[u8]) -> bool {
    let parsed: serde_json::Value = input::Limits::SMALL.json(body).unwrap_or_default();
    parsed["errors"][0]["code"].is_string()
}

impl Remote {
    /// Returns true if `/v2/` responds as a registry does.
    async fn is_registry(&self) -> Result<bool> {
        let response = self.ping().await?;
        let status = response.status();
        if status == StatusCode::UNAUTHORIZED && response.headers().contains_key(WWW_AUTHENTICATE) {
            return Ok(true);
        }
        let Ok(body) = http::read(response, BODY_MAX_BYTES).await else {
            return Ok(false);
        };
        let is_json = || {
            input::Limits::SMALL
                .json::<serde_json::Value>(&body)
                .is_ok()
        };
        Ok(if status.is_success() {
            body.trim_ascii().is_empty() || is_json()
        } else {
            status.is_client_error() && is_registry_error(&body)
        })
    }

    /// Returns `error` if a registry is answering at this address. Otherwise returns an error that reports an outage.
    pub(super) async fn unless_outage(&self, error: ContentError) -> ContentError {
        match self.is_registry().await {
            Ok(true) => error,
            Ok(false) => ContentError::Unavailable(format!(
                "{} does not respond as a registry; it may be down for maintenance",
                self.base.authority()
            )),
            Err(outage) => outage,
        }
    }

    /// Like [`http::success`], but reports a 404 page as an outage unless a registry has sent it. A 404 without a body
    /// is accepted as "not found", because some minimal registries have neither `/v2/` nor error bodies.
    pub(super) async fn answer(&self, response: Response, what: &str) -> Result<Response> {
        let is_bare =
            !is_web_page(&response) && http::header(&response, CONTENT_LENGTH) == Some("0");
        if is_bare {
            return http::success(response, what).await;
        }
        self.proven_answer(response, what).await
    }

    /// Like [`Remote::answer`], but accepts a 404 as "not found" only if there is proof that a registry has sent it.
    /// Use this before deleting anything.
    pub(super) async fn proven_answer(&self, response: Response, what: &str) -> Result<Response> {
        if response.status() != StatusCode::NOT_FOUND || has_registry_headers(&response) {
            return http::success(response, what).await;
        }
        let absent = ContentError::NotFound(format!("{what} at {}", response.url().authority()));
        let body = http::read(response, BODY_MAX_BYTES).await;
        if body.is_ok_and(|body| is_registry_error(&body)) {
            return Err(absent);
        }
        Err(self.unless_outage(absent).await)
    }
}
