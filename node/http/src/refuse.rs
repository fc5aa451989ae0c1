//! Responds with 503 to connections that arrive when the node has reached its connection limit. The load balancer or
//! client then learns at once that it should retry or use another node, instead of waiting unnoticed in the kernel's
//! accept queue.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Request, StatusCode};
use oci::ErrorCode;
use responses::HttpError;
use runtime::RequestScope;
use tls::Tls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::peer::Peer;
use super::routes::Routes;

/// The maximum number of connections that are being refused at the same time. Further connections wait to be accepted.
const AT_ONCE: usize = 32;
/// How long a refused connection stays open, so that the client can read the response. If the connection were closed
/// while the client is still sending, it would be reset and the response would be lost.
const PATIENCE: Duration = Duration::from_millis(500);
const DISCARD_BYTES: usize = 4096;
/// How long to wait for the client's request line before responding.
const REQUEST_WAIT: Duration = Duration::from_millis(250);
/// The maximum size of the response body of a health or readiness probe. The body is a single line.
const PROBE_BODY_MAX_BYTES: usize = 16 << 10;

/// Refuses the connections that exceed the connection limit, up to `AT_ONCE` at a time.
pub(super) struct Refusals {
    places: Arc<Semaphore>,
    routes: Routes,
    tls: Option<Arc<Tls>>,
}

impl Refusals {
    pub(super) fn new(routes: Routes, tls: Option<Arc<Tls>>) -> Arc<Refusals> {
        Arc::new(Refusals {
            places: Arc::new(Semaphore::new(AT_ONCE)),
            routes,
            tls,
        })
    }

    /// Starts a background task that sends the refusal and closes the connection. This function waits only if too many
    /// connections are already being refused.
    pub(super) async fn refuse(
        self: &Arc<Self>,
        stream: TcpStream,
        client: IpAddr,
        is_proxy: bool,
    ) {
        let Ok(place) = self.places.clone().acquire_owned().await else {
            return;
        };
        let refusals = self.clone();
        #[expect(
            clippy::disallowed_methods,
            reason = "the task writes no cluster state"
        )]
        tokio::spawn(RequestScope::fresh().run(async move {
            let answer = refusals.answer(stream, client, is_proxy);
            if let Ok(Err(error)) = tokio::time::timeout(PATIENCE, answer).await {
                tracing::debug!(%error, "a refused connection ended early");
            }
            drop(place);
        }));
    }

    async fn answer(
        &self,
        mut stream: TcpStream,
        mut client: IpAddr,
        is_proxy: bool,
    ) -> std::io::Result<()> {
        if is_proxy {
            client = super::proxy_protocol::client(&mut stream)
                .await?
                .unwrap_or(client);
        }
        match &self.tls {
            Some(tls) if starts_tls(&stream).await? => {
                match Box::pin(tls.accept_http1(stream)).await? {
                    Some(accepted) => Box::pin(self.answer_on(accepted.stream, client)).await,
                    None => Ok(()),
                }
            }
            _ => self.answer_on(stream, client).await,
        }
    }

    async fn answer_on(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        client: IpAddr,
    ) -> std::io::Result<()> {
        let mut discarded = [0; DISCARD_BYTES];
        let first = tokio::time::timeout(REQUEST_WAIT, stream.read(&mut discarded)).await;
        let head = String::from_utf8_lossy(&discarded[..first.unwrap_or(Ok(0))?]);
        let mut words = head.lines().next().unwrap_or_default().split(' ');
        let (method, target) = (
            words.next().unwrap_or_default(),
            words.next().unwrap_or_default(),
        );
        let path = target.split('?').next().unwrap_or_default();
        // Health and readiness probes get their real response instead of a refusal. A busy node that failed its probes
        // would be restarted or removed from the load balancer, even though all other nodes are just as busy.
        let probed = match (method, path) {
            ("GET" | "HEAD", "/healthz" | "/readyz") => {
                self.probe(target, method == "HEAD", client).await
            }
            _ => None,
        };
        let response = probed.unwrap_or_else(|| {
            if let Some(front) = &self.routes.front {
                front.note_refused_connection(client, method, path);
            }
            refusal(&responses::request_id())
        });
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
        while stream.read(&mut discarded).await? > 0 {}
        Ok(())
    }

    async fn probe(&self, target: &str, is_head: bool, client: IpAddr) -> Option<String> {
        let request = Request::get(target).extension(Peer::plain(client));
        let response = self.routes.call(request.body(Body::empty()).ok()?).await;
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), PROBE_BODY_MAX_BYTES)
            .await
            .ok()?;
        let body = String::from_utf8_lossy(&body);
        Some(format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{}",
            body.len(),
            if is_head { "" } else { &body }
        ))
    }
}

/// Builds the 503 response that is sent for every request except health and readiness probes.
fn refusal(request_id: &str) -> String {
    let error = HttpError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::Unavailable,
        "this node has too many connections, try again",
    );
    let body = error.body(request_id);
    let length = body.len();
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\
         Retry-After: 1\r\nX-Request-Id: {request_id}\r\nConnection: close\r\n\r\n{body}"
    )
}

/// Returns true if the connection's first byte is the start of a TLS handshake record. The byte is not consumed.
pub(super) async fn starts_tls(stream: &TcpStream) -> std::io::Result<bool> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    Ok(first == [0x16])
}

#[cfg(test)]
mod tests {
    use super::refusal;

    #[test]
    fn a_refusal_is_whole_and_names_the_request() {
        let refusal = refusal("request-7");
        let (head, body) = refusal.split_once("\r\n\r\n").expect("a head and a body");
        let has = |line: String| head.split("\r\n").any(|one| one == line);
        assert!(has(format!("Content-Length: {}", body.len())), "{head}");
        assert!(has("X-Request-Id: request-7".to_owned()), "{head}");
        let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(body["errors"][0]["code"], "UNAVAILABLE");
        assert_eq!(body["errors"][0]["detail"]["request_id"], "request-7");
    }
}
