//! The gRPC adapter for garbage collection, and for restoring deleted tags and manifests.

mod immediate;

use std::sync::Arc;
use std::time::Duration;

use admin::catalog::Catalog;
use admin::gc::replies::{candidate, round_reply, status_reply};
use consensus::RaftNode;
use metadata::entry::OPERATOR;
use oci::{Digest, RepositoryName};
use proto::admin as wire;
use proto::admin::gc_client::GcClient;
use proto::admin::gc_server::Gc;
use registry::Registry;
use registry::gc::GcError;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};
use trust::Dialer;

use super::audit::Auditor;
use super::caller::open;
use super::explain::explain_reply;
use super::reply::{Reply, reply};
use super::{Members, status, was_forwarded};

/// The timeout for one round of garbage collection. It is long because a round may scan every manifest.
const ROUND_TIME: Duration = Duration::from_secs(3600);
/// The request header that tells the leader not to write an audit event for a GC round. The node that forwards the
/// request writes the event instead, with the name of the user who made the request.
const AUDITED: &str = "argosy-audited";
/// The default and maximum number of items in one page of a list.
const PAGE: usize = 1_000;

/// This node's gRPC service for garbage collection.
pub struct GcFront {
    registry: Arc<Registry>,
    members: Members,
    catalog: Catalog,
}

impl GcFront {
    /// Creates the service for this node's registry.
    pub fn new(
        registry: Arc<Registry>,
        catalog: Catalog,
        raft: Arc<RaftNode>,
        dialer: Dialer,
    ) -> GcFront {
        GcFront {
            registry,
            members: Members::new(raft, dialer),
            catalog,
        }
    }
}

/// Forwards a request for a garbage collection round to the leader, so that an operator can send it to any node.
pub async fn run_on_leader(
    members: &Members,
    is_audited: bool,
) -> Result<Response<wire::GcRunReply>, Status> {
    let (channel, mut request) = members
        .forward(None, wire::GcRunRequest::default(), ROUND_TIME)
        .await?;
    if is_audited {
        request
            .metadata_mut()
            .insert(AUDITED, MetadataValue::from_static("1"));
    }
    GcClient::new(channel).run(request).await
}

fn failed(error: GcError) -> Status {
    status::of_gc(&error)
}

fn digest(text: &str) -> Result<Digest, Status> {
    Digest::parse(text).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn repository(text: &str) -> Result<RepositoryName, Status> {
    RepositoryName::parse(text).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn page(limit: u32) -> usize {
    match limit as usize {
        0 => PAGE,
        limit => limit.min(PAGE),
    }
}

fn after(position: &[u8]) -> Option<&[u8]> {
    Some(position).filter(|position| !position.is_empty())
}

pub(super) fn texts<T: ToString>(items: &[T]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

#[tonic::async_trait]
impl Gc for GcFront {
    async fn status(
        &self,
        _request: Request<wire::GcStatusRequest>,
    ) -> Result<Response<wire::GcStatusReply>, Status> {
        let status = self.registry.gc_status().await.map_err(failed)?;
        Ok(Response::new(status_reply(status)))
    }

    async fn run(
        &self,
        request: Request<wire::GcRunRequest>,
    ) -> Result<Response<wire::GcRunReply>, Status> {
        let was_passed_on = was_forwarded(&request);
        match self.registry.gc_run().await {
            Ok(round) => {
                if !request.metadata().contains_key(AUDITED) {
                    Auditor::of(&request).record("gc.run", "", "").await;
                }
                Ok(Response::new(wire::GcRunReply {
                    round: Some(round_reply(round)),
                    node_id: self.members.raft.status().node.0,
                }))
            }
            Err(GcError::NotLeader) if !was_passed_on => run_on_leader(&self.members, false).await,
            Err(error) => Err(failed(error)),
        }
    }

    async fn run_now(
        &self,
        request: Request<wire::GcRunRequest>,
    ) -> Result<Response<wire::GcRunNowReply>, Status> {
        // Write the audit event first, because an interrupted round may already have purged manifests.
        let abandons = request.get_ref().abandon_pushes;
        let detail = if abandons {
            "now, abandoning pushes"
        } else {
            "now"
        };
        Auditor::of(&request).record("gc.run", "", detail).await;
        let done = self.collect_now(abandons).await;
        done.map(Response::new).map_err(failed)
    }

    async fn list_uses(
        &self,
        request: Request<wire::ListUsesRequest>,
    ) -> Result<Response<wire::ListUsesReply>, Status> {
        self.own_uses(request.into_inner()).await.map(Response::new)
    }

    async fn free_space(
        &self,
        request: Request<wire::FreeSpaceRequest>,
    ) -> Result<Response<wire::FreeSpaceReply>, Status> {
        let freed = self.free_own_space(request.into_inner()).await;
        freed.map(Response::new).map_err(failed)
    }

    async fn dry_run(
        &self,
        request: Request<wire::GcDryRunRequest>,
    ) -> Result<Response<wire::GcDryRunReply>, Status> {
        let wanted = request.into_inner();
        let position = after(&wanted.after);
        let listed = self.registry.gc_candidates(position, page(wanted.limit));
        let listed = listed.await.map_err(failed)?;
        Ok(Response::new(wire::GcDryRunReply {
            candidates: listed.items.into_iter().map(candidate).collect(),
            next: listed.next.unwrap_or_default().into(),
            now_ms: listed.now.0,
        }))
    }

    async fn pause(
        &self,
        request: Request<wire::GcPauseRequest>,
    ) -> Result<Response<wire::GcPauseReply>, Status> {
        let reason = request.into_inner().reason;
        let paused = self.registry.gc_pause(&reason, OPERATOR).await;
        paused.map_err(failed)?;
        Ok(Response::new(wire::GcPauseReply {}))
    }

    async fn resume(
        &self,
        _request: Request<wire::GcResumeRequest>,
    ) -> Result<Response<wire::GcResumeReply>, Status> {
        let resumed = self.registry.gc_resume(OPERATOR).await;
        resumed.map_err(failed)?;
        Ok(Response::new(wire::GcResumeReply {}))
    }

    async fn explain(
        &self,
        request: Request<wire::GcExplainRequest>,
    ) -> Result<Response<wire::GcExplainReply>, Status> {
        let digest = digest(&request.into_inner().digest)?;
        let explanation = self.registry.gc_explain(&digest).await.map_err(failed)?;
        let local = self.registry.local_copy(&digest).await.map_err(failed)?;
        Ok(Response::new(explain_reply(explanation, local)))
    }

    async fn tag_history(
        &self,
        request: Request<wire::TagHistoryRequest>,
    ) -> Reply<wire::TagHistoryReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        let events = catalog
            .tag_events(&who, &wanted.repository, &wanted.tag, page(wanted.limit))
            .await;
        reply(events.map(|events| wire::TagHistoryReply { events }))
    }

    async fn restore_tag(
        &self,
        request: Request<wire::RestoreTagRequest>,
    ) -> Reply<wire::RestoreTagReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        reply(
            catalog
                .restore_tag(&who, &wanted.repository, &wanted.tag, wanted.revision)
                .await,
        )
    }

    async fn deleted_manifests(
        &self,
        request: Request<wire::DeletedManifestsRequest>,
    ) -> Reply<wire::DeletedManifestsReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        let name = Some(wanted.repository.as_str()).filter(|name| !name.is_empty());
        reply(
            catalog
                .deleted_from(&who, name, after(&wanted.after), page(wanted.limit))
                .await,
        )
    }

    async fn restore_manifest(
        &self,
        request: Request<wire::RestoreManifestRequest>,
    ) -> Reply<wire::RestoreManifestReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        let tags = catalog
            .restore(&who, &wanted.repository, &wanted.digest)
            .await;
        reply(tags.map(|tags| wire::RestoreManifestReply { tags }))
    }
}
