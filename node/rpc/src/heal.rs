//! Administration of self-healing.

use std::sync::Arc;
use std::time::Duration;

use admin::describe_backlog;
use metadata::command::NodeState;
use metadata::ids::NodeId;
use oci::Digest;
use proto::admin as wire;
use proto::admin::heal_server::Heal;
use registry::Registry;
use registry::heal::{HealCounts, LostBlob};
use storage::blob::BlobHealth;
use tonic::{Request, Response, Status};

use super::audit::Auditor;

/// The self-healing service of this node.
pub struct HealFront {
    node: NodeId,
    registry: Arc<Registry>,
}

impl HealFront {
    /// A service over the registry of this node.
    pub fn new(node: NodeId, registry: Arc<Registry>) -> HealFront {
        HealFront { node, registry }
    }
}

/// As `clusterctl` and `/metrics` name it.
pub fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState { is_down: true, .. } => "down",
        NodeState {
            is_draining: true, ..
        } => "draining",
        _ => "up",
    }
}

/// As `clusterctl` and `/metrics` name it.
pub fn health_name(health: BlobHealth) -> &'static str {
    match health {
        BlobHealth::Healthy => "healthy",
        BlobHealth::Full => "full",
        BlobHealth::ReadOnly => "read-only",
        BlobHealth::Failed => "failed",
    }
}

/// The condition of a blob disk that hangs, as `clusterctl` and `/metrics` name it.
pub const STALLED: &str = "stalled";

/// Returns the name of the blob directory's condition.
pub fn disk_name(status: &registry::heal::RepairStatus) -> &'static str {
    if status.is_stalled {
        STALLED
    } else {
        health_name(status.health)
    }
}

fn counts(counts: HealCounts) -> wire::HealCounts {
    wire::HealCounts {
        repaired: counts.repaired,
        repaired_bytes: counts.repaired_bytes,
        failed: counts.failed,
        adopted: counts.adopted,
        trimmed: counts.trimmed,
        damaged: counts.damaged,
        quarantined: counts.quarantined,
        reported_lost: counts.reported_lost,
        checks: counts.checks,
    }
}

/// Saturates.
pub fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn names(digests: &[Digest]) -> Vec<String> {
    digests.iter().map(ToString::to_string).collect()
}

fn lost_blob(blob: LostBlob) -> wire::LostBlob {
    let images = blob.images.into_iter().map(|image| wire::ImageName {
        repository: image.repository.to_string(),
        tag: image.tag.map(|tag| tag.to_string()).unwrap_or_default(),
        manifest: image.manifest.to_string(),
    });
    wire::LostBlob {
        digest: blob.digest.to_string(),
        size_bytes: blob.size_bytes,
        state: blob.kind.name().to_owned(),
        images: images.collect(),
    }
}

#[tonic::async_trait]
impl Heal for HealFront {
    async fn repair_status(
        &self,
        _request: Request<wire::RepairStatusRequest>,
    ) -> Result<Response<wire::RepairStatusReply>, Status> {
        let status = self.registry.repair_status().await;
        let status = status.map_err(|error| Status::internal(error.to_string()))?;
        let health = disk_name(&status).to_owned();
        let node = |known: registry::heal::NodeHealth| wire::NodeHealth {
            node_id: known.node.0,
            state: state_name(known.state).to_owned(),
            silent_ms: known.silence.map(milliseconds),
        };
        Ok(Response::new(wire::RepairStatusReply {
            node_id: self.node.0,
            under_replicated_blobs: status.under_replicated_blobs,
            missing_copies: status.missing_copies,
            running: names(&status.running),
            backed_off: status.backed_off as u64,
            counts: Some(counts(status.counts)),
            nodes: status.nodes.into_iter().map(node).collect(),
            health,
            suspect_copies: status.suspect_copies as u64,
            checked_ago_ms: status.checked_ago.map(milliseconds),
            next_check_ms: milliseconds(status.next_check_in),
            lost_blobs: status.loss.lost_blobs,
            unavailable_blobs: status.loss.unavailable_blobs,
            lacks_quorum: !self.registry.has_quorum(),
            backlog: status.backlog.as_ref().map(describe_backlog),
        }))
    }

    async fn scrub_status(
        &self,
        _request: Request<wire::ScrubStatusRequest>,
    ) -> Result<Response<wire::ScrubStatusReply>, Status> {
        let status = self.registry.scrub_status().await;
        let status = status.map_err(|error| Status::internal(error.to_string()))?;
        let progress = status.progress.unwrap_or_default();
        Ok(Response::new(wire::ScrubStatusReply {
            node_id: self.node.0,
            pass: progress.pass,
            running: progress.pass > 0 && progress.ended_at_ms == 0,
            started_at_ms: progress.started_at_ms,
            ended_at_ms: progress.ended_at_ms,
            blobs: progress.blobs,
            bytes: progress.bytes,
            bad: progress.bad,
            unrecoverable: names(&status.unrecoverable),
            damaged_manifests: names(&status.damaged_manifests),
            quarantine_files: status.quarantine.files,
            quarantine_bytes: status.quarantine.bytes,
            backlog: status.backlog.as_ref().map(describe_backlog),
        }))
    }

    async fn list_lost(
        &self,
        request: Request<wire::ListLostRequest>,
    ) -> Result<Response<wire::ListLostReply>, Status> {
        let request = request.into_inner();
        let after = Some(request.after.as_str()).filter(|after| !after.is_empty());
        let after = after.map(Digest::parse).transpose();
        let after = after.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let page = self.registry.lost_blobs(after, request.with_images).await;
        let page = page.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(wire::ListLostReply {
            blobs: page.blobs.into_iter().map(lost_blob).collect(),
            next: page.next.map(|next| next.to_string()).unwrap_or_default(),
            omits_images: page.omits_images,
        }))
    }

    async fn count_outside(
        &self,
        request: Request<wire::CountOutsideRequest>,
    ) -> Result<Response<wire::CountOutsideReply>, Status> {
        let nodes: Vec<NodeId> = request.into_inner().nodes.into_iter().map(NodeId).collect();
        let blobs = self.registry.blobs_outside(&nodes);
        let blobs = blobs.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(wire::CountOutsideReply { blobs }))
    }

    async fn rebalance(
        &self,
        request: Request<wire::RebalanceRequest>,
    ) -> Result<Response<wire::RebalanceReply>, Status> {
        let failed = |error: registry::RegistryError| Status::internal(error.to_string());
        if let Some(is_running) = request.get_ref().running {
            self.registry
                .set_rebalancing(is_running)
                .await
                .map_err(failed)?;
            let action = if is_running {
                "rebalance.start"
            } else {
                "rebalance.stop"
            };
            Auditor::of(&request).record(action, self.node, "").await;
        }
        let status = self.registry.rebalance_status().await.map_err(failed)?;
        Ok(Response::new(wire::RebalanceReply {
            node_id: self.node.0,
            running: status.is_running,
            held_bytes: status.held_bytes,
            share_bytes: status.share_bytes,
            moved_blobs: status.counts.moved_blobs,
            moved_bytes: status.counts.moved_bytes,
            failed: status.counts.failed,
            surplus_copies: status.surplus_copies,
            backlog: status.backlog.as_ref().map(describe_backlog),
        }))
    }

    async fn start_scrub(
        &self,
        request: Request<wire::StartScrubRequest>,
    ) -> Result<Response<wire::StartScrubReply>, Status> {
        self.registry.start_scrub();
        Auditor::of(&request)
            .record("scrub.start", self.node, "")
            .await;
        Ok(Response::new(wire::StartScrubReply {}))
    }
}
