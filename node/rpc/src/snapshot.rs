//! The gRPC adapter for air-gap snapshots.

use std::sync::Arc;
use std::time::Duration;

use admin::AdminError;
use admin::airgap::{
    self as service, ExportOptions, ExportPart, ImportOptions, ImportStatus, OnConflict, Snapshots,
};
use airgap::{Inventory, Selection};
use bytes::Bytes;
use consensus::RaftNode;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::resource::Invalid;
use oci::{Digest, RepositoryName};
use proto::admin as wire;
use proto::admin::export_reply::Part as Exported;
use proto::admin::import_request::Part as Imported;
use proto::admin::snapshot_server::{Snapshot, SnapshotServer};
use proto::admin::stage_blob_request::Part as Staged;
use registry::BodyError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::caller::open;
use super::reply::{OPERATOR, Reply, changed};
use super::small_blobs::{self, Received};
use super::status::of_admin;

const CUT_TIMEOUT: Duration = Duration::from_secs(10);
/// An import is aborted if its client sends nothing for this long, so that it does not block other imports and exports.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum size of a request message. A message of this size can hold the list of missing digests from an import
/// receipt, or the largest allowed manifest together with a batch of other manifests.
const MESSAGE_MAX_BYTES: usize = 32 << 20;
/// The maximum number of list items in one response message.
const PAGE: usize = 2000;

pub(super) struct SnapshotService {
    snapshots: Snapshots,
    raft: Arc<RaftNode>,
}

impl SnapshotService {
    pub(super) fn new(snapshots: Snapshots, raft: Arc<RaftNode>) -> Arc<SnapshotService> {
        Arc::new(SnapshotService { snapshots, raft })
    }

    pub(super) fn streams(self: Arc<Self>) -> SnapshotServer<SnapshotService> {
        SnapshotServer::from_arc(self).max_decoding_message_size(MESSAGE_MAX_BYTES)
    }
}

fn invalid(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

#[tonic::async_trait]
impl Snapshot for SnapshotService {
    type ExportStream = BoxStream<'static, Result<wire::ExportReply, Status>>;
    type ImportStream = BoxStream<'static, Result<wire::ImportReport, Status>>;

    async fn export(&self, request: Request<wire::ExportRequest>) -> Reply<Self::ExportStream> {
        let wanted = request.into_inner();
        let missing = wanted.missing.iter().map(|text| Digest::parse(text));
        let options = ExportOptions {
            missing: missing.collect::<Result<_, _>>().map_err(invalid)?,
            selection: Selection {
                repositories: wanted.repositories,
                tags: wanted.tags,
                imageset: wanted.imageset.to_lowercase(),
            },
            base: Some(wanted.base).filter(|base| !base.is_empty()),
            ignore_residency: wanted.ignore_residency,
            is_encrypted: wanted.is_encrypted,
            dry_run: wanted.dry_run,
            platforms: oci::Platforms::parse(&wanted.platforms).map_err(invalid)?,
            max_format: wanted.max_format,
        };
        let checkpoint = self.raft.checkpoint(runtime::now() + CUT_TIMEOUT).await;
        let checkpoint = checkpoint.map_err(|error| of_admin(error.into()))?;
        let parts = self
            .snapshots
            .export(OPERATOR, checkpoint, options)
            .await
            .map_err(of_admin)?;
        let replies =
            ReceiverStream::new(parts)
                .map_err(of_admin)
                .map_ok(|part| wire::ExportReply {
                    part: Some(match part {
                        ExportPart::Notes(notes) => Exported::Notes(notes),
                        ExportPart::Inventory(bytes) => Exported::Inventory(bytes),
                        ExportPart::Manifests(bodies) => {
                            Exported::Manifests(wire::ManifestBodies { bodies })
                        }
                    }),
                });
        Ok(Response::new(replies.boxed()))
    }

    async fn finish_export(
        &self,
        request: Request<wire::FinishExportRequest>,
    ) -> Reply<wire::AccessChange> {
        changed(
            self.snapshots
                .finish_patched_export(
                    OPERATOR,
                    &request.get_ref().id,
                    request.get_ref().saved_bytes,
                )
                .await,
        )
    }

    async fn import(
        &self,
        request: Request<Streaming<wire::ImportRequest>>,
    ) -> Reply<Self::ImportStream> {
        let mut parts = request.into_inner();
        let Some(Imported::Options(wanted)) = next_part(&mut parts).await.map_err(of_admin)? else {
            return Err(invalid("the first message must contain the options"));
        };
        let input = receive(parts, wanted.inventory_bytes);
        let options = ImportOptions {
            on_conflict: match wanted.on_conflict() {
                wire::OnConflict::Fail => OnConflict::Fail,
                wire::OnConflict::Skip => OnConflict::Skip,
                wire::OnConflict::Overwrite => OnConflict::Overwrite,
            },
            commit: wanted.commit,
            signature: wanted.signature,
            maps: wanted.maps,
            prune: wanted.prune,
            allow_older: wanted.allow_older,
            tag_unix_ms: wanted.tag_unix_ms,
            upstreams: wanted.upstreams.into_iter().collect(),
            incomplete: wanted.incomplete_repositories,
        };
        let report = self
            .snapshots
            .import(OPERATOR, options, input)
            .await
            .map_err(of_admin)?;
        Ok(Response::new(replies(report).map(Ok).boxed()))
    }

    async fn stage_blob(
        &self,
        request: Request<Streaming<wire::StageBlobRequest>>,
    ) -> Reply<wire::StageBlobReply> {
        let mut parts = request.into_inner();
        let blob = match parts.message().await?.and_then(|request| request.part) {
            Some(Staged::Start(blob)) => blob,
            Some(Staged::SmallBlobs(blobs)) => {
                let snapshots = self.snapshots.clone();
                let stored = small_blobs::store(blobs, move |one| stage(snapshots.clone(), one));
                let small_blobs_stored = stored.await?;
                return Ok(Response::new(wire::StageBlobReply { small_blobs_stored }));
            }
            _ => return Err(invalid("the first message must name the blob")),
        };
        let repository = RepositoryName::parse(&blob.repository).map_err(invalid)?;
        let digest = Digest::parse(&blob.digest).map_err(invalid)?;
        let body =
            tokio_stream::StreamExt::timeout(parts, IDLE_TIMEOUT).map(|part| match part??.part {
                Some(Staged::Data(bytes)) => Ok(bytes),
                _ => Err(BodyError::from("expected a message with blob data")),
            });
        let staged = self.snapshots.stage_blob(
            OPERATOR,
            &repository,
            &digest,
            blob.size_bytes,
            body.boxed(),
        );
        staged.await.map_err(of_admin)?;
        Ok(Response::new(wire::StageBlobReply::default()))
    }

    async fn list_snapshots(
        &self,
        request: Request<wire::ListSnapshotsRequest>,
    ) -> Reply<wire::ListSnapshotsReply> {
        let (snapshots, who, _) = open(&self.snapshots, request)?;
        let (exported, imported) = snapshots.list(&who).await.map_err(of_admin)?;
        Ok(Response::new(wire::ListSnapshotsReply {
            exported,
            imported,
        }))
    }

    async fn trust_key(
        &self,
        request: Request<wire::TrustKeyRequest>,
    ) -> Reply<wire::AccessChange> {
        let (snapshots, who, wanted) = open(&self.snapshots, request)?;
        changed(
            snapshots
                .trust(
                    &who,
                    &wanted.name,
                    wanted.key.unwrap_or_default(),
                    wanted.replace,
                )
                .await,
        )
    }

    async fn distrust_key(
        &self,
        request: Request<wire::DistrustKeyRequest>,
    ) -> Reply<wire::AccessChange> {
        let (snapshots, who, wanted) = open(&self.snapshots, request)?;
        changed(snapshots.distrust(&who, &wanted.name).await)
    }
}

async fn stage(snapshots: Snapshots, blob: Received) -> bool {
    let Ok(name) = RepositoryName::parse(&blob.repository) else {
        return false;
    };
    let staged = snapshots.stage_blob(OPERATOR, &name, &blob.digest, blob.size_bytes, blob.body);
    staged.await.is_ok()
}

async fn next_part(parts: &mut Streaming<wire::ImportRequest>) -> admin::Result<Option<Imported>> {
    match tokio::time::timeout(IDLE_TIMEOUT, parts.message()).await {
        Ok(Ok(request)) => Ok(request.and_then(|request| request.part)),
        _ => Err(AdminError::Unavailable(
            "the import's request was interrupted".to_owned(),
        )),
    }
}

/// Reads the inventory from an import request, and returns it with a stream of the manifests that follow.
async fn receive(
    mut parts: Streaming<wire::ImportRequest>,
    inventory_bytes: u64,
) -> admin::Result<(Vec<u8>, BoxStream<'static, admin::Result<Bytes>>)> {
    Inventory::check_size(inventory_bytes)?;
    let mut json = Vec::with_capacity(usize::try_from(inventory_bytes).unwrap_or(0));
    while (json.len() as u64) < inventory_bytes {
        let Some(Imported::Inventory(bytes)) = next_part(&mut parts).await? else {
            return Err(Invalid(
                "the request ended before the snapshot's whole inventory was received".to_owned(),
            )
            .into());
        };
        json.extend_from_slice(&bytes);
    }
    let batches = stream::try_unfold(parts, async |mut parts| {
        match next_part(&mut parts).await? {
            Some(Imported::Manifests(batch)) => {
                Ok::<_, AdminError>(Some((stream::iter(batch.bodies).map(Ok), parts)))
            }
            _ => Ok(None),
        }
    });
    Ok((json, batches.try_flatten().boxed()))
}

/// Splits an import report into response messages: first its lists in pages, then one message with the remaining
/// fields.
fn replies(report: service::ImportReport) -> impl futures::Stream<Item = wire::ImportReport> {
    let text = |digest: Option<Digest>| digest.map(|digest| digest.to_string()).unwrap_or_default();
    let tags = stream::iter(report.tags).map(move |change| wire::ImportedTag {
        repository: change.repository.to_string(),
        tag: change.tag.to_string(),
        current: text(change.current),
        wanted: text(change.wanted),
        conflict: change.is_conflict,
        applied: change.is_applied,
    });
    let needed = stream::iter(report.needed).map(|blob| wire::NeededBlob {
        digest: blob.digest.to_string(),
        size_bytes: blob.size_bytes,
        repository: blob.repository.to_string(),
        grpc_address: blob.grpc_address.unwrap_or_default(),
    });
    let missing = stream::iter(report.missing).map(|digest| digest.to_string());
    let pruned =
        stream::iter(report.pruned).map(|one| format!("{}@{}", one.repository, one.digest));
    let status = match report.status {
        ImportStatus::Ready => wire::ImportStatus::Ready,
        ImportStatus::Imported => wire::ImportStatus::Imported,
        ImportStatus::AlreadyImported => wire::ImportStatus::AlreadyImported,
        ImportStatus::BaseMissing => wire::ImportStatus::BaseMissing,
        ImportStatus::ContentMissing => wire::ImportStatus::ContentMissing,
        ImportStatus::Conflicts => wire::ImportStatus::Conflicts,
    };
    let empty = wire::ImportReport::default;
    let last = wire::ImportReport {
        status: status.into(),
        signer: report.signer.unwrap_or_default(),
        receipt_snapshot: report.receipt_snapshot.unwrap_or_default(),
        revision: report.revision.0,
        warnings: report.warnings,
        reads_format: report.reads_format,

        ..empty()
    };
    let tags = tags
        .chunks(PAGE)
        .map(move |tags| wire::ImportReport { tags, ..empty() });
    tags.chain(
        needed
            .chunks(PAGE)
            .map(move |needed| wire::ImportReport { needed, ..empty() }),
    )
    .chain(
        missing
            .chunks(PAGE)
            .map(move |missing| wire::ImportReport { missing, ..empty() }),
    )
    .chain(
        pruned
            .chunks(PAGE)
            .map(move |pruned| wire::ImportReport { pruned, ..empty() }),
    )
    .chain(stream::iter([last]))
}
