//! Blob downloads that a route sends to another node: the redirect, and its target.

use axum::response::Response;
use http::StatusCode;
use http::header::ORIGIN;
use oci::{Digest, ErrorCode, RepositoryName};
use registry::Freshness;
use responses::HttpError;

use super::Front;
use super::blobs::not_modified;
use super::headers::{self};
use super::location::Locations;
use super::peer::Peer;
use super::request::Head;

const PARAMETER: &str = "argosy-download=";
/// An open cluster has no keys. The parameter still ends the redirects.
const UNSIGNED: &str = "open";

/// The right that a redirected request carries.
pub(super) fn signature(head: &Head) -> Option<&str> {
    head.parts
        .uri
        .query()?
        .split('&')
        .find_map(|pair| pair.strip_prefix(PARAMETER))
}

impl Front {
    /// The URL from which the client should get the blob instead.
    pub(super) async fn nearer_url(
        &self,
        head: &Head,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<String>, HttpError> {
        // A page's script may not follow a redirect to another origin.
        let stays = signature(head).is_some()
            || head.parts.headers.contains_key(ORIGIN)
            || not_modified(head, digest);
        let Some(gate) = self.gate.as_ref().filter(|_| !stays) else {
            return Ok(None);
        };
        let client = Peer::client(&head.parts, &gate.trusted_proxies);
        let needs_tls = || {
            let origins = [&self.options.locations, &Locations::OfRequest]
                .map(|locations| locations.origin(&head.parts));
            Peer::of(&head.parts).is_tls
                || origins
                    .iter()
                    .flatten()
                    .any(|origin| origin.starts_with("https:"))
        };
        let Some(base) = self
            .registry
            .nearer_node(&head.caller, (repository, digest), client, needs_tls)
            .await?
        else {
            return Ok(None);
        };
        let signed = match &head.session {
            Some(session) => gate
                .access
                .sign_download(session.principal(), repository, digest)?,
            None => UNSIGNED.to_owned(),
        };
        Ok(Some(format!(
            "{base}{}?{PARAMETER}{signed}",
            headers::blob_path(repository, digest)
        )))
    }

    /// Never a challenge: a client would answer it with the login for another host.
    pub(super) async fn redirected_blob(
        &self,
        head: &mut Head,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Response, HttpError> {
        head.caller.seen.note_pull();
        self.registry.refresh(&head.caller, Freshness::Blob).await?;
        self.admit_download(head, repository, digest)?;
        let response = if head.parts.method == http::Method::HEAD {
            self.head_blob(head, repository, digest).await
        } else {
            self.get_blob(head, repository, digest).await
        };
        // The read may have brought `auth enable` to this node.
        if head.redirected_for.is_none() {
            self.admit_download(head, repository, digest)?;
        }
        response
    }

    fn admit_download(
        &self,
        head: &mut Head,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<(), HttpError> {
        if let Some(gate) = &self.gate
            && !gate.is_open()?
        {
            let principal = gate.access.verify_download(
                signature(head).unwrap_or_default(),
                repository,
                digest,
            )?;
            let refusal = || {
                HttpError::new(
                    StatusCode::FORBIDDEN,
                    ErrorCode::Denied,
                    "the download URL is invalid or has expired",
                )
            };
            head.redirected_for = Some(principal.ok_or_else(refusal)?);
        }
        Ok(())
    }
}
