//! Ensures that a region without a copy of a blob fetches it from other regions only once (decision 46).
//!
//! The nodes of the region, called *neighbours*, are ranked by rendezvous hashing. A node reads from any neighbour that
//! has the blob, or else asks the highest-ranked neighbour to fetch it. A node only waits for nodes that rank higher
//! than itself, so there is no deadlock.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use metadata::ids::{LogIndex, NodeId, RuleId};
use metadata::placement::Topology;
use metadata::profile::BlobDuty;
use metadata::{log, query};
use oci::Digest;
use tokio::time::timeout;

use super::FetchReader;
use super::transfer::{Purpose, keep_of};
use crate::error::PeerError;
use crate::peers::{BlobPart, Flow, OnMiss};
use crate::{Replication, placement};

/// The timeout for asking a node in the same region whether it has a blob. A hung node delays each fetch by this long,
/// until pings mark it as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long this node waits to apply a log entry that the requesting node has already applied. Nodes receive the same
/// entry at slightly different times.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const PROBED_MAX: usize = 16;

#[derive(Clone, Copy)]
pub(super) struct Neighbour {
    pub(super) node: NodeId,
    /// `None` if the neighbour already has the blob. Otherwise the neighbour must fetch the blob, and this is a log
    /// index at which the blob exists.
    pub(super) fills_at: Option<LogIndex>,
}

/// Returns the nodes in the region of `me` that could fetch the blob for the whole region, best first. The nodes that
/// repair would copy the blob to come first, then the other storage nodes, then the edges. `usable` must include `me`.
/// The result may include `me` too.
fn ranked(
    topology: &Topology,
    me: NodeId,
    usable: &[NodeId],
    key: &[u8],
    rules: &[RuleId],
    holders: &[NodeId],
) -> Vec<NodeId> {
    let profile = |node: &NodeId| topology.nodes.get(node).map(|known| &known.profile);
    let Some(own) =
        profile(&me).filter(|own| !own.region.is_empty() && topology.may_store(rules, me))
    else {
        return Vec::new();
    };
    let is_near = |node: &NodeId| {
        usable.contains(node) && profile(node).is_some_and(|other| other.region == own.region)
    };
    if holders
        .iter()
        .any(|holder| *holder != me && is_near(holder))
    {
        return Vec::new();
    }
    let is_edge = |node: &NodeId| profile(node).is_some_and(|other| other.blobs == BlobDuty::Cache);
    let makers = topology.lasting(rules, usable);
    let repairs = topology.choose(rules, holders, &placement::order(key, topology, &makers));
    let nodes = usable
        .iter()
        .copied()
        .filter(|node| is_near(node) && (is_edge(node) || makers.contains(node)));
    // Ignore the capacity weights, so that the relative order of two nodes does not depend on which other nodes are in
    // the list.
    let mut nodes = placement::order(key, &Topology::default(), &Vec::from_iter(nodes));
    nodes.sort_by_key(|node| (!repairs.contains(node), is_edge(node)));
    nodes
}

impl Replication {
    /// Returns a node in this region that has the blob or will fetch it. Returns `None` if this node must fetch the
    /// blob from its holders directly.
    pub(super) async fn neighbour(
        &self,
        digest: &Digest,
        size_bytes: u64,
        failed: &[NodeId],
    ) -> Option<Neighbour> {
        let (me, mut usable) = (self.log.node_id(), self.peers.reachable());
        usable.retain(|node| {
            !failed.contains(node) && !self.fetches.suspects.contains(*node, digest)
        });
        usable.push(me);
        let state = log::read(&*self.log, |view| {
            Ok((
                Topology::load(view)?,
                query::blob(view, digest)?,
                view.applied(),
            ))
        });
        let (topology, Some(blob), revision) = state.ok()? else {
            return None;
        };
        let ranked = ranked(
            &topology,
            me,
            &usable,
            &digest.to_key(),
            &blob.rule_ids(),
            &blob.holders,
        );
        let nothing = BlobPart {
            on_miss: OnMiss::Refuse,
            ..BlobPart::of_holder(*digest, size_bytes..size_bytes, Flow::Eager)
        };
        let (mut probes, mut lacking) = (FuturesUnordered::new(), Vec::new());
        for &node in ranked.iter().take(PROBED_MAX).filter(|node| **node != me) {
            let probe = timeout(PROBE_TIMEOUT, self.peers.fetch_part(node, nothing.clone()));
            probes.push(async move { (node, probe.await) });
        }
        while let Some((node, outcome)) = probes.next().await {
            match outcome {
                Ok(Ok(_)) => {
                    return Some(Neighbour {
                        node,
                        fills_at: None,
                    });
                }
                Ok(Err(PeerError::Absent { .. })) => lacking.push(node),
                Ok(Err(_)) | Err(_) => {}
            }
        }
        let mut before = ranked.into_iter().take_while(|node| *node != me);
        before
            .find(|node| lacking.contains(node))
            .map(|node| Neighbour {
                node,
                fills_at: Some(revision),
            })
    }

    /// Starts or joins a fetch of the blob on behalf of another node in this region. Returns `None` if that node should
    /// use another source.
    pub(crate) async fn open_for_neighbour(
        self: &Arc<Self>,
        digest: &Digest,
        offset_bytes: u64,
        revision: LogIndex,
        is_background: bool,
    ) -> Option<FetchReader> {
        if keep_of(self, digest).is_none() {
            self.log
                .wait_applied(revision, runtime::now() + CATCH_UP_TIMEOUT)
                .await
                .ok()?;
            keep_of(self, digest)?;
        }
        // The other node is resuming a download. Do not start a new transfer for that node, because the transfer would
        // fetch bytes that the node already has.
        if offset_bytes > 0 && self.received_bytes(digest).is_none() {
            return None;
        }
        let blob = log::read(&*self.log, |view| query::blob(view, digest)).ok()??;
        let purpose = if is_background {
            Purpose::Repair
        } else {
            Purpose::Read
        };
        let reader = self.follow(*digest, blob.size_bytes, blob.holders, purpose);
        reader.connected().await.ok().map(|()| reader)
    }

    pub(super) fn is_in_region(&self, node: NodeId) -> bool {
        let region = |node| {
            Some(
                log::read(&*self.log, |view| query::node(view, node))
                    .ok()??
                    .profile
                    .region,
            )
        };
        region(node)
            .is_some_and(|other| !other.is_empty() && Some(other) == region(self.log.node_id()))
    }
}

#[cfg(test)]
mod tests {
    use metadata::placement::Standing;

    use super::*;

    /// Holders 1 in eu, 2 and 3 in us; edges 4 to 6 in asia, 7 in us, 8 and 9 nowhere; holders 10 and 11 in eu.
    fn rank(me: u64, holders: &[u64], unusable: u64) -> Vec<u64> {
        let mut topology = Topology::default();
        topology.copies = 3;
        for (node, region) in (1..).zip([
            "eu", "us", "us", "asia", "asia", "asia", "us", "", "", "eu", "eu",
        ]) {
            let mut standing = Standing::default();
            standing.profile.region = region.to_owned();
            standing.profile.blobs = if (4..=9).contains(&node) {
                BlobDuty::Cache
            } else {
                BlobDuty::Hold
            };
            topology.nodes.insert(NodeId(node), standing);
        }
        let usable = Vec::from_iter((1..=9).filter(|node| *node != unusable).map(NodeId));
        let holders = Vec::from_iter(holders.iter().copied().map(NodeId));
        let ranked = ranked(
            &topology,
            NodeId(me),
            &usable,
            b"blob",
            &[RuleId::DEFAULT],
            &holders,
        );
        ranked.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn edges_of_a_region_agree_on_an_order_that_survives_a_death() {
        let order = rank(4, &[1], 0);
        assert!(order.len() == 3 && order.iter().all(|node| (4..=6).contains(node)));
        assert_eq!(rank(6, &[1], 0), order);
        assert_eq!(rank(order[2], &[1], order[0]), order[1..]);
    }

    #[test]
    fn repairs_in_one_region_share_a_fetch() {
        let mut order = rank(2, &[1], 0);
        order[..2].sort_unstable();
        assert_eq!(order, [2, 3, 7]);
    }

    #[test]
    fn holders_that_only_cache_share_a_fetch_and_an_edge_reads_from_them() {
        let order = rank(2, &[1, 10, 11], 0);
        assert!(order.len() == 3 && order[2] == 7);
        assert_eq!(rank(7, &[1, 10, 11], 0), order);
    }

    #[test]
    fn nothing_is_shared_beside_a_holder_or_without_a_region() {
        assert!(rank(7, &[1, 2], 0).is_empty());
        assert!(rank(8, &[1], 0).is_empty());
    }
}
