//! The leader marks a region as lost when it cannot reach any of the region's storage nodes, so that pushes no longer
//! wait for a copy there.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::placement::{self, Goal, Topology};

use crate::error::RegistryError;
use crate::{Registry, Result};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// How long a region must be unreachable before it is marked as lost. This is longer than a restart or a failover, and
/// shorter than the time that a push waits for its copies.
const LOST_AFTER: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Heard {
    Steadily,
    /// The node's reachability is uncertain. For example, it has responded only intermittently, or this process has not
    /// observed it for long enough.
    Lately,
    Not,
}

/// Returns the regions that are lost. A region becomes lost when all its storage nodes are unreachable, and stays lost
/// until one of them responds continuously again. The list is empty unless the cluster is configured to survive the
/// loss of a region.
fn lost(topology: &Topology, before: &[String], heard: impl Fn(NodeId) -> Heard) -> Vec<String> {
    let holders = || {
        topology
            .nodes
            .iter()
            .filter(|(_, node)| node.holds() && topology.goal == Some(Goal::Region))
    };
    let regions = BTreeSet::from_iter(holders().map(|(_, node)| &node.profile.region));
    let is_lost = |region: &&String| {
        let mut heard = holders()
            .filter(|(_, node)| node.profile.region == **region)
            .map(|(id, _)| heard(*id));
        if before.contains(region) {
            heard.all(|heard| heard != Heard::Steadily)
        } else {
            !region.is_empty() && heard.all(|heard| heard == Heard::Not)
        }
    };
    regions.into_iter().filter(is_lost).cloned().collect()
}

impl Registry {
    pub(super) async fn watch_regions(&self) -> Result<()> {
        let last = self.heal.memory().lost_regions.take();
        if self.log.is_leader() && self.log.has_quorum() {
            self.record_lost_regions(last).await?;
        }
        Ok(())
    }

    /// Updates the list of lost regions once two consecutive checks agree. One check is not enough, because a leader
    /// whose process was paused sees every node as unreachable at first.
    async fn record_lost_regions(&self, last: Option<Vec<String>>) -> Result<()> {
        let seen = self.look(|view| Ok((Topology::load(view)?, placement::lost_regions(view)?)));
        let (topology, before) = seen?.value;
        let now = lost(&topology, &before, |node| self.heard(node));
        if now != before && last.as_ref() == Some(&now) {
            tracing::warn!(lost = ?now, ?before, "updating the list of lost (unreachable) regions");
            let command = placement::set_lost_regions(now);
            self.upkeep(command.map_err(|error| RegistryError::Internal(error.to_string()))?)
                .await?;
        } else {
            self.heal.memory().lost_regions = Some(now);
        }
        Ok(())
    }

    /// Returns how reachable `node` is, based on both pings and Raft messages. Pings also cover the time before this
    /// node became the leader. Raft has its own connections, which suffer less from a saturated link.
    fn heard(&self, node: NodeId) -> Heard {
        let is_raft_silent = self
            .log
            .silence(node)
            .is_none_or(|silence| silence >= LOST_AFTER);
        let me = self.log.node_id();
        match self.peers.contact(node) {
            _ if node == me => Heard::Steadily,
            // A node that cannot reach the leader counts as unreachable, because it cannot record the copies that it
            // stores.
            Some(contact) if contact.is_steady() => match contact.reaches(me) {
                Some(true) => Heard::Steadily,
                Some(false) => Heard::Not,
                None => Heard::Lately,
            },
            Some(contact)
                if contact.silence() >= LOST_AFTER && (is_raft_silent || contact.is_blocked()) =>
            {
                Heard::Not
            }
            _ => Heard::Lately,
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::placement::Standing;
    use metadata::profile::BlobDuty;

    use super::Heard::{Lately, Not, Steadily};
    use super::*;

    #[test]
    fn a_region_is_lost_from_the_silence_of_all_its_holders_until_one_is_steady() {
        let mut topology = Topology::default();
        topology.goal = Some(Goal::Region);
        for (id, region) in (0..).zip(["eu", "eu", "us", "asia", ""]) {
            let mut node = Standing::default();
            node.profile.region = region.to_owned();
            node.profile.blobs = if region == "asia" {
                BlobDuty::None
            } else {
                BlobDuty::Hold
            };
            topology.nodes.insert(NodeId(id), node);
        }
        let is_lost = |topology: &Topology, before: &[&str], eu: [Heard; 2]| {
            let before = Vec::from_iter(before.iter().map(|region| (*region).to_owned()));
            let heard = [eu[0], eu[1], Steadily, Not, Not];
            let now = lost(topology, &before, |node| {
                heard[usize::try_from(node.0).unwrap()]
            });
            assert!(now.iter().all(|region| region == "eu"), "{now:?}");
            !now.is_empty()
        };
        assert!(is_lost(&topology, &[], [Not, Not]) && !is_lost(&topology, &[], [Not, Lately]));
        assert!(
            is_lost(&topology, &["eu", "gone"], [Lately, Lately])
                && !is_lost(&topology, &["eu"], [Not, Steadily])
        );
        topology.goal = Some(Goal::Zone);
        assert!(!is_lost(&topology, &["eu"], [Not, Not]));
    }
}
