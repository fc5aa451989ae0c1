//! Uploads blobs to a remote registry. An interrupted upload resumes from the offset that the registry reports.

use std::time::Duration;

use futures::TryStreamExt as _;
use oci::{Descriptor, Digest, RepositoryName, media_type};
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, LOCATION, RANGE};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode, Url};
use tokio::sync::watch;
use tokio::time::timeout;

use super::push::push_scope;
use super::{Remote, http, timed_out};
use registry::content::{ByteStream, ContentError, Result};

/// Blobs above this size use a resumable upload. Smaller blobs are sent in one request, unless the connection has
/// failed recently.
const RESUMABLE_BYTES: u64 = 1 << 20;
/// How long an upload may make no progress before it fails. The timeout is long because a slow link can take minutes to
/// drain the send buffer; TCP detects a dead link sooner.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// An effectively infinite request timeout for uploads. A normal timeout would include the time spent sending the body.
const UNLIMITED: Duration = Duration::from_secs(30 * 86_400);

/// An open upload session at the remote registry.
#[derive(Clone)]
pub(super) struct Upload {
    location: Url,
    offset_bytes: u64,
}

fn location(response: &Response) -> Result<Url> {
    let location = http::header(response, LOCATION);
    http::follow(
        response.url(),
        location.ok_or_else(|| ContentError::Invalid("the upload has no location".to_owned()))?,
    )
}

/// Parses an upload's `Range: 0-LAST` header into the number of bytes received. Returns `None` for `0-0`, which
/// registries also send for an empty upload.
fn received_bytes(range: &str) -> Option<u64> {
    let last: u64 = range
        .trim_start_matches("bytes=")
        .strip_prefix("0-")?
        .parse()
        .ok()?;
    last.checked_add(1).filter(|_| last > 0)
}

impl Remote {
    /// Returns the offset from which an interrupted upload can resume. Returns 0 if there is no such upload or the
    /// registry does not report an offset.
    pub(super) async fn resume_upload(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<u64> {
        let key = (repository.clone(), *digest);
        let Some(upload) = self.uploads.get(&key) else {
            return Ok(0);
        };
        let response = self
            .send(
                self.small(Method::GET, upload.location.clone()),
                &push_scope(repository),
            )
            .await?;
        let status = match http::success(response, "an upload").await {
            Err(error) if error.is_retryable() && self.is_down().await => return Err(error),
            status => status.ok(),
        };
        let resumed = status.and_then(|status| {
            Some(Upload {
                offset_bytes: received_bytes(http::header(&status, RANGE)?)?,
                location: location(&status).unwrap_or(upload.location),
            })
        });
        self.uploads.remove(&key);
        Ok(resumed.map_or(0, |upload| {
            self.uploads.insert(key, upload.clone());
            upload.offset_bytes
        }))
    }

    /// Uploads a blob. `bytes` must start at the offset that [`Remote::resume_upload`] returned.
    pub(super) async fn upload(
        &self,
        repository: &RepositoryName,
        blob: &Descriptor,
        bytes: ByteStream,
    ) -> Result<()> {
        let (key, scope) = ((repository.clone(), blob.digest), push_scope(repository));
        let upload = match self.uploads.get(&key) {
            Some(upload) => upload,
            None => Upload {
                location: location(&self.start_upload(repository, &[], &scope).await?)?,
                offset_bytes: 0,
            },
        };
        let is_resumable = blob.size_bytes > RESUMABLE_BYTES
            || upload.offset_bytes > 0
            || self.link.is_unreliable();
        if is_resumable {
            self.uploads.insert(key.clone(), upload.clone());
        }
        let outcome = self
            .complete((upload, is_resumable), blob, bytes, &scope)
            .await;
        if !outcome.as_ref().is_err_and(ContentError::is_retryable) {
            self.uploads.remove(&key);
        }
        outcome
    }

    /// Sends the rest of a blob and closes the upload. A resumable upload uses a single PATCH and a PUT, as Docker
    /// does, because some registries reject a second chunk.
    async fn complete(
        &self,
        (upload, is_resumable): (Upload, bool),
        blob: &Descriptor,
        bytes: ByteStream,
        scope: &str,
    ) -> Result<()> {
        let Upload {
            location: mut url,
            offset_bytes,
        } = upload;
        let (what, rest) = (
            format!("a push of the blob {}", blob.digest),
            blob.size_bytes.saturating_sub(offset_bytes),
        );
        let closing = |mut url: Url| {
            url.query_pairs_mut()
                .append_pair("digest", &blob.digest.to_string());
            self.client.put(url)
        };
        if !is_resumable {
            let response = self.stream(closing(url), rest, bytes, scope).await?;
            return http::success(response, &what).await.map(drop);
        }
        if rest > 0 {
            let mut patch = self.client.patch(url);
            if offset_bytes > 0 {
                patch = patch.header(
                    CONTENT_RANGE,
                    format!("{offset_bytes}-{}", blob.size_bytes - 1),
                );
            }
            let response = self.stream(patch, rest, bytes, scope).await?;
            // A conflict on resuming is retryable, because the registry may still be processing the interrupted
            // request.
            if offset_bytes > 0
                && matches!(
                    response.status(),
                    StatusCode::CONFLICT | StatusCode::RANGE_NOT_SATISFIABLE
                )
            {
                return Err(ContentError::Unavailable(format!(
                    "{what} cannot be resumed yet"
                )));
            }
            url = location(&http::success(response, &what).await?)?;
        }
        let response = self
            .send(
                closing(url)
                    .timeout(STALL_TIMEOUT)
                    .header(CONTENT_LENGTH, 0),
                scope,
            )
            .await?;
        http::success(response, &what).await.map(drop)
    }

    /// Sends a request with `bytes` as its body. Times out only if no upload to this registry makes progress.
    async fn stream(
        &self,
        request: RequestBuilder,
        length_bytes: u64,
        bytes: ByteStream,
        scope: &str,
    ) -> Result<Response> {
        let (moved, mut progress): (watch::Sender<()>, _) =
            (self.moved.clone(), self.moved.subscribe());
        let request = request
            .timeout(UNLIMITED)
            .header(CONTENT_TYPE, media_type::OCTET_STREAM)
            .header(CONTENT_LENGTH, length_bytes)
            .body(Body::wrap_stream(
                bytes.inspect_ok(move |_| moved.send_replace(())),
            ));
        let stalled = async {
            loop {
                if let Err(elapsed) = timeout(STALL_TIMEOUT, progress.changed()).await {
                    return timed_out(elapsed);
                }
            }
        };
        tokio::select! {
            response = self.send(request, scope) => response,
            error = stalled => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_range_is_resumed() {
        for (range, bytes) in [
            ("0-9", Some(10)),
            ("bytes=0-9", Some(10)),
            ("0-0", None),
            ("0--1", None),
            ("5-9", None),
            ("0-18446744073709551615", None),
        ] {
            assert_eq!(received_bytes(range), bytes, "{range}");
        }
    }
}
