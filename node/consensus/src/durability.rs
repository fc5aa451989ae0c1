//! The copy counts R and W. The leader raises them to its own settings, but lowers them only as far as every voter's
//! settings allow: one wrong file must not trim the cluster's copies when its node is elected.

use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::join_all;
use metadata::command::{Command, SetReplication};
use metadata::log::{self, MetadataLog as _};
use metadata::placement::{Standing, Topology};
use metadata::profile::BlobDuty;
use metadata::record::ClusterRecord;
use metadata::view::ViewError;
use proto::raft::ReplicationSettings;

use crate::error::MembershipError;
use crate::facts;
use crate::node::RaftNode;
use crate::options::Member;

/// How many nodes vote, and how many of them hold blobs; at least one each.
#[derive(Clone, Copy)]
struct Voters {
    all: u32,
    holders: u32,
    /// The default R is no less, whoever votes.
    least_copies: u32,
}

/// What the members justify, with or without a vote.
fn least_copies(topology: &Topology) -> u32 {
    let count = |is_counted: fn(&&Standing) -> bool| {
        u32::try_from(topology.nodes.values().filter(is_counted).count()).unwrap_or(u32::MAX)
    };
    if topology.spans_regions() {
        // Spreading the votes may take fewer voters, or a witness in place of a holder. R stays what their votes made it.
        let justified = count(|node| node.profile.blobs != BlobDuty::Cache).div_ceil(2);
        count(|node| node.holds()).min(topology.copies.min(justified).max(3))
    } else {
        // With one voter and a spare, each has every blob.
        count(|node| node.holds() && !node.state.is_draining).min(2)
    }
}

impl Voters {
    fn losses(self) -> u32 {
        (self.all - 1) / 2
    }

    /// R and W as configured, but no less than one more copy than the losses that consensus survives (protocols.md
    /// section 0). Witnesses count for the losses and not for the copies.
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

    /// What the leader sets. A voter whose settings are unknown keeps R, since a lower R deletes copies. It does not keep W
    /// against a majority: operators lower W exactly when a voter is down.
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

    /// R and W as this node's configuration asks for them with the present voters.
    ///
    /// # Errors
    /// The state cannot be read.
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

    /// On the leader: sets R and W. False while other voters keep them above this node's settings.
    pub(crate) async fn align_copies(
        &self,
        cluster: &ClusterRecord,
        deadline: Instant,
    ) -> Result<bool, MembershipError> {
        let voters = self.count_voters()?;
        let mut current = (cluster.copies, cluster.write_copies);
        let own = voters.wanted(self.replication_settings());
        if own != current {
            // A new leader may not have applied the last change yet, and would take a cut for a raise.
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
                "keeping more copies than this node's [replication] asks for until every voter is reachable and agrees"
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
    fn a_spare_gets_a_second_copy_that_no_push_waits_for() {
        let wanted = ["a", "a a", "a a a"].map(|regions| wanted(regions, 1, (1, 1)));
        assert_eq!(wanted, [(1, 1), (2, 1), (2, 1)]);
    }

    #[test]
    fn a_silent_voter_does_not_block_pushes_after_a_shrink() {
        assert_eq!(THREE.agreed((3, 3), (3, 2), &[DEFAULT, None]), (3, 2));
    }
}
