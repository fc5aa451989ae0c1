//! What replication reads of the replicated state, as this node has applied it.

use metadata::ids::{LogTime, NodeId, RuleId, TicketId};
use metadata::log::{self, MetadataLog};
use metadata::placement::{Standing, Tally, Topology};
use metadata::query::{self, TicketState};
use metadata::view::ViewError;
use oci::{Digest, RepositoryName};

/// Where the copies of a blob belong that is pushed to a repository.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    me: NodeId,
    rules: [RuleId; 1],
    sole_voter: Option<NodeId>,
    pub(crate) topology: Topology,
}

impl Target {
    /// Whether a new copy on this node is to be counted. While it drains or is down, or when it is outside the regions of
    /// the repository, others make them all.
    pub(crate) fn counts_own(&self) -> bool {
        self.topology.is_lasting(&self.rules, self.me)
    }

    /// The only voter, if it lacks a copy. A cluster goes on without its spares, so they must not have the only one.
    fn awaited_voter(&self, holders: &[NodeId]) -> Option<NodeId> {
        let lacks = |voter: &NodeId| {
            self.takes(*voter) && !holders.contains(voter) && !holders.contains(&NodeId::BUCKET)
        };
        self.sole_voter.filter(lacks)
    }

    /// The copies that the log would count for a push, and those that it waits for.
    pub(crate) fn acknowledged(&self, holders: &[NodeId]) -> Tally {
        let mut tally = self.topology.acknowledged(self.rules[0], holders);
        if self.awaited_voter(holders).is_some() {
            tally.wanted = tally.wanted.max(tally.reached + 1);
        }
        tally
    }

    pub(crate) fn rule(&self) -> RuleId {
        self.rules[0]
    }

    /// Which of `order` should get the copies that are missing.
    pub(crate) fn choose(&self, holders: &[NodeId], order: &[NodeId]) -> Vec<NodeId> {
        let mut chosen = Vec::from_iter(
            self.awaited_voter(holders)
                .filter(|voter| order.contains(voter)),
        );
        chosen.extend(
            self.topology
                .choose(&self.rules, &[holders, &chosen].concat(), order),
        );
        chosen
    }

    /// How many copies are missing.
    pub(crate) fn missing(&self, holders: &[NodeId]) -> u32 {
        u32::try_from(self.choose(holders, &self.topology.up()).len()).unwrap_or(u32::MAX)
    }

    /// Whether a copy on the node would count.
    pub(crate) fn takes(&self, node: NodeId) -> bool {
        self.topology.is_lasting(&self.rules, node)
    }
}

/// Where copies of what is pushed to a repository belong. A node that has not introduced itself yet counts for itself: the
/// log refuses what it claims before it has.
pub(crate) fn target(
    log: &dyn MetadataLog,
    repository: &RepositoryName,
) -> Result<Target, ViewError> {
    let mut topology = log::read(log, Topology::load)?;
    let me = log.node_id();
    topology.nodes.entry(me).or_insert_with(Standing::default);
    Ok(Target {
        me,
        rules: [topology.rule_of(repository)],
        sole_voter: log.sole_voter(),
        topology,
    })
}

/// Every registered node, up or not; none when the state cannot be read.
pub(crate) fn members(log: &dyn MetadataLog) -> Vec<NodeId> {
    log::read(log, query::nodes)
        .map(|nodes| nodes.into_iter().map(|record| record.node).collect())
        .unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read cluster nodes");
            Vec::new()
        })
}

/// Log time, as far as this node has applied it.
pub(crate) fn log_time(log: &dyn MetadataLog) -> LogTime {
    log::read(log, |view| Ok(query::time(view)?.0)).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to read log time");
        LogTime::default()
    })
}

/// Where the gRPC services of a node are.
pub(crate) fn grpc_address(log: &dyn MetadataLog, node: NodeId) -> Option<String> {
    let record = log::read(log, |view| query::node(view, node)).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to read the address of a node");
        None
    });
    record.map(|record| record.grpc_address)
}

/// The counted copies of a blob; none of a blob that the state does not know.
pub(crate) fn holders(log: &dyn MetadataLog, digest: &Digest) -> Result<Vec<NodeId>, ViewError> {
    let record = log::read(log, |view| query::blob(view, digest))?;
    Ok(record.map(|record| record.holders).unwrap_or_default())
}

/// Whether a copy on this node would be one that is missing: its counted copy is not there, or it would be one that the
/// rules of the blob ask for.
pub(crate) fn misses_copy(log: &dyn MetadataLog, digest: &Digest) -> Result<bool, ViewError> {
    log::read(log, |view| {
        let Some(record) = query::blob(view, digest)? else {
            return Ok(false);
        };
        let me = log.node_id();
        if record.holders.contains(&me) {
            return Ok(true);
        }
        let topology = Topology::load(view)?;
        let chosen = topology.choose(&record.rule_ids(), &record.holders, &[me]);
        Ok(!chosen.is_empty())
    })
}

/// Whether the bytes of a blob may be written to the disk of this node, if only for a while: a repository that links it
/// allows its region.
pub(crate) fn may_store(log: &dyn MetadataLog, digest: &Digest) -> Result<bool, ViewError> {
    log::read(log, |view| {
        let Some(record) = query::blob(view, digest)? else {
            return Ok(true);
        };
        let topology = Topology::load(view)?;
        let allows = |rules: &[_]| topology.may_store(rules, log.node_id());
        // Until its links are counted anew, a blob still has its former rules.
        let is_withdrawn = topology.rules.recount.is_some()
            && query::linked_by(view, digest, |_| true)?.is_some()
            && query::linked_by(view, digest, |name| allows(&[topology.rule_of(name)]))?.is_none();
        Ok(allows(&record.rule_ids()) && !is_withdrawn)
    })
}

/// Whether the state here shows a ticket as closed. A newer one than the state counts as open.
pub(crate) fn is_closed(log: &dyn MetadataLog, ticket: TicketId) -> Result<bool, ViewError> {
    Ok(log::read(log, |view| query::ticket(view, ticket))? == TicketState::Closed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_through_a_spare_waits_for_the_only_voter_and_not_the_other_way_round() {
        let [voter, spare, third] = [1, 2, 3].map(NodeId);
        for copies in [1, 2] {
            let mut topology = Topology::default();
            (topology.copies, topology.write_copies) = (copies, 1);
            topology
                .nodes
                .extend([voter, spare, third].map(|node| (node, Standing::default())));
            let target = Target {
                me: spare,
                rules: [RuleId::DEFAULT],
                sole_voter: Some(voter),
                topology,
            };
            let is_met = [&[voter][..], &[spare], &[spare, third]]
                .map(|holders| target.acknowledged(holders).is_met());
            assert_eq!(is_met, [true, false, false]);
            assert_eq!(
                (
                    target.choose(&[spare], &[third, voter]),
                    target.missing(&[spare])
                ),
                (vec![voter], 1)
            );
        }
    }
}
