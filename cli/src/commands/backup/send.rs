//! Sends blobs from a backup store to a node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use proto::admin::backup_client::BackupClient;
use proto::admin::restore_blob_request::Part as BlobPart;
use proto::admin::restore_state_request::Part as StatePart;
use proto::admin::{
    BlobEntry, PlacementRule, RestoreBlobRequest, RestoreStateRequest, SmallBlobs, StateEnd,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::layout::{self, Entry};
use super::place::{ByteStream, Place};
use crate::batches;
use crate::client::CommandError;
use crate::progress::Progress;

/// The maximum number of data bytes in one gRPC message.
const MESSAGE_BYTES: usize = 256 << 10;
/// The maximum number of attempts to send a blob while the node is unavailable, for example because it is busy or an
/// election is in progress.
const TRIES: u32 = 10;
const PAUSE: Duration = Duration::from_millis(500);
/// The number of concurrent reads from the store for one batch.
const READS_AT_ONCE: usize = 4;

pub(super) struct Sender {
    pub(super) client: BackupClient<Channel>,
    pub(super) place: Place,
}

impl Sender {
    /// Sends one of the [`batches`], and returns the outcome and the size of each blob.
    pub(super) async fn batch(
        &self,
        entries: Vec<Entry>,
        progress: &Progress,
    ) -> Result<Vec<(Sent, u64)>, CommandError> {
        let stored = if entries.len() > 1 {
            self.send_small(&entries).await
        } else {
            Vec::new()
        };
        let mut outcomes = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let sent = if stored.get(position) == Some(&true) {
                progress.add_bytes(entry.size_bytes);
                Sent::Stored
            } else {
                self.blob(entry, progress).await?
            };
            progress.add_blob();
            outcomes.push((sent, entry.size_bytes));
        }
        Ok(outcomes)
    }

    /// Sends blobs in one message, and returns for each whether it was stored. The list may be shorter than `entries`;
    /// blobs beyond its end count as not stored.
    async fn send_small(&self, entries: &[Entry]) -> Vec<bool> {
        let read = |entry: Entry| async move {
            let path = layout::blob_path(&entry.digest);
            let data = self
                .place
                .read_small(&path, entry.size_bytes)
                .await
                .ok()??;
            batches::verified(&entry.digest, data, String::new())
        };
        let mut reads = futures::stream::iter(entries.to_vec())
            .map(read)
            .buffered(READS_AT_ONCE);
        let mut blobs = Vec::new();
        while let Some(Some(blob)) = reads.next().await {
            blobs.push(blob);
        }
        let part = Some(BlobPart::SmallBlobs(SmallBlobs { blobs }));
        let request = futures::stream::iter([RestoreBlobRequest { part }]);
        let reply = self.client.clone().restore_blob(request).await;
        reply.map_or_default(|reply| reply.into_inner().small_blobs_stored)
    }

    pub(super) async fn blob(
        &self,
        entry: &Entry,
        progress: &Progress,
    ) -> Result<Sent, CommandError> {
        for attempt in 1_u32.. {
            match self.send(entry).await? {
                Ok(true) => {
                    progress.add_bytes(entry.size_bytes);
                    return Ok(Sent::Stored);
                }
                Ok(false) => return Ok(Sent::NotWanted),
                Err(Refusal::Damaged(problem)) => return Ok(Sent::Damaged(problem)),
                Err(Refusal::Skipped(problem)) => return Ok(Sent::Skipped(problem)),
                Err(Refusal::Node(status)) => {
                    let may_pass = matches!(status.code(), Code::Unavailable | Code::Unknown);
                    if !may_pass || attempt == TRIES {
                        return Err(status.into());
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        Ok(Sent::NotWanted)
    }

    async fn send(&self, entry: &Entry) -> Result<Result<bool, Refusal>, CommandError> {
        let digest = entry.digest;
        let unreadable = |error| -> Result<Result<bool, Refusal>, CommandError> {
            let reason = self.place.blame_object(error)?;
            Ok(Err(Refusal::Skipped(format!("blob {digest}: {reason}"))))
        };
        let found = match self.place.read(&layout::blob_path(&digest)).await {
            Ok(found) => found,
            Err(error) => return unreadable(error),
        };
        let Some((size_bytes, bytes)) = found else {
            let problem = format!("blob {digest} is missing");
            return Ok(Err(Refusal::Damaged(problem)));
        };
        if size_bytes != entry.size_bytes {
            let problem = format!("blob {digest} has the wrong size: {size_bytes} bytes");
            return Ok(Err(Refusal::Damaged(problem)));
        }
        let (pieces, failure) = pieces(bytes);
        let start = BlobPart::Start(BlobEntry {
            digest: digest.to_key().into(),
            size_bytes,
        });
        let parts = futures::stream::iter([start]).chain(pieces.map(BlobPart::Data));
        let requests = parts.map(|part| RestoreBlobRequest { part: Some(part) });
        let reply = self.client.clone().restore_blob(requests).await;
        if let Err(error) = failure.check() {
            return unreadable(error);
        }
        Ok(match reply {
            Ok(reply) => Ok(reply.into_inner().stored),
            Err(status) if status.code() == Code::DataLoss => Err(Refusal::Damaged(format!(
                "blob {digest} does not match its digest"
            ))),
            // A placement rule forbids storing this blob on this node. Report the blob and continue with the others.
            Err(status) if status.code() == Code::FailedPrecondition => Err(Refusal::Skipped(
                format!("blob {digest}: {}", status.message()),
            )),
            Err(status) => Err(Refusal::Node(status)),
        })
    }
}

/// Returns the stream of requests that uploads a backup's metadata to a node, and a handle that reports any error from
/// reading the store.
pub(super) async fn state(
    place: &Place,
    id: &str,
    mut rules: Vec<PlacementRule>,
) -> Result<
    (
        impl Stream<Item = RestoreStateRequest> + Send + use<>,
        Failure,
    ),
    CommandError,
> {
    let path = layout::state_path(id);
    let Some((size_bytes, bytes)) = place.read(&path).await? else {
        return Err(CommandError::Refused(format!("{path} is missing")));
    };
    let (pieces, failure) = pieces(bytes);
    let parts = futures::stream::iter([StatePart::BackupId(id.to_owned())])
        .chain(pieces.map(StatePart::Data))
        .chain(futures::stream::iter([StatePart::End(StateEnd {
            size_bytes,
        })]));
    Ok((
        parts.map(move |part| RestoreStateRequest {
            part: Some(part),
            rules: std::mem::take(&mut rules),
        }),
        failure,
    ))
}

pub(super) enum Sent {
    Stored,
    NotWanted,
    /// The store has no intact copy of the blob.
    Damaged(String),
    /// Reading the blob from the store failed, or a placement rule forbids storing it on this node. The store might still
    /// have an intact copy.
    Skipped(String),
}

enum Refusal {
    Damaged(String),
    Skipped(String),
    Node(Status),
}

/// Holds the read error that ended a request stream early. The error is kept here because a gRPC request stream cannot
/// carry errors.
#[derive(Clone, Default)]
pub(super) struct Failure(Arc<Mutex<Option<CommandError>>>);

impl Failure {
    fn note(&self, error: CommandError) {
        *self.0.lock() = Some(error);
    }

    pub(super) fn check(self) -> Result<(), CommandError> {
        let noted = self.0.lock().take();
        noted.map_or(Ok(()), Err)
    }
}

/// Splits a byte stream into chunks that fit in a gRPC message. A read error ends the stream, and is recorded in the
/// returned [`Failure`].
fn pieces(bytes: ByteStream) -> (impl Stream<Item = Bytes> + Send, Failure) {
    let failure = Failure::default();
    let noted = failure.clone();
    let read = bytes.scan((), move |(), piece| {
        let piece = piece.map_err(|error| noted.note(error)).ok();
        futures::future::ready(piece)
    });
    let split = read.flat_map(|mut bytes| {
        let mut pieces = Vec::new();
        while !bytes.is_empty() {
            pieces.push(bytes.split_to(bytes.len().min(MESSAGE_BYTES)));
        }
        futures::stream::iter(pieces)
    });
    (split, failure)
}
