//! Downloads blobs from a remote registry. Interrupted downloads are resumed here, so callers do not need to resume
//! them.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use oci::{ContentRange, Digest, RepositoryName};
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};

use super::error::request_failed;
use super::{IDLE_TIMEOUT, Remote, http, pull_scope, timed_out};
use registry::content::ByteStream;
use registry::content::{ContentError, Result};

/// The number of consecutive resume attempts without any data after which a download counts as stalled. Only background
/// downloads keep retrying after that.
const RESUMES_MAX: u32 = 3;
/// How long a background download keeps retrying without receiving any data. No client is waiting for it, and starting
/// over could take hours.
const FAILING_MAX: Duration = Duration::from_secs(120);
/// How long a background download keeps retrying while the remote registry is down. The upload that stores the blob in
/// this cluster would expire after this time anyway.
const OUTAGE_MAX: Duration = Duration::from_secs(24 * 3600);
const RESUME_DELAY_MAX: Duration = Duration::from_secs(10);
const RESUME_DELAY: Duration = Duration::from_millis(200);

fn length(response: &Response) -> Option<u64> {
    http::header(response, CONTENT_LENGTH)?.parse().ok()
}

/// Returns the blob offset at which the response body starts. It is 0 if the server ignored the `Range` header.
fn offset(response: &Response) -> Result<u64> {
    if response.status() != StatusCode::PARTIAL_CONTENT {
        return Ok(0);
    }
    Ok(ContentRange::parse(http::header(response, CONTENT_RANGE).unwrap_or_default())?.start)
}

struct Download {
    remote: Remote,
    repository: RepositoryName,
    digest: Digest,
    /// The byte range that remains to be read. An end of `u64::MAX` means the end of the blob.
    wanted: Range<u64>,
    /// The open response and the blob offset of its next byte, or `None` if a new request is needed.
    response: Option<(Response, u64)>,
    /// The number of resume attempts since data was last received.
    resumes: u32,
    moved_at: Instant,
    turn: Option<OwnedSemaphorePermit>,
}

impl Download {
    async fn request(&self) -> Result<(Response, u64)> {
        let last = Some(self.wanted.end)
            .filter(|end| *end < u64::MAX)
            .map(|end| (end - 1).to_string());
        let range = format!("bytes={}-{}", self.wanted.start, last.unwrap_or_default());
        let request = self
            .remote
            .blob_request(Method::GET, &self.repository, &self.digest)
            .header(RANGE, range);
        let response = self
            .remote
            .blob_response(request, &self.digest, &pull_scope(&self.repository))
            .await?;
        match offset(&response)? {
            offset if offset <= self.wanted.start => Ok((response, offset)),
            _ => Err(ContentError::Invalid(format!(
                "the remote registry sent a different byte range of {} than was requested",
                self.digest
            ))),
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>> {
        while !self.wanted.is_empty() {
            let (mut response, offset) = match self.response.take() {
                Some(open) => open,
                None => self.request().await?,
            };
            let Some(chunk) = timeout(IDLE_TIMEOUT, response.chunk())
                .await
                .map_err(timed_out)?
                .map_err(request_failed)?
            else {
                break;
            };
            self.remote.link.note_heard();
            self.response = Some((response, offset + chunk.len() as u64));
            let part = crate::streams::part(&chunk, offset, &self.wanted);
            if !part.is_empty() {
                self.wanted.start += part.len() as u64;
                return Ok(Some(part));
            }
        }
        Ok(None)
    }

    async fn is_worth_waiting(&self) -> bool {
        let idle = self.moved_at.elapsed();
        self.remote.is_background
            && self.wanted.start > 0
            && (idle < FAILING_MAX || (idle < OUTAGE_MAX && self.remote.is_down().await))
    }

    /// Returns the next chunk, resuming the download after a failure. During a long stall it returns empty chunks, so
    /// that the upload to the destination does not time out.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            let read = self.read().await;
            let is_stalled = self.resumes >= RESUMES_MAX;
            match &read {
                Err(ContentError::Unavailable(_)) if !is_stalled => {}
                Err(ContentError::Unavailable(error)) => {
                    if !self.is_worth_waiting().await {
                        return read;
                    }
                    self.remote.stall.send_if_modified(|stall| {
                        stall.replace(error.clone()).as_ref() != Some(error)
                    });
                }
                _ => {
                    if self.resumes > RESUMES_MAX && read.is_ok() {
                        self.remote.stall.send_replace(None);
                    }
                    (self.resumes, self.moved_at) = (0, Instant::now());
                    return read;
                }
            }
            self.resumes += 1;
            tokio::time::sleep(RESUME_DELAY_MAX.min(RESUME_DELAY * self.resumes)).await;
            if is_stalled {
                return Ok(Some(Bytes::new()));
            }
        }
    }

    fn stream(self) -> ByteStream {
        let next = async |mut download: Download| {
            Ok(download.next().await?.map(|chunk| (chunk, download)))
        };
        futures::stream::try_unfold(self, next).boxed()
    }
}

impl Remote {
    fn blob_request(
        &self,
        method: Method,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> RequestBuilder {
        self.client
            .request(method, self.url(&format!("{repository}/blobs/{digest}")))
    }

    async fn blob_response(
        &self,
        request: RequestBuilder,
        digest: &Digest,
        scopes: &str,
    ) -> Result<Response> {
        let response = self.send(request, scopes).await?;
        self.answer(response, &format!("the blob {digest}")).await
    }

    pub(super) async fn probe_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        scopes: &str,
    ) -> Result<Option<u64>> {
        let ask = |method| {
            self.blob_response(
                self.blob_request(method, repository, digest),
                digest,
                scopes,
            )
        };
        match ask(Method::HEAD).await {
            // Fall back to GET, because ECR Public refuses all HEAD requests, and so do URLs that were presigned for
            // GET.
            Err(ContentError::Denied(_) | ContentError::Invalid(_)) => ask(Method::GET).await,
            outcome => outcome,
        }
        .map(|response| length(&response))
    }

    /// Returns a blob's size, if the registry reports it, without downloading the blob.
    pub(crate) async fn blob_size(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<u64>> {
        self.probe_blob(repository, digest, &pull_scope(repository))
            .await
    }

    fn start(&self, repository: &RepositoryName, digest: &Digest, wanted: Range<u64>) -> Download {
        Download {
            remote: self.clone(),
            repository: repository.clone(),
            digest: *digest,
            wanted,
            response: None,
            resumes: 0,
            moved_at: Instant::now(),
            turn: None,
        }
    }

    /// Starts downloading a blob. Returns its `Content-Length`, if any, and its content, which is not verified against
    /// the digest.
    pub(crate) async fn download(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<(Option<u64>, ByteStream)> {
        let turn = self
            .is_background
            .then(|| self.downloads.clone().acquire_owned());
        let turn = OptionFuture::from(turn)
            .await
            .and_then(std::result::Result::ok);
        let request = self.blob_request(Method::GET, repository, digest);
        let response = self
            .blob_response(request, digest, &pull_scope(repository))
            .await?;
        // Limit the download to the announced size, so that a resumed response cannot add extra bytes.
        let size_bytes = length(&response);
        let mut download = self.start(repository, digest, 0..size_bytes.unwrap_or(u64::MAX));
        download.response = Some((response, 0));
        download.turn = turn;
        Ok((size_bytes, download.stream()))
    }

    /// Downloads a non-empty range of a blob without verifying it. Returns `None` if the registry does not support
    /// range requests.
    pub(crate) async fn download_range(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        wanted: Range<u64>,
    ) -> Result<Option<ByteStream>> {
        let mut download = self.start(repository, digest, wanted);
        let (response, offset) = download.request().await?;
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        download.response = Some((response, offset));
        Ok(is_partial.then(|| download.stream()))
    }
}
