//! An answer for connections that find no place: a load balancer and a client learn at once that they should ask again
//! or ask another node, and need not wait in a queue that nobody sees.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use oci::ErrorCode;
use responses::HttpError;
use runtime::RequestScope;
use tls::Tls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// Refusals at the same time. Whoever comes beyond them waits to be accepted.
const AT_ONCE: usize = 32;
/// How long a client may take to read it. A connection that is closed while its client still sends is reset, and the
/// answer lost.
const PATIENCE: Duration = Duration::from_millis(500);
const DISCARD_BYTES: usize = 4096;
/// How long the request line is waited for.
const REQUEST_WAIT: Duration = Duration::from_millis(250);
/// A busy node is alive: failing its liveness probe would get it restarted.
const ALIVE: &str =
    "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 3\r\nConnection: close\r\n\r\n";

/// Refuses connections, some at a time.
pub(super) struct Refusals {
    places: Arc<Semaphore>,
}

impl Refusals {
    pub(super) fn new() -> Refusals {
        Refusals {
            places: Arc::new(Semaphore::new(AT_ONCE)),
        }
    }

    /// Answers and closes in the background; waits only while too many are being refused.
    pub(super) async fn refuse(&self, stream: TcpStream, is_proxy: bool, tls: Option<Arc<Tls>>) {
        let Ok(place) = self.places.clone().acquire_owned().await else {
            return;
        };
        tokio::spawn(RequestScope::fresh().run(async move {
            tracing::debug!("connection limit reached; refusing a connection");
            if let Ok(Err(error)) =
                tokio::time::timeout(PATIENCE, answer(stream, is_proxy, tls)).await
            {
                tracing::debug!(%error, "a refused connection ended early");
            }
            drop(place);
        }));
    }
}

/// The response to everything but `/healthz`.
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

async fn answer(
    mut stream: TcpStream,
    is_proxy: bool,
    tls: Option<Arc<Tls>>,
) -> std::io::Result<()> {
    if is_proxy {
        super::proxy_protocol::client(&mut stream).await?;
    }
    match tls {
        Some(tls) if starts_tls(&stream).await? => {
            match Box::pin(tls.accept_http1(stream)).await? {
                Some(accepted) => Box::pin(answer_on(accepted.stream)).await,
                None => Ok(()),
            }
        }
        _ => answer_on(stream).await,
    }
}

/// Whether the first byte is that of a TLS handshake record.
pub(super) async fn starts_tls(stream: &TcpStream) -> std::io::Result<bool> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    Ok(first == [0x16])
}

async fn answer_on(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<()> {
    let mut discarded = [0; DISCARD_BYTES];
    let first = tokio::time::timeout(REQUEST_WAIT, stream.read(&mut discarded)).await;
    let read_bytes = first.unwrap_or(Ok(0))?;
    let mut words = discarded[..read_bytes].split(|byte| b" ?".contains(byte));
    let response = match (words.next(), words.next()) {
        (Some(b"GET"), Some(b"/healthz")) => format!("{ALIVE}ok\n"),
        (Some(b"HEAD"), Some(b"/healthz")) => ALIVE.to_owned(),
        _ => refusal(&responses::request_id()),
    };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    while stream.read(&mut discarded).await? > 0 {}
    Ok(())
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
