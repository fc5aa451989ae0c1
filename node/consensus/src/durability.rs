//! Maintains the cluster's target number of copies per blob (R), and the number of copies required to acknowledge a
//! push (W).
//!
//! The leader raises both numbers to match its own configuration, but lowers them only as far as every voter's
//! configuration allows. Otherwise electing one misconfigured node would delete copies throughout the cluster.

use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::join_all;
use metadata::command::{Command, SetReplication};
use metadata::log::{self, MetadataLog as _};
use metadata::placement::{DomainKind, Standing, Topology};
use metadata::profile::BlobDuty;
use metadata::record::ClusterRecord;
use metadata::view::ViewError;
use proto::raft::ReplicationSettings;

use crate::error::MembershipError;
use crate::facts;
use crate::node::RaftNode;
use crate::options::Member;

/// The number of voters, and the number of voters that store blobs. Both are at least 1.
#[derive(Clone, Copy)]
struct Voters {
    all: u32,
    holders: u32,
    /// The lower bound on the default number of copies, regardless of which nodes are voters.
    least_copies: u32,
}

/// Returns the lower bound on the default number of copies, based on all members including learners.
fn least_copies(topology: &Topology) -> u32 {
    let count = |is_counted: fn(&&Standing) -> bool| {
        u32::try_from(topology.nodes.values().filter(is_counted).count()).unwrap_or(u32::MAX)
    };
    if topology.spans_regions() || topology.spans(DomainKind::Zone) {
        // Spreading the voters over regions or zones may reduce the number of voters, or may replace a voter that
        // stores blobs with a witness. Neither change may lower the number of copies.
        let justified = count(|node| node.profile.blobs != BlobDuty::Cache).div_ceil(2);
        count(|node| node.holds()).min(topology.copies.min(justified).max(3))
    } else {
        // Count learners too, so that a cluster of one voter and one spare node keeps every blob on both nodes.
        count(|node| node.holds() && !node.state.is_draining).min(2)
    }
}

impl Voters {
    fn losses(self) -> u32 {
        (self.all - 1) / 2
    }

    /// Returns `(copies, write_copies)` for `settings`.
    ///
    /// Unless weak durability is allowed, both numbers are at least F + 1, where F is the number of voter failures that
    /// Raft tolerates (protocols.md section 0). That minimum is capped at the number of voters that store blobs.
    /// Witnesses store no blobs.
    fn wanted(self, settings: ReplicationSettings) -> (u32, u32) {
        let write_copies = match settings.write_copies {
            configured @ 1.. if settings.allow_weak_durability => configured,
            configured => configured.max((self.losses() + 1).min(self.holders)),
        };
        let copies = match settings.copies {
            0 => self.holders.min(write_copies.max(3)).max(self.least_copies),
            configured => configured.max(write_copies),
        };
        (copies, write_copies)
    }

    /// Returns the `(copies, write_copies)` that the leader should set, given the other voters' settings.
    ///
    /// If any voter's settings are unknown, `copies` is not lowered, since that would delete copies. `write_copies` can
    /// still be lowered if the settings of a majority are known, because operators need to lower it precisely when a
    /// voter is down.
    fn agreed(
        self,
        current: (u32, u32),
        own: (u32, u32),
        others: &[Option<ReplicationSettings>],
    ) -> (u32, u32) {
        let known = 1 + others.iter().flatten().count();
        let has_majority = 2 * known > 1 + others.len();
        let unknown = (current.0, if has_majority { 0 } else { current.1 });
        others.iter().fold(own, |agreed, other| {
            let theirs = other.map_or(unknown, |settings| self.wanted(settings));
            (
                agreed.0.max(theirs.0.min(current.0)),
                agreed.1.max(theirs.1.min(current.1)),
            )
        })
    }
}

impl RaftNode {
    pub(crate) fn replication_settings(&self) -> ReplicationSettings {
        ReplicationSettings {
            copies: self.options.copies,
            write_copies: self.options.write_copies,
            allow_weak_durability: self.options.allows_weak_durability,
        }
    }

    /// Returns the `(copies, write_copies)` that this node's configuration implies for the current voters.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn wanted_copies(&self) -> Result<(u32, u32), ViewError> {
        Ok(self.count_voters()?.wanted(self.replication_settings()))
    }

    fn count_voters(&self) -> Result<Voters, ViewError> {
        let voters: Vec<u64> = self.cluster.raft.voter_ids().collect();
        let mut topology = log::read(self, Topology::load)?;
        topology.nodes.retain(|node, _| self.is_member(*node));
        let witnesses = topology
            .nodes
            .iter()
            .filter(|(id, node)| !node.holds() && voters.contains(&id.0))
            .count();
        let count = |nodes: usize| u32::try_from(nodes.max(1)).unwrap_or(u32::MAX);
        Ok(Voters {
            all: count(voters.len()),
            holders: count(voters.len() - witnesses),
            least_copies: least_copies(&topology),
        })
    }

    /// Updates the cluster's `copies` and `write_copies` from the leader's configuration. Returns false if other voters
    /// prevent lowering them to the configured values.
    pub(crate) async fn align_copies(
        &self,
        cluster: &ClusterRecord,
        deadline: Instant,
    ) -> Result<bool, MembershipError> {
        let voters = self.count_voters()?;
        let mut current = (cluster.copies, cluster.write_copies);
        let own = voters.wanted(self.replication_settings());
        if own != current {
            // Catch up first. A new leader may not have applied the last change yet, and could mistake a decrease for
            // an increase.
            self.barrier(deadline).await?;
            let cluster = facts::cluster(&*self.state)?;
            current = cluster.map_or(current, |now| (now.copies, now.write_copies));
        }
        let mut agreed = own;
        if own.0 < current.0 || own.1 < current.1 {
            agreed = voters.agreed(current, own, &self.settings_of_other_voters().await);
        }
        let (copies, write_copies) = agreed;
        if agreed != current {
            let set = SetReplication {
                copies,
                write_copies,
            };
            self.decided(Command::SetReplication(set), deadline).await?;
            tracing::info!(copies, write_copies, "changed the replication settings");
        }
        let is_disputed = agreed != own;
        if !self.copies_disputed.swap(is_disputed, Ordering::Relaxed) && is_disputed {
            tracing::warn!(
                copies,
                write_copies,
                "keeping more copies than this node's [replication] settings ask for. To lower \
                 the number of copies, every voter must be reachable and configured with fewer \
                 copies"
            );
        }
        Ok(!is_disputed)
    }

    async fn settings_of_other_voters(&self) -> Vec<Option<ReplicationSettings>> {
        let members = self.status().members.into_iter();
        let others = members.filter(|member| member.is_voter && member.node != self.options.node);
        let probes = others.map(|member| async move {
            let member = Member {
                node: member.node,
                grpc_address: member.grpc_address,
            };
            self.probe(&member).await?.replication
        });
        join_all(probes).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: Voters = Voters {
        all: 3,
        holders: 3,
        least_copies: 2,
    };
    const DEFAULT: Option<ReplicationSettings> = settings(0);

    const fn settings(copies: u32) -> Option<ReplicationSettings> {
        Some(ReplicationSettings {
            copies,
            write_copies: copies,
            allow_weak_durability: true,
        })
    }

    #[test]
    fn copies_fall_only_as_far_as_every_voter_allows() {
        for (others, expected) in [
            ([DEFAULT, DEFAULT], (3, 2)),
            ([DEFAULT, None], (3, 2)),
            ([None, None], (3, 2)),
            ([settings(1), None], (3, 1)),
            ([settings(1), settings(2)], (2, 2)),
            ([settings(1), settings(1)], (1, 1)),
        ] {
            assert_eq!(THREE.agreed((3, 2), (1, 1), &others), expected);
        }
    }

    /// The defaults for members in these regions, of which `?` is a witness, when R was `copies`.
    fn wanted(regions: &str, copies: u32, (all, holders): (u32, u32)) -> (u32, u32) {
        let mut topology = Topology::default();
        (topology.copies, topology.goal) = (copies, Some(metadata::placement::Goal::Region));
        for (id, region) in (1..).zip(regions.split(' ')) {
            let mut node = Standing::default();
            node.profile.region = region.to_owned();
            node.profile.blobs = if region == "?" {
                BlobDuty::None
            } else {
                BlobDuty::Hold
            };
            topology.nodes.insert(metadata::ids::NodeId(id), node);
        }
        Voters {
            all,
            holders,
            least_copies: least_copies(&topology),
        }
        .wanted(ReplicationSettings::default())
    }

    #[test]
    fn moving_votes_across_regions_keeps_the_copies() {
        assert_eq!(wanted("eu eu us ?", 3, (3, 2)), (3, 2));
        assert_eq!(wanted("eu eu eu eu eu us asia", 4, (3, 3)), (4, 2));
        assert_eq!(wanted("eu eu eu eu eu us asia", 3, (3, 3)), (3, 2));
        assert_eq!(wanted("eu us ?", 2, (3, 2)), (2, 2));
    }

    #[test]
    fn moving_votes_across_zones_keeps_the_copies() {
        let least = |zones: &str, copies: u32| {
            let mut topology = Topology::default();
            (topology.copies, topology.spreads_over_zones) = (copies, true);
            for (id, zone) in (1..).zip(zones.split(' ')) {
                let mut node = Standing::default();
                node.profile.zone = zone.to_owned();
                topology.nodes.insert(metadata::ids::NodeId(id), node);
            }
            least_copies(&topology)
        };
        assert_eq!((least("a a a b c", 3), least("a a a a a b c", 4)), (3, 4));
    }

    #[test]
    fn a_spare_gets_a_second_copy_that_no_push_waits_for() {
        let wanted = ["a", "a a", "a a a"].map(|regions| wanted(regions, 1, (1, 1)));
        assert_eq!(wanted, [(1, 1), (2, 1), (2, 1)]);
    }

    #[test]
    fn a_silent_voter_does_not_block_pushes_after_a_shrink() {
        assert_eq!(THREE.agreed((3, 3), (3, 2), &[DEFAULT, None]), (3, 2));
    }
}
