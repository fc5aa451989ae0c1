//! What can go wrong, and the mapping from openraft's errors.

use metadata::ids::{LogIndex, NodeId};
use metadata::log::LogError;
use metadata::response::Rejection;
use metadata::view::ViewError;
use openraft::errors::Fatal;
use storage::error::StorageError;

use crate::types::TypeConfig;

/// A node cannot take part in the cluster.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The options contradict themselves.
    #[error("raft options: {0}")]
    Options(String),
    /// The cluster, or this node's own state, knows the node with another disk. An empty disk that voted
    /// could undo what the lost one had acknowledged (invariant I8).
    #[error(
        "the disk of node {node} is empty or not the one registered for that node; replace the \
         node"
    )]
    DiskReplaced {
        /// This node.
        node: NodeId,
    },
    /// The disk is an older state of itself: it lacks entries that this node has acknowledged (fault F-33).
    #[error(
        "the disk of node {node} was rolled back, for example to a disk snapshot, and lacks acknowledged log \
         entries; replace the node"
    )]
    DiskWentBack {
        /// This node.
        node: NodeId,
    },
    /// The cluster removed a node with this number. An empty disk under it could vote before it is out.
    #[error("node {node} was removed from the cluster; node IDs cannot be reused")]
    Removed {
        /// This node.
        node: NodeId,
    },
    /// The cluster uses what the program does not know.
    #[error(
        "this binary is too old: it supports feature level {known}, and the cluster uses \
         {in_force}; run the version that the other nodes run, or the version that this node ran \
         before"
    )]
    TooOld {
        /// What it knows.
        known: u32,
        /// What is in force.
        in_force: u32,
    },
    /// Members that start together must agree on who they are: two lists could become two clusters.
    #[error(
        "node {node} has a different member list: it has {theirs}, and this node has {ours}; use \
         the same cluster.members on all initial members, and cluster.wait_for_init = true on \
         nodes added later"
    )]
    MembersDiffer {
        /// The other member.
        node: NodeId,
        /// Its list.
        theirs: String,
        /// The list of this node.
        ours: String,
    },
    /// The state lacks entries that the log no longer has.
    #[error(
        "gap between state and Raft log: the state ends at index {applied}, the log starts after index {purged}; \
         replace the node"
    )]
    StateTooOld {
        /// Last entry of the state.
        applied: LogIndex,
        /// Last entry that was removed from the log.
        purged: LogIndex,
    },
    /// The log lacks votes or entries that the state has seen.
    #[error(
        "the log in raft/log does not match the state (applied index {applied}). The log is older \
         than the state, or the start of the log is missing; replace the node"
    )]
    LogLost {
        /// Last entry of the state.
        applied: LogIndex,
    },
    /// A store failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// Raft refused to start or stopped.
    #[error("raft: {0}")]
    Raft(String),
}

/// A change of the membership was refused or not finished.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// Only the leader changes the membership.
    #[error("{}", .leader.map_or_else(
        || "no leader is known".to_owned(),
        |id| format!("this node is not the leader; node {id} is"),
    ))]
    NotLeader {
        /// Who leads, when known.
        leader: Option<NodeId>,
    },
    /// Another change is under way.
    #[error("another membership change is in progress")]
    Busy,
    /// The cluster was formed before.
    #[error("the cluster is already initialised")]
    AlreadyInitialized,
    /// The given members are not possible.
    #[error("members: {0}")]
    Invalid(String),
    /// The new member did not catch up in time. It stays a learner.
    #[error("node {node} is still {lag_entries} entries behind")]
    TooFarBehind {
        /// The new member.
        node: NodeId,
        /// Entries it lacks.
        lag_entries: u64,
    },
    /// No such node is registered.
    #[error("node {node} is not a member of the cluster")]
    Unknown {
        /// Which node.
        node: NodeId,
    },
    /// The number is spent: what is registered under it was removed.
    #[error(
        "node {node} was removed, and node IDs cannot be reused; give the new node a different ID"
    )]
    Removed {
        /// Which node.
        node: NodeId,
    },
    /// An edge is far away: no decision should have to wait for it.
    #[error("node {node} is an edge (node.blobs = \"cache\") and cannot be a voter")]
    Edge {
        /// Which node.
        node: NodeId,
    },
    /// The cluster uses what the node's program does not know.
    #[error(
        "node {node} is too old: it supports feature level {known}, and the cluster uses {in_force}; start it \
         with the version that the other nodes run"
    )]
    TooOld {
        /// Which node.
        node: NodeId,
        /// What it knows.
        known: u32,
        /// What is in force.
        in_force: u32,
    },
    /// Without the node, pushes would find too few nodes for their copies.
    #[error("only {up} other nodes are up, and a push needs {needed} nodes to store its copies")]
    TooFewNodes {
        /// Nodes that are up, without it.
        up: usize,
        /// Copies a push has to make.
        needed: u32,
    },
    /// A leader does not remove itself.
    #[error("node {node} is the leader; run `leader transfer` first")]
    Leads {
        /// This node.
        node: NodeId,
    },
    /// A node that is up must give its copies away before it goes.
    #[error(
        "node {node} is not draining or marked down; drain it first with `member drain {node}`"
    )]
    NotDraining {
        /// Which node.
        node: NodeId,
    },
    /// A cluster of one or two voters stops with the first loss.
    #[error(
        "only {left} voters would remain, too few to tolerate a failure; add or promote another node first, or use --allow-few to proceed anyway"
    )]
    TooFewVoters {
        /// Voters without the node.
        left: usize,
    },
    /// Without the node there would be no quorum.
    #[error(
        "this membership change would lose quorum: {answering} remaining voters are reachable, \
         but a quorum needs {needed}"
    )]
    NoMajority {
        /// Those that answer, the leader among them.
        answering: usize,
        /// What it takes.
        needed: usize,
    },
    /// Copies on the node are needed.
    #[error(
        "cannot remove node {node}: {copies} blobs would be under-replicated, {last} of them lost; wait for \
         `member drain {node}`, or use --force to remove it and list the affected blobs"
    )]
    CopiesLeft {
        /// Which node.
        node: NodeId,
        /// Blobs with too few copies elsewhere.
        copies: usize,
        /// Blobs without any copy elsewhere.
        last: usize,
    },
    /// A step was refused in the order of the log.
    #[error(transparent)]
    Refused(Rejection),
    /// A step could not be proposed, or nobody knows whether it was accepted.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// It did not answer in time. It may be busy with the state that it got: trying again is safe.
    #[error("node {node} is unreachable")]
    Silent {
        /// Who should vote, or belong.
        node: NodeId,
    },
    /// It has the log, and did not register in time: it could be an edge. It stays a learner.
    #[error("node {node} cannot be promoted until it has registered")]
    NotIntroduced {
        /// Who should vote.
        node: NodeId,
    },
    /// It has not answered for longer than an election takes, so it would not take over.
    #[error("node {node} is unreachable")]
    SilentSuccessor {
        /// Who should lead.
        node: NodeId,
    },
    /// Leadership cannot go to anybody.
    #[error("cannot transfer leadership: no other voter is reachable")]
    NoSuccessor,
    /// The leader still leads. Trying again is safe.
    #[error("leadership transfer to node {node} timed out")]
    NotTakenOver {
        /// Who should lead.
        node: NodeId,
    },
    /// The change was proposed and may or may not take effect.
    #[error("the outcome of the membership change is unknown")]
    OutcomeUnknown,
    /// This node cannot go on.
    #[error("fatal: {0}")]
    Fatal(String),
}

/// A node was not restored from a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// It has a state.
    #[error(
        "this node belongs to cluster {cluster}; restore to a new node with an empty data directory"
    )]
    NotEmpty {
        /// Which cluster.
        cluster: String,
    },
    /// It is configured to form a cluster by itself, or with others.
    #[error(
        "this node is not waiting for initialisation; start a new node with cluster.wait_for_init \
         = true"
    )]
    NotWaiting,
    /// It is about to be a member of something.
    #[error("this node already has a Raft log; restore to a new node with an empty data directory")]
    Forming,
    /// The state has what this program does not know.
    #[error(
        "the backup needs feature level {needed}, and this node supports {known}; restore to a \
         node that runs at least the version that created the backup"
    )]
    TooOld {
        /// What it knows.
        known: u32,
        /// What was in force in the cluster of the backup.
        needed: u32,
    },
    /// Another state is being received.
    #[error("another snapshot is being received")]
    Busy,
    /// The state is damaged, or the disk failed.
    #[error("failed to install the backup's snapshot: {0}")]
    Storage(#[from] StorageError),
    /// The state of this node could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// Raft stopped.
    #[error("raft: {0}")]
    Raft(String),
    /// The node has the state and does not lead yet.
    #[error("the snapshot is installed, but the node is not the leader yet; retry the restore")]
    Late,
}

/// Why an attempt reached nobody who could answer. Nothing was proposed; trying again is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    NoLeader,
    NoQuorum,
    ShuttingDown,
}

impl From<Obstacle> for LogError {
    fn from(obstacle: Obstacle) -> LogError {
        match obstacle {
            Obstacle::NoLeader => LogError::NoLeader,
            Obstacle::NoQuorum => LogError::QuorumLost,
            Obstacle::ShuttingDown => LogError::ShuttingDown,
        }
    }
}

/// Passes a failpoint where failures are those of the log.
#[inline]
pub(crate) fn log_hit(name: &'static str) -> Result<(), LogError> {
    storage::failpoints::hit(name).map_err(|error| LogError::Fatal(error.to_string()))
}

pub(crate) fn log_error(fatal: Fatal<TypeConfig>) -> LogError {
    match fatal {
        Fatal::Stopped => LogError::ShuttingDown,
        Fatal::Panicked => LogError::Fatal("raft panicked".into()),
        Fatal::StorageError(error) => LogError::Fatal(error.to_string()),
    }
}
