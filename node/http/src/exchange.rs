//! Tracks a request until its response has been sent, then records it in the access log and the list of recent
//! requests.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use access::Scope;
use admin::cluster::requests::Kind;
use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use config::AccessLog;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderValue, Method, Request, StatusCode};
use proto::admin::RecentRequest;
use registry::error::RegistryError;
use responses::carried::{self, Carried};
use responses::{Fault, HttpError};
use runtime::Age as _;
use runtime::{Awaited, Clients, RequestScope, Visit, Wait};

use super::gate::Gate;
use super::headers::{self, DOCKER_CONTENT_DIGEST};
use super::outcomes::{Failure, Target};
use super::peer::Peer;
use super::request::Head;
use super::{Front, measure, token, trace};

/// The `tracing` target of access log lines.
pub const ACCESS_LOG: &str = "access_log";

/// The status logged when a client disconnects before the response, following nginx.
const CLIENT_LEFT: u16 = 499;
/// A request counts as slow if it takes longer than this duration plus the time to transfer its bytes at
/// [`SLOW_BYTES_PER_MS`].
const SLOW: Duration = Duration::from_secs(1);
/// The transfer rate (80 Mbit/s) that determines how much extra time a large request may take before it counts as slow.
const SLOW_BYTES_PER_MS: u64 = 10_000;

const DETAIL_MAX_CHARS: usize = 300;

/// A request in progress. It is logged when this value is dropped, after the last byte is sent or the client
/// disconnects.
pub(super) struct Exchange {
    pub(super) head: Head,
    front: Arc<Front>,
    scope: Option<RequestScope>,
    started: Instant,
    received: Option<Arc<AtomicU64>>,
    sent_bytes: u64,
    outcome: Outcome,
    /// A guard that counts the client as being served until the request ends.
    visit: Option<Visit>,
    /// Measures how long the client takes to read the latest frame of the response.
    wait: Option<Wait>,
}

#[derive(Default)]
struct Outcome {
    /// The caller's account, if the credentials were valid but the request was refused before a session was attached to
    /// it.
    principal: Option<String>,
    /// The response status, or `None` if there is no response yet.
    status: Option<StatusCode>,
    length_bytes: u64,
    digest: Option<HeaderValue>,
    /// The reason why access was refused. It is meant for the log and may be hidden from the client.
    refusal: Option<String>,
    error: Option<String>,
}

struct Received {
    bytes: Arc<AtomicU64>,
    /// The node's record of client traffic, or `None` if this request does not count towards the node's load.
    clients: Option<Clients>,
    /// The wait for the next frame of the request's body.
    wait: Option<Wait>,
}

impl Carried for Received {
    fn polled(&mut self, is_pending: bool) {
        self.wait = is_pending.then(|| Awaited::Client.begin());
    }

    fn count(&mut self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(clients) = &self.clients {
            clients.count_bytes(bytes as u64);
        }
    }
}

impl Carried for Exchange {
    fn polled(&mut self, is_pending: bool) {
        let scope = self.scope.as_ref().filter(|_| !is_pending);
        self.wait = scope.map(|scope| {
            self.wait
                .take()
                .unwrap_or_else(|| scope.waits().clone().begin(Awaited::Client))
        });
    }

    fn count(&mut self, bytes: usize) {
        self.sent_bytes += bytes as u64;
        if self.visit.is_some() {
            self.front.clients.count_bytes(bytes as u64);
        }
    }

    /// Records an error that interrupted the response body. Only a `RegistryError` is recorded, because a failed
    /// download from an upstream registry is not the cluster's fault.
    fn fail(&mut self, error: &axum::Error) {
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        if let Some(cause) = causes.find_map(|cause| cause.downcast_ref::<RegistryError>()) {
            self.outcome.error = self.reason().map(|reason| format!("{reason}: {cause}"));
            self.note_fault(Fault::of(cause));
        }
    }
}

impl Exchange {
    pub(super) fn begin(
        front: Arc<Front>,
        request: Request<Body>,
        visit: Option<Visit>,
    ) -> (Exchange, Body) {
        let (parts, mut body) = request.into_parts();
        let received = (!body.is_end_stream()).then(Arc::<AtomicU64>::default);
        if let Some(received) = &received {
            let counter = Received {
                bytes: received.clone(),
                clients: visit.is_some().then(|| front.clients.clone()),
                wait: None,
            };
            body = carried::wrap(counter, body);
        }
        let exchange = Exchange {
            head: Head::new(parts, front.options.request_deadline),
            front,
            scope: RequestScope::current(),
            started: runtime::now(),
            received,
            sent_bytes: 0,
            outcome: Outcome::default(),
            visit,
            wait: None,
        };
        (exchange, body)
    }

    pub(super) fn note_error(&mut self, error: &HttpError) {
        trace::log_error(error);
        self.outcome.refusal = error.refusal().map(str::to_owned);
        self.outcome.principal = error.principal().map(str::to_owned);
        self.outcome.error = Some(error.internal().unwrap_or(error.message()).to_owned());
        self.note_fault(error.fault().copied());
    }

    fn note_fault(&self, fault: Option<Fault>) {
        // Two kinds of failure do not count against this node's health. The first is a failure without a quorum,
        // because a lost quorum is reported separately. The second is a failed request with consistency headers,
        // because the client may have asked for a revision that no node has.
        let is_excused = !self.front.registry.has_quorum() || self.head.asks_for_consistency();
        let Some(mut fault) = fault.filter(|_| !is_excused) else {
            return;
        };
        let blob = self.head.parts.uri.path().rsplit_once("/blobs/");
        fault.blob = fault.blob.or_else(|| oci::Digest::parse(blob?.1).ok());
        if let Some(outcomes) = self.front.outcomes.get() {
            outcomes.failed(Failure {
                target: self.target(),
                fault,
                detail: format!("{:.DETAIL_MAX_CHARS$}", self.reason().unwrap_or_default()),
                started: self.started,
            });
        }
    }

    fn target(&self) -> Target {
        let parts = &self.head.parts;
        (
            measure::operation(&parts.method, parts.uri.path()),
            self.repository(),
        )
    }

    /// Records that access was refused, for responses whose HTTP status does not show it, such as gRPC-Web responses.
    pub(super) fn note_refusal(&mut self, refusal: responses::Refusal) {
        (self.outcome.refusal, self.outcome.principal) = (Some(refusal.reason), refusal.principal);
    }

    /// Attaches this exchange to the response body, so that the request is logged when the body ends.
    pub(super) fn respond(mut self, mut response: Response) -> Response {
        if let Some((_, node)) = self.front.requests.get() {
            response
                .headers_mut()
                .insert(headers::ARGOSY_NODE, node.clone());
        }
        let announced = headers::text(response.headers(), CONTENT_LENGTH);
        let length = announced.and_then(|length| length.parse().ok());
        self.outcome.length_bytes = length
            .filter(|_| self.head.parts.method != Method::HEAD && !response.body().is_end_stream())
            .unwrap_or(0);
        self.outcome.status = Some(response.status());
        self.outcome.digest = response.headers().get(DOCKER_CONTENT_DIGEST).cloned();
        // Release the write permit now, so that it is not held for the length of a download.
        self.head.caller.permit = None;
        carried::carry(self, response)
    }

    fn received_bytes(&self) -> u64 {
        self.received
            .as_ref()
            .map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Classifies the request as refused, failed, not found or slow. Returns `None` for a routine request.
    fn kind(&self, duration: Duration) -> Option<Kind> {
        let (parts, outcome) = (&self.head.parts, &self.outcome);
        let (path, bytes) = (parts.uri.path(), self.received_bytes() + self.sent_bytes);
        let is_poll = path == "/api/v1/events";
        let kind = match outcome.status.map(|status| status.as_u16()) {
            _ if outcome.refusal.is_some() => Some(Kind::Refused),
            None => (!is_poll).then_some(Kind::Failed),
            Some(500..) => Some(Kind::Failed),
            // A 401 for a request without credentials is routine: most pulls begin with one.
            Some(401) if !parts.headers.contains_key(AUTHORIZATION) => None,
            // A 404 for a blob HEAD is routine: clients check whether each blob exists before they push it.
            Some(404) if parts.method == Method::HEAD && path.contains("/blobs/") => None,
            Some(404) => path.starts_with("/v2/").then_some(Kind::NotFound),
            Some(400..) => Some(Kind::Refused),
            _ => (self.sent_bytes < outcome.length_bytes).then_some(Kind::Failed),
        };
        let is_slow = duration > SLOW + Duration::from_millis(bytes / SLOW_BYTES_PER_MS);
        kind.or((is_slow && !is_poll).then_some(Kind::Slow))
    }

    fn principal(&self) -> &str {
        if let Some(principal) = &self.outcome.principal {
            return principal;
        }
        match (&self.head.session, &self.head.redirected_for) {
            (Some(session), _) => session.principal(),
            (None, Some(name)) => name,
            (None, None) if self.outcome.refusal.is_some() => "unknown",
            (None, None) => "anonymous",
        }
    }

    fn reason(&self) -> Option<String> {
        let (outcome, sent) = (&self.outcome, self.sent_bytes);
        match outcome.refusal.as_ref().or(outcome.error.as_ref()) {
            Some(reason) => Some(without_secrets(reason)),
            None if outcome.status.is_none() => {
                Some("the client disconnected before the response was sent".to_owned())
            }
            None => (sent < outcome.length_bytes).then(|| {
                format!(
                    "the response broke off after {sent} of {} bytes",
                    outcome.length_bytes
                )
            }),
        }
    }

    fn repository(&self) -> Option<oci::RepositoryName> {
        let uri = &self.head.parts.uri;
        if uri.path() == token::PATH {
            let fields = Vec::from_iter(form_urlencoded::parse(uri.query()?.as_bytes()));
            let scopes = fields.iter().filter(|(key, _)| key == "scope");
            let scopes = Scope::parse_all(scopes.map(|(_, scope)| scope.as_ref())).ok()?;
            return scopes.iter().find_map(Scope::repository);
        }
        let rest = uri.path().strip_prefix("/v2/")?;
        let ends = ["/manifests/", "/blobs/", "/tags/", "/referrers/"].map(|part| rest.rfind(part));
        oci::RepositoryName::parse(&rest[..ends.into_iter().max()??]).ok()
    }

    fn is_logged(&self, gate: &Gate, kind: Option<Kind>) -> bool {
        let (head, path) = (&self.head, self.head.parts.uri.path());
        // A 401 on `/v2/` is the normal start of every pull, so it does not count as a refusal.
        let is_refused = self.outcome.refusal.is_some()
            || self.outcome.status == Some(StatusCode::FORBIDDEN)
            || (self.outcome.status == Some(StatusCode::UNAUTHORIZED)
                && path.trim_end_matches('/') != "/v2");
        match gate.access_log {
            AccessLog::Off => false,
            AccessLog::All => true,
            AccessLog::Auto => {
                is_refused
                    || matches!(kind, Some(Kind::Slow | Kind::Failed))
                    || head.redirected_for.is_some()
                    || (head.session.is_some()
                        && (path == token::PATH || path.contains("/manifests/")))
            }
        }
    }

    /// Records the finished request if it was refused, failed, not found or slow, or if the access log is configured to
    /// include it. For any other request, this function returns early to avoid the cost of entering the request's
    /// tracing span.
    fn finish(&self, gate: &Gate) {
        if let Some((recent, _)) = self.front.requests.get()
            && self.head.parts.uri.path().starts_with("/v2/")
        {
            recent
                .traffic
                .count(self.principal(), self.received_bytes(), self.sent_bytes);
        }
        let duration = self.started.age();
        let kind = self.kind(duration);
        let is_logged = self.is_logged(gate, kind);
        if !is_logged && kind.is_none() {
            return;
        }
        let record = || self.record(gate, kind, is_logged, duration);
        match &self.scope {
            Some(scope) => scope.enter(record),
            None => record(),
        }
    }

    fn record(&self, gate: &Gate, kind: Option<Kind>, is_logged: bool, duration: Duration) {
        let parts = &self.head.parts;
        let status = self
            .outcome
            .status
            .map_or(CLIENT_LEFT, |status| status.as_u16());
        let client = Peer::client(parts, &gate.trusted_proxies);
        let slow = self.scope.as_ref().filter(|_| kind == Some(Kind::Slow));
        let reason = self
            .reason()
            .or_else(|| Some(slow?.waits().describe(duration)));
        let path = trace::loggable(parts.uri.path());
        if is_logged {
            tracing::info!(
                target: ACCESS_LOG,
                principal = self.principal(),
                %client,
                method = parts.method.as_str(),
                path,
                status,
                digest = self.outcome.digest.as_ref().and_then(|digest| digest.to_str().ok()),
                reason,
                duration_ms = rpc::milliseconds(duration),
                "access"
            );
        }
        if let (Some(kind), Some((recent, _))) = (kind, self.front.requests.get()) {
            let request = RecentRequest {
                request_id: self.scope.iter().map(RequestScope::id).collect(),
                unix_ms: gate.access.clock().unix_ms(),
                principal: self.principal().to_owned(),
                client: client.to_string(),
                method: parts.method.to_string(),
                path,
                repository: self
                    .repository()
                    .map(|name| name.to_string())
                    .unwrap_or_default(),
                // gRPC-Web sends HTTP 200 even when access is refused, so record such a call as 403.
                status: match (kind, status) {
                    (Kind::Refused, 200) => 403,
                    _ => status.into(),
                },
                duration_ms: rpc::milliseconds(duration),
                received_bytes: self.received_bytes(),
                sent_bytes: self.sent_bytes,
                reason: reason.unwrap_or_default(),
                ..RecentRequest::default()
            };
            recent.add(kind, request);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if let (Some(outcomes), Some(status)) = (self.front.outcomes.get(), self.outcome.status)
            && self.sent_bytes >= self.outcome.length_bytes
        {
            outcomes.succeeded(status, || self.target());
        }
        if let Some(gate) = &self.front.gate {
            self.finish(gate);
        }
    }
}

/// Redacts tokens, URL passwords and URL query strings (which may hold signatures) from an error message.
fn without_secrets(reason: &str) -> String {
    let words = reason.split(' ').map(|word| match word.split_once('?') {
        Some((url, _)) if url.contains('/') => input::without_password(url),
        _ => input::without_password(word),
    });
    access::personal::without_secrets(&Vec::from_iter(words).join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_keeps_no_login_signature_or_token() {
        let token = access::personal::generate();
        let reason = format!(
            "GET https://u:pw@s3/b/x?X-Amz-Signature=abc failed for \"{}\"; why?",
            token.token
        );
        assert_eq!(
            without_secrets(&reason),
            format!(
                "GET https://(hidden)@s3/b/x failed for \"argosy_{}_…\"; why?",
                token.id
            )
        );
    }
}
