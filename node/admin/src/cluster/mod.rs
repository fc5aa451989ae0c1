//! The cluster map, which combines the status reports of all reachable nodes. It works without a quorum. The
//! submodules manage upgrades and maintenance mode, and find recent requests.

pub(crate) mod maintenance;
pub mod requests;
pub(crate) mod upgrade;

use std::collections::BTreeMap;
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

/// How long the cluster map is cached. This limits the status requests to the nodes, however many browsers show the
/// map.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The timeout for the status requests of a health check. It is long enough to open a connection over a satellite link.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls to the nodes of the cluster.
#[async_trait]
pub trait Nodes: Send + Sync + 'static {
    /// Returns the status of this node, and the statuses of the other nodes that respond in time.
    async fn statuses(&self) -> Result<(StatusReply, Vec<StatusReply>)>;

    /// Like [`Nodes::statuses`], but with the given timeout.
    async fn statuses_within(&self, _timeout: Duration) -> Result<(StatusReply, Vec<StatusReply>)> {
        self.statuses().await
    }

    /// Asks the leader to run one round of garbage collection.
    async fn collect_on_leader(&self) -> Result<GcRound>;

    /// Returns each member's disk usage, excluding the blob replicas recorded in the metadata. The value is `None` for
    /// an unreachable member.
    async fn usages(&self) -> Vec<(NodeId, Option<LocalUsage>)> {
        Vec::new()
    }

    /// Returns each member's recent requests. The value is `None` for an unreachable member.
    async fn requests(&self, _wanted: &ListRequestsRequest) -> Vec<(NodeId, Option<RequestList>)> {
        Vec::new()
    }
}

/// The state of the cluster, as seen from one node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterMap {
    /// The node that made this map.
    pub node_id: u64,
    /// True if the responding node is in contact with a quorum. If false, the totals may be out of date.
    pub has_quorum: bool,
    /// The leader's node ID. Absent if the responding node has no contact with a quorum.
    pub leader_id: Option<u64>,
    /// The number of copies that each blob should have.
    pub copies: u32,
    /// The number of distinct blobs.
    pub blobs: u64,
    /// The total size of all blobs in bytes, counting each blob once.
    pub blob_bytes: u64,
    /// The number of blob copies that repair still has to create.
    pub missing_copies: u64,
    /// The number of blobs that have no copy left.
    pub lost_blobs: u64,
    /// The number of blobs whose copies are all on nodes that are down.
    pub unavailable_blobs: u64,
    /// The cluster's members, sorted by region, zone and ID.
    pub nodes: Vec<MappedNode>,
    /// The cluster's health. Only administrators receive the lists of problems, warnings, jobs and risks.
    pub health: HealthVerdict,
}

/// One member in the cluster map.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MappedNode {
    /// The node ID.
    pub id: u64,
    /// The node's region, or empty if none is configured.
    pub region: String,
    /// The node's zone, or empty if none is configured.
    pub zone: String,
    /// True for a voter, false for a learner.
    pub is_voter: bool,
    /// How the node stores blobs: `hold`, `cache` or `none`.
    pub blobs: String,
    /// The node's recorded state: `up`, `draining` or `down`. A node that is recorded as up but does not respond is
    /// shown as `unreachable`. Empty until the node has registered.
    pub state: String,
    /// For a draining node, the number of blobs that must still be copied elsewhere before the node can be removed.
    pub drain_blobs: u64,
    /// The total size of the blobs counted in `drain_blobs`, in bytes.
    pub drain_bytes: u64,
    /// The status that the node reported. Absent if the node is unreachable.
    pub report: Option<NodeReport>,
}

/// The status that a reachable member reports about itself.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NodeReport {
    /// True if the node's `/readyz` endpoint reports that it is ready.
    pub is_ready: bool,
    /// The reason why the node is not ready. Only administrators receive it.
    pub reason: String,
    /// The node's HTTP address. Only administrators receive it.
    pub http_address: String,
    /// The version of the node's binary.
    pub version: String,
    /// The number of committed log entries that the node has not applied yet.
    pub lag_entries: u64,
    /// The capacity of the file system that stores the node's blobs, in bytes.
    pub disk_total_bytes: u64,
    /// The free space on the file system that stores the node's blobs, in bytes.
    pub disk_free_bytes: u64,
    /// The number of blob copies that the node holds.
    pub copies: u64,
    /// The number of blob repairs in progress on the node.
    pub repairs_running: u64,
    /// Statistics of the node's blob cache. Absent if the node has no cache.
    pub cache: Option<EdgeCache>,
}

/// The service that builds and caches the cluster map. Clones share the same cache.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) nodes: Arc<dyn Nodes>,
    latest: Arc<Mutex<Option<(Instant, ClusterMap)>>>,
}

impl Cluster {
    /// Creates the service, which gets the members' statuses from `nodes`.
    pub fn new(nodes: Arc<dyn Nodes>) -> Cluster {
        Cluster {
            nodes,
            latest: Arc::default(),
        }
    }

    /// Returns the cluster's health. For an administrator, all nodes are queried again. Other callers get the result
    /// from the cached cluster map.
    #[crate::boxed]
    pub async fn health(&self, principal: &Principal) -> Result<HealthVerdict> {
        if principal.authorize_reading().is_err() {
            return Ok(self.map(principal).await?.health);
        }
        let (own, others) = self.nodes.statuses_within(HEALTH_TIMEOUT).await?;
        Ok(verdict(&own, &others))
    }

    /// Returns the bytes that each reachable node can still store.
    pub async fn rooms(&self) -> BTreeMap<NodeId, u64> {
        let usages = self.nodes.usages().await.into_iter();
        usages
            .filter_map(|(node, usage)| Some((node, usage?.node?.room_bytes?)))
            .collect()
    }

    /// Returns the cluster map, which is cached for up to one second.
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
        if principal.authorize_reading().is_err() {
            (map.health.problems, map.health.warnings, map.health.jobs) = Default::default();
            map.health.stop_check = None;
            // Hide the risks, because they mention placement rules, which only administrators may see.
            if let Some(survival) = &mut map.health.survival {
                (survival.risks, survival.unexpected_risks) = Default::default();
            }
            if let Some(zones) = &mut map.health.zone_survival {
                (zones.risks, zones.unexpected_risks) = Default::default();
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
        let zones = status.zone_survival.get_or_insert_default();
        (zones.risks, zones.unexpected_risks) = (survival.risks.clone(), survival.risks.clone());
        let cluster = Cluster::new(Arc::new(status));
        let verdict = cluster.health(&Principal::Anybody).await.unwrap();
        assert!(verdict.survival.is_some());
        assert!(!format!("{verdict:?}").contains("merger"), "{verdict:?}");
    }
}
