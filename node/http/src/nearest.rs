//! Redirects blob downloads to a node nearer to the client, and serves downloads that were redirected to this node.

use axum::response::Response;
use http::StatusCode;
use http::header::{AUTHORIZATION, HOST, ORIGIN, USER_AGENT};
use http::uri::Authority;
use oci::{Digest, ErrorCode, RepositoryName};
use registry::{Client, Connection, Freshness};
use responses::HttpError;

use super::Front;
use super::blobs::not_modified;
use super::headers::{self};
use super::location::Locations;
use super::peer::Peer;
use super::request::Head;

const PARAMETER: &str = "argosy-download=";
/// The value that replaces the download token when authentication is disabled and there are no signing keys. The URL
/// still needs the token parameter, because that parameter prevents a second redirect.
const UNSIGNED: &str = "open";
/// The headers that show that a request passed through an HTTP proxy. If the client used TLS, such a proxy must have
/// terminated the TLS connection.
const PROXY_HEADERS: [&str; 3] = ["x-forwarded-for", "x-forwarded-proto", "forwarded"];

/// Returns the signed download token from the URL of a redirected request.
pub(super) fn signature(head: &Head) -> Option<&str> {
    head.parts
        .uri
        .query()?
        .split('&')
        .find_map(|pair| pair.strip_prefix(PARAMETER))
}

impl Front {
    /// Collects the facts about the client that determine whether its download is redirected.
    pub(super) fn client<'h>(&self, head: &'h Head, digest: &Digest) -> Client<'h> {
        let (parts, sent) = (&head.parts, &head.parts.headers);
        // Do not redirect a request that was already redirected or that will get a 304. Do not redirect browser scripts
        // either, which may be unable to follow a cross-origin redirect.
        let stays =
            signature(head).is_some() || sent.contains_key(ORIGIN) || not_modified(head, digest);
        let gate = self.gate.as_ref().filter(|_| !stays);
        let peer = Peer::of(parts);
        let address = gate.map(|gate| Peer::client(parts, &gate.trusted_proxies));
        let is_proxied = PROXY_HEADERS.iter().any(|name| sent.contains_key(*name));
        let is_https = |origin: &str| origin.starts_with("https:");
        let connection = if peer.is_tls && !is_proxied {
            Connection::Tls
        } else if matches!(&self.options.locations, Locations::External(origin) if is_https(origin))
            || (is_proxied
                && Locations::OfRequest
                    .origin(parts)
                    .is_some_and(|origin| is_https(&origin)))
        {
            Connection::TlsProxy
        } else {
            Connection::Plain
        };
        if connection == Connection::TlsProxy
            && address.is_some_and(|address| address != peer.address)
        {
            self.registry.note_tls_proxy();
        }
        let host = headers::text(sent, "x-forwarded-host")
            .or(parts.uri.authority().map(Authority::as_str));
        Client {
            address,
            connection,
            host: host
                .or_else(|| headers::text(sent, HOST))
                .unwrap_or_default(),
            user_agent: headers::text(sent, USER_AGENT).unwrap_or_default(),
            has_login: sent.contains_key(AUTHORIZATION),
        }
    }

    /// Returns a signed URL for downloading a blob from the node at `base`.
    pub(super) fn signed_url(
        &self,
        head: &Head,
        base: &str,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<String, HttpError> {
        let signed = match self.gate.as_ref().zip(head.session.as_ref()) {
            Some((gate, session)) => {
                gate.access
                    .sign_download(session.principal(), repository, digest)?
            }
            None => UNSIGNED.to_owned(),
        };
        let path = headers::blob_path(repository, digest);
        Ok(format!("{base}{path}?{PARAMETER}{signed}"))
    }

    /// Serves a blob request that another node redirected here. Never responds with a 401 challenge, because the client
    /// would reply with credentials meant for a different host.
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
        // Check access again, because this node may have learned during the read that authentication was enabled.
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
            && !gate.is_open_to(&head.parts)?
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
