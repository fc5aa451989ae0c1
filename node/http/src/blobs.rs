//! Blobs: pull, look up, delete (spec end-2, end-10).

use axum::body::Body;
use axum::response::Response;
use futures::StreamExt as _;
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, IF_NONE_MATCH,
    IF_RANGE, LOCATION, RANGE, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, StatusCode, response};
use metadata::ids::LogIndex;
use oci::{Digest, ErrorCode, RangeSet, RepositoryName};
use registry::{BlobInfo, Download, Piece, Seen, Segment};
use responses::HttpError;

use super::headers::{self, EntityTags, value, with_digest, with_revision};
use super::request::Head;
use super::{Front, Locations, ranges};

/// Content of a digest never changes.
const FOREVER: HeaderValue = HeaderValue::from_static("max-age=31536000");
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");
const BYTES: HeaderValue = HeaderValue::from_static("bytes");
/// Browsers must not guess that a blob is a page.
pub(super) const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");

pub(super) fn blob_headers(
    status: StatusCode,
    digest: &Digest,
    revision: LogIndex,
) -> response::Builder {
    let builder = headers::response(status)
        .header(ACCEPT_RANGES, BYTES)
        .header(CACHE_CONTROL, FOREVER)
        .header(CONTENT_TYPE, OCTETS)
        .header(X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    with_revision(with_digest(builder, digest), revision)
}

/// Finishes an answer whose headers are valid by construction.
pub(super) fn finish(builder: response::Builder, body: Body) -> Result<Response, HttpError> {
    builder.body(body).map_err(|error| {
        let error = registry::error::RegistryError::Internal(format!(
            "failed to build the response: {error}"
        ));
        HttpError::from(error)
    })
}

/// Whether the client already has this content.
pub(super) fn not_modified(head: &Head, digest: &Digest) -> bool {
    EntityTags::read(&head.parts.headers, &IF_NONE_MATCH).is_some_and(|tags| tags.matches(digest))
}

/// What part of the blob the client asks for. `If-Range` with another validator means: everything.
pub(super) fn wanted(head: &Head, digest: &Digest, size_bytes: u64) -> RangeSet {
    let headers = &head.parts.headers;
    let Some(range) = headers::text(headers, RANGE) else {
        return RangeSet::Full;
    };
    if let Some(validator) = headers::text(headers, IF_RANGE)
        && validator.trim().trim_matches('"') != digest.to_string()
    {
        return RangeSet::Full;
    }
    RangeSet::resolve(range, size_bytes)
}

impl Front {
    pub(super) async fn get_blob(
        &self,
        head: &Head,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Response, HttpError> {
        let client = self.client(head, digest);
        let download = self
            .registry
            .download(&head.caller, repository, digest, &client);
        self.send_blob(head, repository, digest, download.await?)
            .await
    }

    pub(super) async fn send_blob(
        &self,
        head: &Head,
        repository: &RepositoryName,
        digest: &Digest,
        download: Download,
    ) -> Result<Response, HttpError> {
        let found = match download {
            Download::Node(base) => {
                return redirect(digest, &self.signed_url(head, &base, repository, digest)?);
            }
            Download::Bucket(url) => return redirect(digest, &url),
            Download::Here(found) => found,
        };
        let size_bytes = found.value.info.size_bytes;
        if not_modified(head, digest) {
            let builder = blob_headers(StatusCode::NOT_MODIFIED, digest, found.revision);
            return finish(builder, Body::empty());
        }
        let mut builder = blob_headers(StatusCode::PARTIAL_CONTENT, digest, found.revision);
        let segments = match wanted(head, digest, size_bytes) {
            RangeSet::Full => {
                builder = builder.status(StatusCode::OK);
                // ollama fetches its ranges from there.
                if *self.options.locations.for_client(&head.parts) != Locations::Relative {
                    let path = headers::blob_path(repository, digest);
                    builder = builder.header(LOCATION, value(&path));
                }
                vec![Segment::Blob(0..size_bytes)]
            }
            RangeSet::Parts(parts) if parts.len() == 1 => {
                let range = ranges::content_range(&parts[0], size_bytes);
                builder = builder.header(CONTENT_RANGE, value(&range));
                vec![ranges::segment(&parts[0])]
            }
            RangeSet::Parts(parts) => {
                let (content_type, segments) = ranges::multipart(&parts, size_bytes);
                if let Some(headers) = builder.headers_mut() {
                    headers.insert(CONTENT_TYPE, value(&content_type));
                }
                segments
            }
            RangeSet::Unsatisfiable => {
                let status = StatusCode::RANGE_NOT_SATISFIABLE;
                let message = "the range lies outside the blob";
                return Err(HttpError::new(status, ErrorCode::SizeInvalid, message)
                    .header(CONTENT_RANGE, &format!("bytes */{size_bytes}")));
            }
        };
        let builder = builder.header(CONTENT_LENGTH, ranges::length_bytes(&segments));
        let (mut blob, queue) = (found.value, head.file_queue());
        blob.reserve(queue.is_some(), head.caller.deadline).await?;
        let pieces = blob.segments(segments, queue.is_some());
        let body = match queue {
            Some(queue) => queue.body(pieces),
            None => Body::from_stream(pieces.map(|piece| piece.and_then(Piece::into_bytes))),
        };
        finish(builder, body)
    }

    pub(super) async fn head_blob(
        &self,
        head: &Head,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Response, HttpError> {
        let found = self
            .registry
            .blob_info(&head.caller, repository, digest)
            .await?;
        describe(head, &found)
    }

    pub(super) async fn delete_blob(
        &self,
        head: &Head,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Response, HttpError> {
        let done = self
            .registry
            .delete_blob(&head.caller, repository, digest)
            .await?;
        accepted(done.revision)
    }
}

/// The response to a HEAD.
pub(super) fn describe(head: &Head, found: &Seen<BlobInfo>) -> Result<Response, HttpError> {
    let digest = &found.value.digest;
    if not_modified(head, digest) {
        let builder = blob_headers(StatusCode::NOT_MODIFIED, digest, found.revision);
        return finish(builder, Body::empty());
    }
    let builder = blob_headers(StatusCode::OK, digest, found.revision)
        .header(CONTENT_LENGTH, HeaderValue::from(found.value.size_bytes));
    finish(builder, Body::empty())
}

/// 202 without a body.
pub(super) fn accepted(revision: LogIndex) -> Result<Response, HttpError> {
    let builder = http::Response::builder()
        .status(StatusCode::ACCEPTED)
        .header(CONTENT_LENGTH, HeaderValue::from(0));
    finish(with_revision(builder, revision), Body::empty())
}

fn redirect(digest: &Digest, url: &str) -> Result<Response, HttpError> {
    let builder = http::Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(CACHE_CONTROL, "no-store");
    finish(
        with_digest(builder, digest).header(LOCATION, value(url)),
        Body::empty(),
    )
}
