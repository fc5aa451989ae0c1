//! The cluster map: what every reachable node says of itself. It needs no quorum.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use metadata::ids::NodeId;
use proto::admin::{
    EdgeCache, GcRound, HealthVerdict, ListRequestsRequest, LocalUsage, Member, RequestList,
    StatusReply,
};
use runtime::Age as _;
use serde::Serialize;
use tokio::sync::Mutex;
use utoipa::ToSchema;

use crate::health::{same_cluster, speaker, verdict};
use crate::{Principal, Result};

/// However many browsers watch, the nodes are asked at most this often.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Enough for a new connection over a satellite link.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls to the nodes of the cluster.
#[async_trait]
pub trait Nodes: Send + Sync + 'static {
    /// The status of this node, and of the others that respond in time.
    async fn statuses(&self) -> Result<(StatusReply, Vec<StatusReply>)>;

    /// [`Nodes::statuses`] with another timeout.
    async fn statuses_within(&self, _timeout: Duration) -> Result<(StatusReply, Vec<StatusReply>)> {
        self.statuses().await
    }

    /// Has the leader run a round of garbage collection.
    async fn collect_on_leader(&self) -> Result<GcRound>;

    /// What each member has on its disk besides counted copies; `None` for one that does not respond.
    async fn usages(&self) -> Vec<(NodeId, Option<LocalUsage>)> {
        Vec::new()
    }

    /// Each member's recent requests; `None` for one that does not respond.
    async fn requests(&self, _wanted: &ListRequestsRequest) -> Vec<(NodeId, Option<RequestList>)> {
        Vec::new()
    }
}

/// The cluster as one node finds it.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterMap {
    /// The node that made this map.
    pub node_id: u64,
    /// Whether that node is in contact with a quorum. Without one, the totals may be out of date.
    pub has_quorum: bool,
    /// Absent without a quorum.
    pub leader_id: Option<u64>,
    /// Copies that each blob should have.
    pub copies: u32,
    /// Distinct blobs.
    pub blobs: u64,
    /// Their size before replication.
    pub blob_bytes: u64,
    /// Copies that repair has yet to make.
    pub missing_copies: u64,
    /// Blobs without any copy.
    pub lost_blobs: u64,
    /// Blobs with copies only on nodes that are down.
    pub unavailable_blobs: u64,
    /// By region, zone and ID.
    pub nodes: Vec<MappedNode>,
    /// Its lists are for administrators only.
    pub health: HealthVerdict,
}

/// A member.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MappedNode {
    /// The node ID.
    pub id: u64,
    /// Empty if it has none.
    pub region: String,
    /// Empty if it has none.
    pub zone: String,
    /// False for a learner.
    pub is_voter: bool,
    /// What it does with blobs: `hold`, `cache` or `none`.
    pub blobs: String,
    /// `up`, `draining` or `down`, as the cluster has decided, and `unreachable` instead of `up`; empty until it has registered.
    pub state: String,
    /// Blobs that must be copied elsewhere before it can be removed, while it drains.
    pub drain_blobs: u64,
    /// Their size.
    pub drain_bytes: u64,
    /// Absent if it is unreachable.
    pub report: Option<NodeReport>,
}

/// What a reachable member says of itself.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NodeReport {
    /// As `/readyz` says.
    pub is_ready: bool,
    /// Why it is not ready; for administrators only.
    pub reason: String,
    /// For administrators only.
    pub http_address: String,
    /// Of its binary.
    pub version: String,
    /// Committed entries that it has not applied.
    pub lag_entries: u64,
    /// Of its blob file system.
    pub disk_total_bytes: u64,
    /// The same.
    pub disk_free_bytes: u64,
    /// Copies that it holds.
    pub copies: u64,
    /// Copies that it is making.
    pub repairs_running: u64,
    /// Absent if it has none.
    pub cache: Option<EdgeCache>,
}

/// One node's map service. Clones share everything.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) nodes: Arc<dyn Nodes>,
    latest: Arc<Mutex<Option<(Instant, ClusterMap)>>>,
}

impl Cluster {
    /// A service that asks `nodes`.
    pub fn new(nodes: Arc<dyn Nodes>) -> Cluster {
        Cluster {
            nodes,
            latest: Arc::default(),
        }
    }

    /// An administrator gets a fresh verdict, and anybody else the map's.
    #[crate::boxed]
    pub async fn health(&self, principal: &Principal) -> Result<HealthVerdict> {
        if principal.authorize().is_err() {
            return Ok(self.map(principal).await?.health);
        }
        let (own, others) = self.nodes.statuses_within(HEALTH_TIMEOUT).await?;
        Ok(verdict(&own, &others))
    }

    /// At most a second old.
    #[crate::boxed]
    pub async fn map(&self, principal: &Principal) -> Result<ClusterMap> {
        principal.require_map()?;
        let mut latest = self.latest.lock().await;
        let mut map = match &*latest {
            Some((made, map)) if made.age() < MAX_AGE => map.clone(),
            _ => {
                let (own, others) = self.nodes.statuses().await?;
                latest
                    .insert((runtime::now(), combine(&own, &others)))
                    .1
                    .clone()
            }
        };
        if principal.authorize().is_err() {
            (map.health.problems, map.health.warnings, map.health.jobs) = Default::default();
            // They name placement rules.
            if let Some(survival) = &mut map.health.survival {
                (survival.risks, survival.unexpected_risks) = Default::default();
            }
            for report in map.nodes.iter_mut().flat_map(|node| &mut node.report) {
                (report.reason, report.http_address) = Default::default();
            }
        }
        Ok(map)
    }
}

fn combine(own: &StatusReply, others: &[StatusReply]) -> ClusterMap {
    let all = || others.iter().chain([own]);
    let speaker = speaker(own, others);
    let committed = same_cluster(own, others)
        .map(|status| status.committed_index)
        .max()
        .unwrap_or(0);
    let node = |member: &Member| MappedNode {
        id: member.id,
        region: member.region.clone(),
        zone: member.zone.clone(),
        is_voter: member.voter,
        blobs: member.duty.clone(),
        state: if member.state == "up" && all().all(|status| status.node_id != member.id) {
            "unreachable".to_owned()
        } else {
            member.state.clone()
        },
        drain_blobs: member.needed_blobs,
        drain_bytes: member.needed_bytes,
        report: all()
            .find(|status| status.node_id == member.id)
            .map(|status| report(status, committed)),
    };
    let mut nodes: Vec<MappedNode> = speaker.members.iter().map(node).collect();
    nodes.sort_by(|a, b| (&a.region, &a.zone, a.id).cmp(&(&b.region, &b.zone, b.id)));
    let (totals, has_quorum) = (speaker.totals.unwrap_or_default(), own.has_quorum());
    ClusterMap {
        node_id: own.node_id,
        has_quorum,
        leader_id: own.leader_id.filter(|_| has_quorum),
        copies: speaker.copies,
        blobs: totals.blobs,
        blob_bytes: totals.blob_bytes,
        missing_copies: totals.missing_copies,
        lost_blobs: totals.lost_blobs,
        unavailable_blobs: totals.unavailable_blobs,
        health: verdict(own, others),
        nodes,
    }
}

fn report(status: &StatusReply, committed: u64) -> NodeReport {
    let disk = status.disk.unwrap_or_default();
    NodeReport {
        is_ready: status.ready,
        reason: status.reason.clone(),
        http_address: status.http_address.clone(),
        version: status.version.clone(),
        lag_entries: committed.saturating_sub(status.applied_index),
        disk_total_bytes: disk.total_bytes,
        disk_free_bytes: disk.free_bytes,
        copies: status.local_blobs,
        repairs_running: status.repairs_running,
        cache: status.cache,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[async_trait]
    impl Nodes for StatusReply {
        async fn statuses(&self) -> Result<(StatusReply, Vec<StatusReply>)> {
            Ok((self.clone(), Vec::new()))
        }

        async fn collect_on_leader(&self) -> Result<GcRound> {
            Ok(GcRound::default())
        }
    }

    #[test]
    fn the_leader_of_another_cluster_does_not_supply_the_map() {
        let leader = |node_id, cluster_id: &str, index| StatusReply {
            node_id,
            cluster_id: cluster_id.to_owned(),
            leader_id: Some(node_id),
            has_quorum: Some(true),
            applied_index: index,
            committed_index: index,
            members: vec![Member {
                id: node_id,
                ..Member::default()
            }],
            findings: Some(proto::admin::Findings::default()),
            ..StatusReply::default()
        };
        let map = combine(&leader(1, "ours", 10), &[leader(2, "theirs", 99)]);
        assert_eq!(Vec::from_iter(map.nodes.iter().map(|node| node.id)), [1]);
        assert_eq!(map.nodes[0].report.as_ref().unwrap().lag_entries, 0);
    }

    #[tokio::test]
    async fn only_administrators_learn_the_rules_that_risks_name() {
        let mut status = StatusReply::default();
        let survival = status.survival.get_or_insert_default();
        survival.risks = vec!["pushes to merger/* fail now".to_owned()];
        survival.unexpected_risks = survival.risks.clone();
        let cluster = Cluster::new(Arc::new(status));
        let verdict = cluster.health(&Principal::Anybody).await.unwrap();
        assert!(verdict.survival.is_some());
        assert!(!format!("{verdict:?}").contains("merger"), "{verdict:?}");
    }
}
