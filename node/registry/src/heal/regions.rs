//! The leader marks a region or zone as lost when each of its storage nodes is unreachable or has a stalled disk, so that
//! pushes no longer wait for a copy there.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::placement::{self, Domain, DomainKind, Topology};
use proto::resource::LostRegions;

use crate::error::RegistryError;
use crate::{Registry, Result};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// How long a domain must be unreachable before it is marked as lost. This is longer than a restart or a failover, and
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

/// Returns the labels of the lost domains of one kind. A domain becomes lost when all its storage nodes are
/// unreachable, and stays lost until one of them responds continuously again. The list is empty unless the cluster is
/// configured to survive the loss of such a domain.
fn lost(
    kind: DomainKind,
    topology: &Topology,
    before: &[String],
    heard: impl Fn(NodeId) -> Heard,
) -> Vec<String> {
    if !topology.records_losses(kind) {
        return Vec::new();
    }
    let holders = || topology.nodes.iter().filter(|(_, node)| node.holds());
    let domains = BTreeSet::from_iter(holders().filter_map(|(_, node)| kind.named(&node.profile)));
    let is_lost = |domain: &Domain<'_>| {
        let mut heard = holders()
            .filter(|(_, node)| kind.named(&node.profile) == Some(*domain))
            .map(|(id, _)| heard(*id));
        if before.contains(&domain.label()) {
            heard.all(|heard| heard != Heard::Steadily)
        } else {
            heard.all(|heard| heard == Heard::Not)
        }
    };
    domains
        .into_iter()
        .filter(is_lost)
        .map(Domain::label)
        .collect()
}

/// Wraps `heard` so that a storage node with a stalled blob disk counts as unreachable, because such a node cannot
/// accept copies. If every storage node is stalled or unreachable, the stalls are ignored, because marking domains as
/// lost would not help any push.
fn counting_stalls(
    topology: &Topology,
    heard: impl Fn(NodeId) -> Heard,
    is_stalled: impl Fn(NodeId) -> bool,
) -> impl Fn(NodeId) -> Heard {
    let works = |node| heard(node) != Heard::Not && !is_stalled(node);
    let has_working_holder = topology.up().into_iter().any(works);
    move |node| {
        if has_working_holder && is_stalled(node) {
            Heard::Not
        } else {
            heard(node)
        }
    }
}

impl Registry {
    pub(super) async fn watch_regions(&self) -> Result<()> {
        let last = self.heal.memory().lost_regions.take();
        if self.log.is_leader() && self.log.has_quorum() {
            self.record_lost_regions(last).await?;
        }
        Ok(())
    }

    /// Updates the list of lost regions and zones once two consecutive checks give the same result. One check is not
    /// enough: if the leader's process was paused, the leader sees every node as unreachable when it resumes.
    async fn record_lost_regions(&self, last: Option<LostRegions>) -> Result<()> {
        let seen = self.look(|view| Ok((Topology::load(view)?, placement::lost_domains(view)?)));
        let (topology, before) = seen?.value;
        let heard = counting_stalls(
            &topology,
            |node| self.heard(node),
            |node| self.replication.is_stalled(node),
        );
        let now = LostRegions {
            regions: lost(DomainKind::Region, &topology, &before.regions, &heard),
            zones: lost(DomainKind::Zone, &topology, &before.zones, &heard),
        };
        if now != before && last.as_ref() == Some(&now) {
            tracing::warn!(
                lost = ?now.regions,
                before = ?before.regions,
                lost_zones = ?now.zones,
                "updating the list of lost (unreachable) regions and zones"
            );
            let command = placement::set_lost_domains(now);
            self.upkeep(command.map_err(|error| RegistryError::Internal(error.to_string()))?)
                .await?;
        } else {
            self.heal.memory().lost_regions = Some(now);
        }
        Ok(())
    }

    /// Returns how reachable `node` is, based on both pings and Raft messages. Pings are used because they also cover
    /// the time before this node became the leader. Raft messages are used because Raft has its own connections, which
    /// suffer less from a saturated link.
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
    use metadata::placement::{Goal, Standing};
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
            let now = lost(DomainKind::Region, topology, &before, |node| {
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

    #[test]
    fn a_stalled_disk_counts_as_silence_unless_every_holder_has_one() {
        let mut topology = Topology::default();
        let nodes = [NodeId(1), NodeId(2)];
        topology
            .nodes
            .extend(nodes.map(|node| (node, Standing::default())));
        let one = counting_stalls(&topology, |_| Steadily, |node| node == NodeId(2));
        assert_eq!(nodes.map(one), [Steadily, Not]);
        let all = counting_stalls(&topology, |_| Steadily, |_| true);
        assert_eq!(nodes.map(all), [Steadily, Steadily]);
    }

    #[test]
    fn a_zone_is_lost_only_in_a_cluster_that_spans_three() {
        let lost_of = |zones: &[&str], spreads_over_zones: bool| {
            let mut topology = Topology::default();
            topology.spreads_over_zones = spreads_over_zones;
            for (id, zone) in (0..).zip(zones) {
                let mut node = Standing::default();
                (node.profile.region, node.profile.zone) = ("eu".to_owned(), (*zone).to_owned());
                topology.nodes.insert(NodeId(id), node);
            }
            lost(DomainKind::Zone, &topology, &[], |node| {
                if node.0 < 3 { Not } else { Steadily }
            })
        };
        assert_eq!(lost_of(&["a", "", "b", "b", "c"], true), ["eu/a"]);
        assert!(lost_of(&["a", "", "b", "b", "c"], false).is_empty());
        assert!(lost_of(&["a", "", "b", "b"], true).is_empty());
    }
}
