//! Backup and restore, as `clusterctl` asks for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::{Admin, Principal};
use consensus::{IncomingState, RaftNode, RestoreError, StatePart, export_backup};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::ids::TicketId;
use metadata::query;
use oci::Digest;
use proto::admin as wire;
use proto::admin::backup_server::Backup;
use proto::admin::read_state_reply::Part;
use proto::admin::restore_blob_request::Part as BlobPart;
use proto::admin::restore_state_request::Part as RestorePart;
use registry::gc::GcError;
use registry::{BodyError, HOLD_TTL_MS, Registry, is_hold_open};
use storage::state::StateCheckpoint;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::audit::Auditor;
use super::caller::open;
use super::fill;
use super::reply::{Reply, reply};
use super::small_blobs::{self, Received};
use super::status;

/// How long the cut may wait for a quorum.
const CUT_TIME: Duration = Duration::from_secs(10);
/// How long a restored node may take to lead its cluster.
const LEAD_TIME: Duration = Duration::from_secs(60);
/// The maximum number of digests in one request.
const DIGESTS_MAX: usize = 1000;
/// Longest name of a backup, in bytes.
const BACKUP_ID_MAX: usize = 128;
/// Blobs that are restored to this node at once.
const RESTORED_AT_ONCE: usize = 64;

/// The service of this node.
pub struct BackupFront {
    admin: Admin,
    registry: Arc<Registry>,
    raft: Arc<RaftNode>,
    restored: Semaphore,
    checking: Arc<Mutex<()>>,
    region: String,
    authority: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

impl BackupFront {
    /// A service over the registry of this node.
    pub fn new(admin: Admin, registry: Arc<Registry>, raft: Arc<RaftNode>) -> BackupFront {
        BackupFront {
            admin,
            registry,
            raft,
            restored: Semaphore::new(RESTORED_AT_ONCE),
            checking: Arc::default(),
            region: String::new(),
            authority: Box::new(|| None),
        }
    }

    /// With this node's region, and a way to get the fingerprint of the CA that clients trust.
    #[must_use]
    pub fn with_node(
        self,
        region: String,
        authority: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> BackupFront {
        BackupFront {
            region,
            authority: Box::new(authority),
            ..self
        }
    }

    fn sealed_secrets(&self) -> Result<wire::SealedSecrets, Status> {
        Ok(wire::SealedSecrets {
            authority: (self.authority)().unwrap_or_default(),
            ..self.admin.sealed_secrets().map_err(status::of_admin)?
        })
    }

    fn turn(&self) -> Result<SemaphorePermit<'_>, Status> {
        let busy = |_| Status::unavailable("too many blobs are being restored");
        self.restored.try_acquire().map_err(busy)
    }
}

fn failed(error: GcError) -> Status {
    status::of_gc(&error)
}

fn not_restored(error: RestoreError) -> Status {
    status::of_restore(&error)
}

fn malformed(what: &'static str) -> Status {
    Status::invalid_argument(format!("malformed message: {what}"))
}

fn digest(bytes: &[u8]) -> Result<Digest, Status> {
    Digest::from_key(bytes).ok_or_else(|| malformed("digest"))
}

fn digests(keys: &[impl AsRef<[u8]>]) -> Result<Vec<Digest>, Status> {
    if keys.len() > DIGESTS_MAX {
        return Err(malformed("too many digests"));
    }
    keys.iter().map(|key| digest(key.as_ref())).collect()
}

fn backup_id(text: String) -> Result<String, Status> {
    let is_valid = !text.is_empty()
        && text.len() <= BACKUP_ID_MAX
        && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid
        .then_some(text)
        .ok_or_else(|| malformed("backup_id"))
}

#[tonic::async_trait]
impl Backup for BackupFront {
    type ReadStateStream = BoxStream<'static, Result<wire::ReadStateReply, Status>>;

    async fn set_schedule(
        &self,
        request: Request<wire::SetScheduleRequest>,
    ) -> Reply<wire::BackupScheduleStatus> {
        reply(
            self.admin
                .set_backup_schedule(&Principal::Operator, request.get_ref())
                .await,
        )
    }

    async fn get_schedule(
        &self,
        request: Request<wire::GetScheduleRequest>,
    ) -> Reply<wire::BackupScheduleStatus> {
        let (admin, who, _) = open(&self.admin, request)?;
        reply(admin.backup_schedule(&who).await)
    }

    async fn adopt_secrets(
        &self,
        request: Request<wire::AdoptSecretsRequest>,
    ) -> Result<Response<wire::AdoptSecretsReply>, Status> {
        let old = Some(&*request.get_ref().old_secret)
            .filter(|text| !text.is_empty())
            .map(trust::ClusterSecret::parse);
        let old = old.transpose().map_err(Status::invalid_argument)?;
        let admin = &self.admin;
        let unreadable = admin
            .adopt_secrets(&Principal::Operator, old.as_ref())
            .await
            .map_err(status::of_admin)?;
        Ok(Response::new(wire::AdoptSecretsReply {
            unreadable,
            lost_authority: admin.has_lost_authority().map_err(status::of_admin)?,
        }))
    }

    async fn open_hold(
        &self,
        _request: Request<wire::OpenHoldRequest>,
    ) -> Result<Response<wire::OpenHoldReply>, Status> {
        let hold = self.registry.open_hold().await.map_err(failed)?;
        Ok(Response::new(wire::OpenHoldReply {
            hold: hold.as_u64(),
            ttl_ms: HOLD_TTL_MS,
        }))
    }

    async fn renew_hold(
        &self,
        request: Request<wire::RenewHoldRequest>,
    ) -> Result<Response<wire::RenewHoldReply>, Status> {
        let hold = TicketId::from_u64(request.into_inner().hold);
        let open = self.registry.renew_hold(hold).await.map_err(failed)?;
        Ok(Response::new(wire::RenewHoldReply { open }))
    }

    async fn close_hold(
        &self,
        request: Request<wire::CloseHoldRequest>,
    ) -> Result<Response<wire::CloseHoldReply>, Status> {
        let hold = TicketId::from_u64(request.into_inner().hold);
        self.registry.close_hold(hold).await.map_err(failed)?;
        Ok(Response::new(wire::CloseHoldReply {}))
    }

    async fn read_state(
        &self,
        request: Request<wire::ReadStateRequest>,
    ) -> Result<Response<Self::ReadStateStream>, Status> {
        Auditor::of(&request).record("backup.start", "", "").await;
        let hold = TicketId::from_u64(request.into_inner().hold);
        let cut = self.raft.checkpoint(runtime::now() + CUT_TIME).await;
        let cut = cut.map_err(|error| status::of_log(&error, error.to_string()))?;
        let mut header = header(&*cut, hold)?;
        header.secrets = Some(self.sealed_secrets()?);
        let mut size_bytes = 0;
        let parts = ReceiverStream::new(export_backup(cut)).map(move |part| match part {
            Ok(StatePart::Data(bytes)) => {
                size_bytes += bytes.len() as u64;
                // Known when the last bytes are: the end of the stream could be that of a broken one.
                Ok((Part::Data(bytes), size_bytes))
            }
            Ok(StatePart::Blobs(blobs)) => Ok((Part::Blobs(blob_list(blobs)), size_bytes)),
            Err(error) => Err(Status::internal(error.to_string())),
        });
        Ok(Response::new(with_end(header, parts.boxed())))
    }

    async fn locate_blobs(
        &self,
        request: Request<wire::LocateBlobsRequest>,
    ) -> Result<Response<wire::LocateBlobsReply>, Status> {
        let wanted = digests(&request.get_ref().digests)?;
        let located = self.registry.locate_blobs(&wanted).await;
        let (located, nodes) = located.map_err(failed)?;
        let mut bodies = BTreeMap::new();
        if request.get_ref().with_data {
            bodies = self.registry.read_small_blobs(wanted.clone()).await;
        }
        let blobs = located.into_iter().zip(&wanted);
        let blobs = blobs.map(|(blob, digest)| wire::LocatedBlob {
            data: bodies.remove(digest).filter(|_| !blob.holders.is_empty()),
            known: blob.is_known,
            holders: blob.holders.iter().map(|node| node.0).collect(),
        });
        Ok(Response::new(wire::LocateBlobsReply {
            blobs: blobs.collect(),
            nodes: nodes.into_iter().map(fill::address).collect(),
        }))
    }

    async fn prepare_restore(
        &self,
        request: Request<wire::PrepareRestoreRequest>,
    ) -> Result<Response<wire::PrepareRestoreReply>, Status> {
        let key_ids = self.sealed_secrets()?.key_ids;
        let id = Some(request.into_inner().backup_id).filter(|id| !id.is_empty());
        let cluster = match id.map(backup_id).transpose()? {
            Some(id) => self.raft.prepare_restore(&id).map_err(not_restored)?,
            None => None,
        };
        Ok(Response::new(wire::PrepareRestoreReply {
            cluster_id: cluster.unwrap_or_default(),
            key_ids,
            region: Some(self.region.clone()),
            room_bytes: self.registry.room_bytes().await.ok(),
        }))
    }

    async fn defer_blobs(
        &self,
        request: Request<wire::DeferBlobsRequest>,
    ) -> Reply<wire::FillStatus> {
        let id = backup_id(request.into_inner().backup_id)?;
        fill::status(self.registry.defer_blobs(id).await)
    }

    async fn plan_fill(&self, request: Request<wire::PlanFillRequest>) -> Reply<wire::FillPage> {
        fill::plan(&self.registry, request.get_ref()).await
    }

    async fn note_absent(
        &self,
        request: Request<wire::NoteAbsentRequest>,
    ) -> Reply<wire::FillStatus> {
        let absent = digests(&request.get_ref().digests)?;
        fill::status(self.registry.note_absent(&absent).await)
    }

    async fn restore_state(
        &self,
        request: Request<Streaming<wire::RestoreStateRequest>>,
    ) -> Result<Response<wire::RestoreStateReply>, Status> {
        let (auditor, admin) = (Auditor::of(&request), self.admin.clone());
        let mut parts = request.into_inner();
        let (id, rules) = receive_start(&mut parts).await?;
        let rules = rules.into_iter().map(crate::placement::rule);
        let rules = rules.collect::<Result<_, _>>()?;
        if self
            .raft
            .prepare_restore(&id)
            .map_err(not_restored)?
            .is_some()
        {
            return Err(Status::already_exists(
                "this backup's snapshot is already installed",
            ));
        }
        let mut incoming = self.raft.receive_state().map_err(not_restored)?;
        incoming.set_rules(rules);
        receive_state(&mut incoming, &mut parts).await?;
        let backup = id.clone();
        // A task of its own, because the caller may go away in the middle of it.
        let installing = runtime::detached(async move {
            let installed = incoming
                .install(&id, LEAD_TIME)
                .await
                .map_err(not_restored)?;
            let is_paused = admin.pause_retention(&Principal::Operator).await;
            Ok::<_, Status>((installed, is_paused.map_err(status::of_admin)?))
        });
        let installed = installing.await;
        let installed = installed.map_err(|error| Status::internal(error.to_string()))?;
        let ((cluster_id, log_index), is_retention_paused) = installed?;
        tracing::info!(cluster = cluster_id, %log_index, "restored from a backup");
        auditor.record("backup.restore", backup, "").await;
        Ok(Response::new(wire::RestoreStateReply {
            cluster_id,
            log_index: log_index.0,
            is_retention_paused,
        }))
    }

    async fn check_state(
        &self,
        request: Request<Streaming<wire::RestoreStateRequest>>,
    ) -> Result<Response<wire::CheckStateReply>, Status> {
        let (mut parts, turn) = (
            request.into_inner(),
            self.checking.clone().lock_owned().await,
        );
        let (id, _) = receive_start(&mut parts).await?;
        let mut incoming = self.raft.receive_state_to_check().map_err(not_restored)?;
        receive_state(&mut incoming, &mut parts).await?;
        // It keeps its turn when the caller goes away.
        let checked = runtime::detached(async move { (incoming.check(&id).await, turn).0 }).await;
        let checked = checked.map_err(|error| Status::internal(error.to_string()))?;
        let problems = checked.map_err(not_restored)?;
        Ok(Response::new(wire::CheckStateReply { problems }))
    }

    async fn restore_blob(
        &self,
        request: Request<Streaming<wire::RestoreBlobRequest>>,
    ) -> Result<Response<wire::RestoreBlobReply>, Status> {
        let _turn = self.turn()?;
        let mut parts = request.into_inner();
        let first = parts.message().await?.and_then(|request| request.part);
        if let Some(BlobPart::SmallBlobs(blobs)) = first {
            let registry = self.registry.clone();
            let stored = small_blobs::store(blobs, move |one| restore(registry.clone(), one));
            return Ok(Response::new(wire::RestoreBlobReply {
                stored: false,
                small_blobs_stored: stored.await?,
            }));
        }
        let Some(BlobPart::Start(start)) = first else {
            return Err(malformed(
                "the first message must be the blob's digest and size",
            ));
        };
        let body = parts.map(|part| match part?.part {
            Some(BlobPart::Data(bytes)) => Ok(bytes),
            _ => Err(BodyError::from("expected a message with blob data")),
        });
        let digest = digest(&start.digest)?;
        let stored = self
            .registry
            .restore_blob(digest, start.size_bytes, body.boxed());
        let stored = stored
            .await
            .map_err(|error| match error.is_digest_mismatch() {
                true => Status::data_loss(error.to_string()),
                false => failed(error),
            })?;
        Ok(Response::new(wire::RestoreBlobReply {
            stored,
            small_blobs_stored: Vec::new(),
        }))
    }
}

async fn restore(registry: Arc<Registry>, blob: Received) -> bool {
    let stored = registry.restore_blob(blob.digest, blob.size_bytes, blob.body);
    matches!(stored.await, Ok(true))
}

/// Refuses a cut for which no hold is open: its blobs may be deleted at any moment.
fn header(cut: &dyn StateCheckpoint, hold: TicketId) -> Result<wire::StateHeader, Status> {
    let mut header = Err(Status::unavailable("the cluster has no ID yet"));
    let read = cut.read(&mut |view| {
        if let Some(cluster) = query::cluster(view)? {
            header = match is_hold_open(view, hold)? {
                true => Ok(wire::StateHeader {
                    cluster_id: cluster.cluster_id,
                    log_index: cut.applied().index.0,
                    lineage: metadata::lineage::of(view)?,
                    secrets: None,
                }),
                false => Err(Status::failed_precondition(
                    "the hold on garbage collection expired or was released",
                )),
            };
        }
        Ok(())
    });
    read.map_err(|error| status::of_view(&error))?;
    header
}

/// The header, the parts, and how many bytes there were; nothing behind an error.
fn with_end(
    header: wire::StateHeader,
    parts: BoxStream<'static, Result<(Part, u64), Status>>,
) -> BoxStream<'static, Result<wire::ReadStateReply, Status>> {
    let reply = |part| Ok(wire::ReadStateReply { part: Some(part) });
    let rest = futures::stream::try_unfold((parts, Some(0)), |(mut parts, total)| async move {
        let Some(total) = total else {
            return Ok(None);
        };
        Ok(match parts.try_next().await? {
            Some((part, total)) => Some((part, (parts, Some(total)))),
            None => Some((
                Part::End(wire::StateEnd { size_bytes: total }),
                (parts, None),
            )),
        })
    });
    let first = futures::stream::iter([reply(Part::Header(header))]);
    first
        .chain(rest.map(move |part: Result<Part, Status>| part.and_then(reply)))
        .boxed()
}

fn blob_list(blobs: Vec<(Digest, u64)>) -> wire::BlobList {
    let entry = |(digest, size_bytes): (Digest, u64)| wire::BlobEntry {
        digest: digest.to_key().into(),
        size_bytes,
    };
    wire::BlobList {
        blobs: blobs.into_iter().map(entry).collect(),
    }
}

async fn receive_start(
    parts: &mut Streaming<wire::RestoreStateRequest>,
) -> Result<(String, Vec<wire::PlacementRule>), Status> {
    let first = parts.message().await?.unwrap_or_default();
    match first.part {
        Some(RestorePart::BackupId(id)) => Ok((backup_id(id)?, first.rules)),
        _ => Err(malformed("the first message must be the backup ID")),
    }
}

async fn receive_state(
    incoming: &mut IncomingState,
    parts: &mut Streaming<wire::RestoreStateRequest>,
) -> Result<(), Status> {
    let mut received_bytes = 0;
    loop {
        match parts.message().await?.and_then(|request| request.part) {
            Some(RestorePart::Data(bytes)) => {
                received_bytes += bytes.len() as u64;
                incoming.write(&bytes).await.map_err(not_restored)?;
            }
            Some(RestorePart::End(end)) if end.size_bytes == received_bytes => return Ok(()),
            _ => return Err(Status::data_loss("snapshot is incomplete")),
        }
    }
}
