//! Sends individual HTTP requests, with timeouts, typed errors and metrics. Signing and retries are done by
//! `object_store`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use trust::web::CertificateDer;

use crate::failure::{Failure, Page, Refusal};
use crate::{Profile, http_client};

/// Uploads are split into chunks of this size, so that their progress can be observed.
const PIECE_BYTES: usize = 64 << 10;
/// The upload rate that timeouts normally assume. It corresponds to eight parallel uploads sharing a 6.4 Mbit/s link.
const SLOW_BYTES_PER_SECOND: u64 = 100_000;
/// The upload rate that timeouts assume for slow links. It corresponds to eight parallel uploads sharing a 1 Mbit/s
/// link.
const SLOWEST_BYTES_PER_SECOND: u64 = 15_000;
/// The maximum amount of an upload that the kernel and a proxy are assumed to buffer, and then forward slowly.
const BUFFERED_MAX_BYTES: u64 = 8 << 20;
const ERROR_MAX_BYTES: usize = 4 << 10;
/// The header that identifies an IMDSv2 token request. Error responses to that request are passed through, because
/// `object_store` needs their status to fall back to IMDSv1.
const IMDS_TOKEN_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";

/// A callback that is invoked when a response starts or the request fails. It receives the failure, if any. A failed
/// precondition does not count as a failure.
pub type Ended = Box<dyn FnOnce(Option<Failure>) + Send>;

/// Callbacks for recording tracing spans and metrics of requests.
#[derive(Clone, Copy, Debug)]
pub struct Observer {
    /// Called when a request starts, with the operation (`get`, `head`, `list`, `put`, `post` or `delete`) and the
    /// path.
    pub started: fn(&'static str, &str) -> Ended,
    /// Called with the size in bytes of each request body that the store has accepted.
    pub sent: fn(u64),
    /// Called with the size in bytes of each received chunk of a response body.
    pub received: fn(u64),
}

/// A request extension that prevents the request from being retried or resumed.
#[derive(Clone, Default)]
pub(crate) struct SingleAttempt(Arc<AtomicBool>);

#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    pub(crate) profile: Profile,
    pub(crate) observer: Option<Observer>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let read_timeout = http_client::duration(options, ClientConfigKey::ReadTimeout)?;
        Ok(HttpClient::new(Transport {
            client: http_client::build(options, &self.certificates)?,
            read_timeout: read_timeout.unwrap_or(self.profile.read_timeout()),
            profile: self.profile,
            observer: self.observer,
            was_reached: AtomicBool::new(false),
            is_slow: AtomicBool::new(false),
        }))
    }
}

#[derive(Debug)]
struct Transport {
    client: reqwest::Client,
    read_timeout: Duration,
    profile: Profile,
    observer: Option<Observer>,
    was_reached: AtomicBool,
    /// True from the time a large upload times out until another large upload finishes quickly. While this flag is set,
    /// uploads get a longer timeout, because buffering may hide their progress on a slow link.
    is_slow: AtomicBool,
}

fn operation(request: &HttpRequest) -> &'static str {
    let is_list = |query: &str| query.contains("list-type=") || query.contains("comp=list");
    match *request.method() {
        Method::GET if request.uri().query().is_some_and(is_list) => "list",
        Method::GET => "get",
        Method::HEAD => "head",
        Method::PUT => "put",
        Method::DELETE => "delete",
        _ => "post",
    }
}

/// Returns the name of the root element of an XML or HTML document, or `None` if `start` does not contain the whole
/// name yet.
fn root_element(start: &str) -> Option<&str> {
    let mut tags = start.split('<').skip(1);
    let root = tags.find(|tag| !tag.starts_with('?') && !tag.starts_with("!--"))?;
    Some(root.split_once([' ', '>', '/', '\r', '\n', '\t'])?.0)
}

fn failed(error: reqwest::Error) -> HttpError {
    let kind = if error.is_connect() {
        HttpErrorKind::Connect
    } else if error.is_timeout() {
        HttpErrorKind::Timeout
    } else if error.is_builder() || error.is_redirect() {
        HttpErrorKind::Unknown
    } else {
        HttpErrorKind::Request
    };
    HttpError::new(kind, error.without_url())
}

fn stalled() -> HttpError {
    let error = io::Error::new(io::ErrorKind::TimedOut, "timed out without progress");
    HttpError::new(HttpErrorKind::Timeout, error)
}

/// Wraps a request body so that the current time is sent to `moved` whenever the connection consumes a chunk.
fn watched(body: HttpRequestBody, moved: watch::Sender<Instant>) -> reqwest::Body {
    if let Some(bytes) = body.as_bytes() {
        return bytes.clone().into();
    }
    let pieces = body.into_data_stream().map_ok(|mut rest: Bytes| {
        stream::iter(std::iter::from_fn(move || {
            let piece = rest.split_to(rest.len().min(PIECE_BYTES));
            (!piece.is_empty()).then_some(Ok::<_, HttpError>(piece))
        }))
    });
    let note = move |_: &_| _ = moved.send_replace(Instant::now());
    reqwest::Body::wrap_stream(pieces.try_flatten().inspect(note))
}

/// Returns how long the kernel and proxies may need to forward a buffered body of `length` bytes. No progress is
/// visible during that time.
pub(crate) fn drain_time(length: u64, is_slow: bool) -> Duration {
    let rate = if is_slow {
        SLOWEST_BYTES_PER_SECOND
    } else {
        SLOW_BYTES_PER_SECOND
    };
    Duration::from_secs(length.min(BUFFERED_MAX_BYTES) / rate)
}

/// Awaits `request`, and returns `None` if the upload stalls. The upload counts as stalled when it has made no progress
/// for `limit` plus the time spent uploading so far. The extra time allows buffered data to drain.
pub(crate) async fn while_moving<T>(
    request: impl Future<Output = T>,
    moved: watch::Receiver<Instant>,
    limit: Duration,
) -> Option<T> {
    let (mut request, started) = (std::pin::pin!(request), Instant::now());
    loop {
        let last = *moved.borrow();
        let deadline = last + limit + last.saturating_duration_since(started);
        match timeout_at(deadline, &mut request).await {
            Ok(response) => return Some(response),
            Err(_) if *moved.borrow() == last => return None,
            Err(_) => {}
        }
    }
}

async fn next_piece(
    response: &mut reqwest::Response,
    limit: Duration,
) -> Result<Option<Bytes>, HttpError> {
    let piece = timeout(limit, response.chunk()).await;
    piece.map_err(|_| stalled())?.map_err(failed)
}

impl Transport {
    async fn send(&self, request: HttpRequest) -> Result<reqwest::Response, HttpError> {
        let (parts, body) = request.into_parts();
        let length = body.content_length() as u64;
        let is_slow = self.profile == Profile::Command || self.is_slow.load(Ordering::Relaxed);
        let limit = self.read_timeout + drain_time(length, is_slow);
        let (started, (note, moved)) = (Instant::now(), watch::channel(Instant::now()));
        let request = self.client.request(parts.method, parts.uri.to_string());
        let request = request.headers(parts.headers).body(watched(body, note));
        let response = while_moving(request.send(), moved, limit).await;
        let was_fast = started.elapsed() < limit / 100;
        if length > PIECE_BYTES as u64 && (response.is_none() || was_fast) {
            self.is_slow.store(response.is_none(), Ordering::Relaxed);
        }
        match response.ok_or_else(stalled)? {
            // The store has never been reached, so the address is probably wrong. Fail now instead of retrying for
            // minutes.
            Err(error)
                if error.is_connect()
                    && self.profile == Profile::Command
                    && !self.was_reached.load(Ordering::Relaxed) =>
            {
                Err(HttpError::new(HttpErrorKind::Unknown, error.without_url()))
            }
            response => {
                self.was_reached.store(true, Ordering::Relaxed);
                response.map_err(failed)
            }
        }
    }

    async fn refusal(&self, mut response: reqwest::Response) -> Refusal {
        let mut body = Vec::new();
        while body.len() < ERROR_MAX_BYTES
            && let Ok(Some(piece)) = next_piece(&mut response, self.read_timeout).await
        {
            body.extend_from_slice(&piece);
        }
        Refusal::new(response.status(), &String::from_utf8_lossy(&body))
    }

    /// Reads the start of a response body, up to the name of its root XML or HTML element.
    async fn start_of(&self, response: &mut reqwest::Response) -> Result<Bytes, HttpError> {
        let mut start = Vec::new();
        while start.len() < ERROR_MAX_BYTES
            && root_element(&String::from_utf8_lossy(&start)).is_none()
            && let Some(piece) = next_piece(response, self.read_timeout).await?
        {
            start.extend_from_slice(&piece);
        }
        Ok(start.into())
    }

    /// Fails if the response is a web page from a proxy, which `object_store` would mistake for an empty listing, a
    /// missing object or a successful delete. Returns the part of the body that was read for the check.
    async fn require_no_page(
        &self,
        operation: &str,
        response: &mut reqwest::Response,
    ) -> Result<Option<Bytes>, HttpError> {
        let is_not_found = response.status() == StatusCode::NOT_FOUND;
        let is_list = operation == "list" && response.status().is_success();
        if !(is_list || operation == "delete" || (operation == "get" && is_not_found)) {
            return Ok(None);
        }
        let start = self.start_of(response).await?;
        let text = String::from_utf8_lossy(&start).to_ascii_lowercase();
        let root = root_element(&text).unwrap_or_default();
        let is_page = if is_list {
            !(root.contains("list") || root.contains("enumeration"))
        } else if operation == "get" {
            // A real 404 from an object store always has an XML `Error` body.
            root != "error"
        } else {
            matches!(root, "html" | "!doctype")
        };
        if is_page {
            return Err(HttpError::new(
                HttpErrorKind::Unknown,
                Page { is_not_found },
            ));
        }
        Ok(Some(start).filter(|start| !start.is_empty()))
    }

    async fn exchange(
        &self,
        request: HttpRequest,
        failure: &mut Option<Failure>,
    ) -> Result<HttpResponse, HttpError> {
        let has = |prefix: &str| {
            let mut names = request.headers().keys();
            names.any(|name| name.as_str().starts_with(prefix))
        };
        let lacks_checksum = request.method() == Method::PUT && !has("x-amz-checksum-");
        let (sent_bytes, is_imds) = (
            request.body().content_length() as u64,
            has(IMDS_TOKEN_HEADER),
        );
        let operation = operation(&request);
        let mut response = self.send(request).await?;
        let status = response.status();
        // `object_store` handles these statuses itself, so pass the response through.
        // The exception is a conflict on a read, which is how Azure refuses an archived object.
        let is_expected = matches!(status.as_u16(), ..400 | 404 | 412)
            || (status == StatusCode::CONFLICT && operation != "get")
            || is_imds;
        if !is_expected {
            let pause = trust::web::retry_after(response.headers());
            let mut refusal = self.refusal(response).await;
            refusal.lacks_checksum = lacks_checksum;
            let kind = match *failure.insert(refusal.failure()) {
                Failure::Denied | Failure::Unreadable => HttpErrorKind::Unknown,
                _ if refusal.is_full() => HttpErrorKind::Unknown,
                _ => HttpErrorKind::Request,
            };
            // `object_store` retries on a schedule of its own, so the pause that a throttling store asks for is spent
            // here. Other failures do not wait, because MinIO asks for a minute even if one object is corrupt.
            if let Some(pause) = pause.filter(|_| *failure == Some(Failure::Throttled)) {
                tokio::time::sleep(pause).await;
            }
            return Err(HttpError::new(kind, refusal));
        }
        let start = self.require_no_page(operation, &mut response).await?;
        *failure = (status == StatusCode::NOT_FOUND).then_some(Failure::Absent);
        let observer = self.observer;
        if let Some(observer) = observer {
            (observer.sent)(sent_bytes);
        }
        let (headers, limit) = (std::mem::take(response.headers_mut()), self.read_timeout);
        let rest = stream::try_unfold(response, move |mut response| async move {
            let piece = next_piece(&mut response, limit).await?;
            Ok(piece.map(|piece| (piece, response)))
        });
        let pieces = stream::iter(start.map(Ok)).chain(rest);
        let pieces = pieces.map_ok(move |piece: Bytes| {
            if let Some(observer) = observer {
                (observer.received)(piece.len() as u64);
            }
            http_body::Frame::data(piece)
        });
        let mut response = HttpResponse::new(HttpResponseBody::new(StreamBody::new(pieces)));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let single = request.extensions().get::<SingleAttempt>();
        let is_single = single.is_some();
        if single.is_some_and(|was_sent| was_sent.0.swap(true, Ordering::Relaxed)) {
            let error = io::Error::other("the response ended early");
            return Err(HttpError::new(HttpErrorKind::Unknown, error));
        }
        let ended = self
            .observer
            .map(|observer| (observer.started)(operation(&request), request.uri().path()));
        let mut failure = Some(Failure::Down);
        let response = self.exchange(request, &mut failure).await;
        if let Some(ended) = ended {
            ended(failure);
        }
        match response {
            Err(error) if is_single => Err(HttpError::new(HttpErrorKind::Unknown, error)),
            response => response,
        }
    }
}
