//! The streaming gRPC calls that send an archive's content to a node during an import.

use std::sync::Arc;

use archive::{Archive, ArchiveError, Reader};
use futures::{Stream, StreamExt as _};
use oci::Digest;
use proto::admin::import_request::Part;
use proto::admin::snapshot_client::SnapshotClient;
use proto::admin::stage_blob_request::Part as BlobPart;
use proto::admin::{
    ImportOptions, ImportReport, ImportRequest, ManifestBodies, NeededBlob, SmallBlobs,
    StageBlobRequest,
};
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Channel;

use crate::batches;
use crate::client::CommandError;
use crate::progress::Progress;

const BATCH_BYTES: usize = 1 << 20;

/// Runs `produce` on a blocking thread and returns its items as a stream. A gRPC request stream cannot carry errors, so
/// an error is sent to the returned receiver before the stream ends.
fn produced<T: Send + 'static>(
    archive: &Arc<Archive>,
    produce: impl FnOnce(&Archive, &mut Reader<'_>, &dyn Fn(T) -> bool) -> Result<(), ArchiveError>
    + Send
    + 'static,
) -> (
    impl Stream<Item = T> + Send + 'static,
    oneshot::Receiver<ArchiveError>,
) {
    let ((sender, mut items), (failed, failure), archive) =
        (mpsc::channel(2), oneshot::channel(), archive.clone());
    tokio::task::spawn_blocking(move || {
        if let Err(error) = produce(&archive, &mut archive.reader(), &|item| {
            sender.blocking_send(item).is_ok()
        }) {
            let _ = failed.send(error);
        }
    });
    (
        futures::stream::poll_fn(move |context| items.poll_recv(context)),
        failure,
    )
}

/// Sends the archive's inventory and manifests to a node, and returns the node's report of the changes. The node
/// commits them only if `options.commit` is set.
pub(super) async fn ask(
    mut client: SnapshotClient<Channel>,
    archive: &Arc<Archive>,
    options: ImportOptions,
) -> Result<ImportReport, CommandError> {
    let (parts, mut failure) = produced(archive, |archive, reader, send| {
        send(Part::Options(options));
        reader.inventory(|piece| send(Part::Inventory(piece.into())))?;
        let (mut bodies, mut bytes) = (Vec::new(), 0);
        for (_, manifest) in archive.inventory.manifests() {
            let body = reader.manifest(&manifest.digest)?;
            bytes += body.len();
            bodies.push(body.into());
            if bytes >= BATCH_BYTES {
                bytes = 0;
                if !send(Part::Manifests(ManifestBodies {
                    bodies: std::mem::take(&mut bodies),
                })) {
                    return Ok(());
                }
            }
        }
        send(Part::Manifests(ManifestBodies { bodies }));
        Ok(())
    });
    let replies = client
        .import(parts.map(|part| ImportRequest { part: Some(part) }))
        .await;
    let mut replies = replies
        .map_err(|status| {
            failure
                .try_recv()
                .map_or(CommandError::from(status), |error| {
                    archive.blame(error).into()
                })
        })?
        .into_inner();
    let mut lists = ImportReport::default();
    while let Some(reply) = replies.message().await? {
        if reply.status != 0 {
            return Ok(ImportReport {
                tags: lists.tags,
                needed: lists.needed,
                missing: lists.missing,
                pruned: lists.pruned,
                ..reply
            });
        }
        lists.tags.extend(reply.tags);
        lists.needed.extend(reply.needed);
        lists.missing.extend(reply.missing);
        lists.pruned.extend(reply.pruned);
    }
    Err(CommandError::Unavailable(
        "the node's response to the import ended early".to_owned(),
    ))
}

/// Sends blobs in one message, and returns for each whether it was stored. The list may be shorter than `blobs`; blobs
/// beyond its end count as not stored. The caller uploads the rest separately, which gives it each blob's error.
pub(super) async fn stage_small(
    mut client: SnapshotClient<Channel>,
    archive: &Arc<Archive>,
    blobs: Vec<(Digest, NeededBlob)>,
) -> Result<Vec<bool>, CommandError> {
    let archive = archive.clone();
    let read_all = move || {
        let mut reader = archive.reader();
        let read = |(digest, blob): (Digest, NeededBlob)| {
            let mut data = Vec::new();
            let take = |piece: Vec<u8>| {
                data.extend(piece);
                data.len() as u64 <= blob.size_bytes
            };
            reader.blob(&digest, take).ok()?;
            batches::verified(&digest, data, blob.repository)
        };
        Vec::from_iter(blobs.into_iter().map_while(read))
    };
    let blobs = super::blocking(read_all).await?;
    let part = Some(BlobPart::SmallBlobs(SmallBlobs { blobs }));
    let request = futures::stream::iter([StageBlobRequest { part }]);
    let reply = client.stage_blob(request).await;
    Ok(reply.map_or_default(|reply| reply.into_inner().small_blobs_stored))
}

/// Uploads one blob, rebuilding it from `base` if the archive holds it as a patch. The inner error means that the
/// archive's copy is corrupt or unreadable, or that applying the patch failed.
pub(super) async fn stage(
    mut client: SnapshotClient<Channel>,
    archive: &Arc<Archive>,
    (digest, blob): (Digest, NeededBlob),
    base: Option<delta::Base>,
    progress: Progress,
) -> Result<Result<(), ArchiveError>, CommandError> {
    let patch = archive.inventory.patch(&digest).copied();
    let (parts, mut failure) = produced(archive, move |_, reader, send| {
        send(BlobPart::Start(blob));
        if let Some((patch, base)) = patch.zip(base) {
            let rebuilt =
                super::layers::rebuild(&base, reader.stream(&patch.file)?, patch.layer, |piece| {
                    progress.add_bytes(piece.len() as u64);
                    send(BlobPart::Data(piece.to_vec().into()))
                });
            return rebuilt.map_err(|error| {
                ArchiveError::Unusable(format!(
                    "failed to rebuild {digest}: {error}; export again with --no-layer-deltas"
                ))
            });
        }
        reader.blob(&digest, |piece| {
            progress.add_bytes(piece.len() as u64);
            send(BlobPart::Data(piece.into()))
        })
    });
    let Err(status) = client
        .stage_blob(parts.map(|part| StageBlobRequest { part: Some(part) }))
        .await
    else {
        return Ok(Ok(()));
    };
    if let Ok(error) = failure.try_recv() {
        return Ok(Err(error));
    }
    let (error, archive) = (CommandError::from(status), archive.clone());
    if error.may_pass() || patch.is_some() {
        return Err(error);
    }
    match super::blocking(move || archive.reader().verify(&digest, |_| {})).await? {
        Ok(()) => Err(error),
        damaged => Ok(damaged),
    }
}
