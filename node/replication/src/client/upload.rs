//! Asking the owner of an upload session, and passing a client's body on to it.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use proto::blob as wire;
use proto::blob::upload_request::Part;
use storage::blob::CHUNK_BYTES;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::connection::Connection;
use super::{outcome, unexpected};
use crate::error::PeerError;
use crate::peers::{ByteStream, Flow, UploadAction, UploadAnswer, UploadRequest};
use crate::{COMMIT_TIMEOUT, convert};

/// How long the owner may think after a body has ended, when the deadline of the caller comes sooner: the body may
/// have taken all of it. The owner may have the last copy of a known blob read and commit that, find that it does not do,
/// and then make copies and commit those.
fn answer_patience(copies_timeout: Duration) -> Duration {
    2 * (copies_timeout + COMMIT_TIMEOUT)
}

/// Sends the request and its body, returns the answer. The deadline runs only while the owner thinks: a body takes as
/// long as its client does.
pub(super) async fn ask(
    connection: &Connection,
    request: UploadRequest,
    copies_timeout: Duration,
) -> Result<UploadAnswer, PeerError> {
    let deadline = request.deadline;
    let is_finish = matches!(request.action, UploadAction::Finish(..));
    let (header, body) = convert::upload_to_wire(request);
    let patience = match body {
        Some(_) => answer_patience(copies_timeout),
        None => Duration::ZERO,
    };
    let (sent, all_sent) = oneshot::channel();
    let first = stream::iter([message(Part::Header(header))]);
    let messages: BoxStream<'static, wire::UploadRequest> =
        first.chain(body_messages(body, sent)).boxed();
    let mut client = connection.bulk(Flow::Eager, striping::Direction::Request);
    let mut answer = client.upload(messages).boxed();
    let reply = tokio::select! {
        reply = &mut answer => reply,
        _ = all_sent => {
            let mut latest = deadline.max(runtime::now() + patience);
            loop {
                match timeout_at(latest.into(), &mut answer).await {
                    Ok(reply) => break reply,
                    // The owner waits for as long as its copies make progress.
                    Err(_) if is_finish && connection.is_reachable() => latest += patience,
                    Err(_) => return Err(PeerError::Timeout(connection.node)),
                }
            }
        }
    };
    let reply = outcome(connection, reply)?.into_inner();
    convert::answer(reply).ok_or_else(|| unexpected(connection.node))
}

/// The body in messages of at most 256 KiB, then its end. A body that breaks off ends the stream without an end, which
/// the owner takes for an interrupted body. `sent` is dropped when everything was handed to the transport.
fn body_messages(
    body: Option<ByteStream>,
    sent: oneshot::Sender<()>,
) -> BoxStream<'static, wire::UploadRequest> {
    let Some(body) = body else {
        drop(sent);
        return stream::empty().boxed();
    };
    stream::unfold(Some((body, Bytes::new(), sent)), |body| async move {
        let (mut body, mut rest, sent) = body?;
        while rest.is_empty() {
            rest = match body.next().await {
                Some(Ok(bytes)) => bytes,
                Some(Err(_)) => return None,
                None => return Some((message(Part::End(wire::UploadEnd {})), None)),
            };
        }
        let piece = rest.split_to(rest.len().min(CHUNK_BYTES));
        Some((message(Part::Data(piece)), Some((body, rest, sent))))
    })
    .boxed()
}

fn message(part: Part) -> wire::UploadRequest {
    wire::UploadRequest { part: Some(part) }
}
