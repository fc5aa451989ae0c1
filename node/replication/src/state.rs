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
    pub(crate) topology: Topology,
}

impl Target {
    /// Whether a new copy on this node is to be counted. While it drains or is down, or when it is outside the regions of
    /// the repository, others make them all.
    pub(crate) fn counts_own(&self) -> bool {
        self.topology.is_lasting(&self.rules, self.me)
    }

    /// The copies that the log would count for a push, and those it asks for.
    pub(crate) fn acknowledged(&self, holders: &[NodeId]) -> Tally {
        self.topology.acknowledged(self.rules[0], holders)
    }

    /// The nodes that are down and without which there are too few for a push.
    pub(crate) fn needed_and_down(&self) -> Vec<NodeId> {
        self.topology.needed_and_down(self.rules[0])
    }

    /// Which of `order` should get the copies that are missing.
    pub(crate) fn choose(&self, holders: &[NodeId], order: &[NodeId]) -> Vec<NodeId> {
        self.topology.choose(&self.rules, holders, order)
    }

    /// How many copies are missing.
    pub(crate) fn missing(&self, holders: &[NodeId]) -> u32 {
        self.topology.missing(&self.rules, holders)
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
        Ok(topology.may_store(&record.rule_ids(), log.node_id()))
    })
}

/// Whether the state here shows a ticket as closed. A newer one than the state counts as open.
pub(crate) fn is_closed(log: &dyn MetadataLog, ticket: TicketId) -> Result<bool, ViewError> {
    Ok(log::read(log, |view| query::ticket(view, ticket))? == TicketState::Closed)
}
