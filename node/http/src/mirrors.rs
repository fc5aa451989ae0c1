//! Handles the headers that the caches and sync rules of Argosy clusters send. See [`mirror::headers`].

use http::StatusCode;
use oci::ErrorCode;
use responses::HttpError;

use super::Front;
use super::headers::{self, ARGOSY_CACHE};
use super::request::Head;

impl Front {
    /// Refuses a request from this cluster's own cache, which could otherwise wait for itself.
    pub(super) fn refuse_own_cache(&self, head: &Head) -> Result<(), HttpError> {
        let sender = headers::text(&head.parts.headers, ARGOSY_CACHE);
        match sender.zip(self.mirror.get()) {
            Some((sender, cache)) if cache.is_own_fingerprint(sender) => {
                let message = "this upstream is the cluster itself; remove the upstream, and set \
                               http.external_url so that the cluster knows its name";
                let status = StatusCode::MISDIRECTED_REQUEST;
                Err(HttpError::new(status, ErrorCode::Unsupported, message)
                    .header(ARGOSY_CACHE, mirror::headers::OWN))
            }
            _ => Ok(()),
        }
    }
}
