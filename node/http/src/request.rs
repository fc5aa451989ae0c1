//! What every handler knows of its request.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use access::{Role, Session};
use axum::body::Body;
use bytes::Bytes;
use futures::Stream;
use http::StatusCode;
use http::request::Parts;
use http_body::Body as _;
use http_body_util::BodyExt;
use metadata::ids::LogIndex;
use oci::{ContentRange, ErrorCode, RepositoryName};
use registry::{BodyError, BodyStream, Caller, Chunk};
use responses::HttpError;

use super::headers::{self, ARGOSY_MIN_REVISION};
use super::read_level;
use super::send_file::FileQueue;

/// Refuses headers that are longer than allowed, all of them together. hyper bounds what it reads of a head only by its
/// buffer, which is as large as uploads want it.
pub(super) fn check_headers(headers: &http::HeaderMap, max_bytes: usize) -> Result<(), HttpError> {
    let lengths = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    if lengths.sum::<usize>() <= max_bytes {
        return Ok(());
    }
    Err(HttpError::new(
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        ErrorCode::Unsupported,
        "the headers are too long",
    ))
}

pub(super) fn has_role(session: &Session, repository: Option<&RepositoryName>, role: Role) -> bool {
    match repository {
        Some(repository) => session.require(repository, role).is_ok(),
        None => session.has_global(role),
    }
}

/// The head of a request, and its caller.
pub(super) struct Head {
    pub(super) parts: Parts,
    pub(super) caller: Caller,
    /// `None` on an open cluster, and until the caller is authenticated.
    pub(super) session: Option<Session>,
    /// The principal that a signed download URL names.
    pub(super) redirected_for: Option<String>,
}

impl Head {
    pub(super) fn new(parts: Parts, deadline: Duration) -> Head {
        let caller = Caller::until(runtime::now() + deadline);
        Head {
            parts,
            caller,
            session: None,
            redirected_for: None,
        }
    }

    /// Reads what the answer must have seen, and how new it must be.
    pub(super) fn read_consistency(&mut self) -> Result<(), HttpError> {
        if let Some(value) = self.parts.headers.get(ARGOSY_MIN_REVISION) {
            let number = value.to_str().ok().and_then(|text| text.parse().ok());
            self.caller.min_revision = Some(LogIndex(number.ok_or_else(|| {
                HttpError::new(
                    StatusCode::BAD_REQUEST,
                    ErrorCode::Unsupported,
                    "Argosy-Min-Revision is not a log index",
                )
            })?));
        }
        self.caller.wish = read_level::wish(&self.parts.headers)?;
        Ok(())
    }

    /// True if the client chose a revision or a read level. The node also sets a revision itself, after it has filled a cache.
    pub(super) fn asks_for_consistency(&self) -> bool {
        self.parts.headers.contains_key(ARGOSY_MIN_REVISION) || self.caller.wish.is_some()
    }

    /// Whether the caller has `role` on `repository`, or on all repositories.
    pub(super) fn may(&self, repository: Option<&RepositoryName>, role: Role) -> bool {
        self.session
            .as_ref()
            .is_none_or(|session| has_role(session, repository, role))
    }

    /// `Content-Length`, when the client says one.
    pub(super) fn content_length(&self) -> Option<u64> {
        headers::text(&self.parts.headers, http::header::CONTENT_LENGTH)?
            .parse()
            .ok()
    }

    /// Where the connection takes parts of files from, when it can send them.
    pub(super) fn file_queue(&self) -> Option<FileQueue> {
        let is_plain = self.parts.version <= http::Version::HTTP_11;
        self.parts
            .extensions
            .get::<FileQueue>()
            .filter(|_| is_plain)
            .cloned()
    }

    /// The body as a chunk of an upload. It stays where it is, to be drained, when its range cannot be read.
    pub(super) fn chunk(&self, body: &mut Body, idle: Duration) -> Result<Chunk, HttpError> {
        let range = match self.parts.headers.get(http::header::CONTENT_RANGE) {
            None => None,
            Some(value) => Some(ContentRange::parse(value.to_str().unwrap_or("?"))?),
        };
        Ok(Chunk {
            range,
            length_bytes: self.content_length(),
            body: body_stream(std::mem::take(body), idle),
        })
    }
}

/// The data of a body. Ends with an error when nothing arrives for `idle`. What the registry does not read is
/// drained when the stream is dropped.
pub(super) fn body_stream(body: Body, idle: Duration) -> BodyStream {
    Box::pin(IdleLimited {
        body,
        idle,
        timer: Box::pin(tokio::time::sleep(idle)),
        finished: false,
    })
}

struct IdleLimited {
    body: Body,
    idle: Duration,
    timer: Pin<Box<tokio::time::Sleep>>,
    finished: bool,
}

impl Drop for IdleLimited {
    fn drop(&mut self) {
        if !self.finished && !self.body.is_end_stream() {
            drain(std::mem::take(&mut self.body));
        }
    }
}

impl Stream for IdleLimited {
    type Item = Result<Bytes, BodyError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            match http_body::Body::poll_frame(Pin::new(&mut this.body), context) {
                Poll::Ready(Some(Ok(frame))) => {
                    let reset = tokio::time::Instant::now() + this.idle;
                    this.timer.as_mut().reset(reset);
                    // Trailers carry nothing we use.
                    if let Ok(data) = frame.into_data() {
                        return Poll::Ready(Some(Ok(data)));
                    }
                }
                Poll::Ready(Some(Err(error))) => {
                    this.finished = true;
                    return Poll::Ready(Some(Err(error.into())));
                }
                Poll::Ready(None) => {
                    this.finished = true;
                    return Poll::Ready(None);
                }
                Poll::Pending => {
                    return match this.timer.as_mut().poll(context) {
                        Poll::Ready(()) => {
                            this.finished = true;
                            Poll::Ready(Some(Err("timed out reading the request body".into())))
                        }
                        Poll::Pending => Poll::Pending,
                    };
                }
            }
        }
    }
}

/// How much of an unwanted body is read, so that a client which only listens after it has sent everything hears why it
/// was refused.
const DRAIN_MAX_BYTES: usize = 16 << 20;
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// Reads and forgets what is left of a refused body, within bounds. The answer does not wait for it: a proxy whose node
/// answers and ends the connection at once may never pass the answer on.
pub(super) fn drain(mut body: Body) {
    #[expect(
        clippy::disallowed_methods,
        reason = "the task writes no cluster state"
    )]
    tokio::spawn(async move {
        let all = async {
            let mut seen = 0;
            while let Some(Ok(frame)) = body.frame().await {
                seen += frame.data_ref().map_or(0, Bytes::len);
                if seen > DRAIN_MAX_BYTES {
                    break;
                }
            }
        };
        // Out of time is as good as done: the connection is closed then.
        let _ = tokio::time::timeout(DRAIN_TIME, all).await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_clients_own_revision_asks_for_consistency() {
        let mut head = Head::new(http::Request::new(()).into_parts().0, Duration::ZERO);
        head.caller.min_revision = Some(LogIndex(7));
        assert!(!head.asks_for_consistency());
        head.parts.headers.insert(ARGOSY_MIN_REVISION, 7.into());
        assert!(head.asks_for_consistency());
    }
}
