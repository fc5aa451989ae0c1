//! Lets a push repair an image with an unreadable layer. Clients such as crane, oras and Helm upload nothing if a HEAD
//! finds the manifest.

use access::{AccessError, Role};
use http::StatusCode;
use http::header::{AUTHORIZATION, USER_AGENT};
use oci::{Digest, ErrorCode, Reference, RepositoryName};
use responses::HttpError;

use super::Front;
use super::access::Need;
use super::headers::{ARGOSY_PURPOSE, text};
use super::request::Head;

impl Front {
    /// Responds with 404 if the client is about to push an image that has an unreadable layer.
    pub(super) async fn hide_broken_from_pushers(
        &self,
        head: &Head,
        repository: &RepositoryName,
        (reference, digest): (&Reference, &Digest),
    ) -> Result<(), HttpError> {
        let (headers, session) = (&head.parts.headers, head.session.as_ref());
        let client = text(headers, USER_AGENT.as_str()).unwrap_or_default();
        // Helm asks only for the pull scope before a push. It keeps no layers, so its pull would fail anyway.
        let is_repairing = reference.digest().is_some()
            && (client.starts_with("Helm/")
                || text(headers, ARGOSY_PURPOSE) == Some(mirror::headers::REPAIR));
        // A client that is about to delete the manifest must still find it.
        let is_pushing = session.is_some_and(|session| {
            session.is_scoped_for(repository, Role::Create)
                && !session.is_scoped_for(repository, Role::Maintain)
        });
        // In a public repository, oras fetches its token only after a challenge. The token then shows its purpose.
        let needs_token = client.starts_with("oras/")
            && session.is_some()
            && !headers.contains_key(AUTHORIZATION);
        if !(is_repairing || is_pushing || needs_token)
            || !Box::pin(self.registry.has_unreadable_blob(repository, digest)).await?
        {
            return Ok(());
        }
        Err(if needs_token {
            let need = Need::Role(repository.clone(), Role::Pull);
            self.refusal(AccessError::LoginRequired, &head.parts, &need)
        } else {
            let message = "a blob of the manifest has no readable copy";
            HttpError::new(StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown, message)
        })
    }
}
