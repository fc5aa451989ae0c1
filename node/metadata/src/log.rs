//! The seam between services and consensus.

// Deadlines are instants handed through; nothing here reads a clock.
#![allow(clippy::disallowed_types)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;

use crate::command::Command;
use crate::ids::{LogIndex, NodeId};
use crate::response::Outcome;
use crate::set_tags::SetTag;
use crate::view::{MetadataView, ViewError};

/// Why a proposal or a barrier gave no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// No leader is known, or it could not be reached before the deadline. Nothing was proposed.
    #[error("no leader")]
    NoLeader,
    /// The leader could not reach a quorum before the deadline. Nothing was proposed.
    #[error("no quorum")]
    QuorumLost,
    /// The command is newer than what the cluster may use yet. Nothing was proposed.
    #[error(
        "feature level {needed} is required but not active. It stays inactive until every node is \
         upgraded and any upgrade hold is released; see `clusterctl upgrade status`"
    )]
    NotInForce {
        /// The level that the command needs.
        needed: u32,
    },
    /// The request is a dry run, or its plan is not admitted yet. Nothing was proposed.
    #[error(
        "refused to make a change during a dry run, or before the request's plan had passed its \
         checks"
    )]
    DryRun,
    /// The command was proposed and may or may not be applied; the deadline passed.
    #[error("the outcome is unknown")]
    OutcomeUnknown,
    /// The bucket did not take the entry, which may be applied all the same.
    #[error("the change cannot be saved to the bucket; see `clusterctl health`")]
    NotArchived,
    /// This node has not applied the wanted index before the deadline.
    #[error("this node lags behind")]
    Lagging,
    /// This node is stopping.
    #[error("shutting down")]
    ShuttingDown,
    /// This node cannot go on.
    #[error("fatal: {0}")]
    Fatal(String),
}

/// How long a node has been without a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumLoss {
    /// Longer than a failover takes.
    Noticed,
    /// Longer than several elections: waiting for it helps no client.
    Lasting,
}

/// Why a node that has a quorum cannot read the current state now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// It has not caught up since its last outage, and takes a while to.
    AfterOutage,
    /// It has taken this long to apply what a read needs, and is not done.
    Stalled(Duration),
}

/// The replicated log as services see it. Two implementations: consensus, and one in memory for tests.
#[async_trait]
pub trait MetadataLog: Send + Sync + 'static {
    /// Returns once the command is applied **here**, so that a following [`MetadataLog::read`] sees it.
    /// Rejections are responses, not errors. Applied at most once. `subject` is written to the history.
    /// Fails with [`LogError::DryRun`] while a `runtime::DryRun` is active.
    async fn propose(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> Result<Outcome, LogError>;

    /// What the [`Archive`] says.
    fn ownership(&self) -> Ownership {
        Ownership::Own
    }

    /// On the only voter, waits until the [`Archive`] has the entry.
    async fn await_archived(&self, _index: LogIndex, _deadline: Instant) -> Result<(), LogError> {
        Ok(())
    }

    /// After this returns, [`MetadataLog::read`] shows everything acknowledged before it was called
    /// (read index, batched over concurrent callers). Returns the index waited for.
    async fn barrier(&self, deadline: Instant) -> Result<LogIndex, LogError>;

    /// Waits until this node has applied `index`.
    async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> Result<(), LogError>;

    /// Returns once the feature level `needed` is active; [`LogError::NotInForce`] while a node is too old for it.
    async fn require_level(&self, _needed: u32, _deadline: Instant) -> Result<(), LogError> {
        Ok(())
    }

    /// Runs `reader` over one consistent view of what this node has applied.
    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError>;

    /// This node.
    fn node_id(&self) -> NodeId;

    /// A hint for workers; safety never depends on it.
    fn is_leader(&self) -> bool;

    /// The leader, as far as this node knows. A hint, like [`MetadataLog::is_leader`].
    fn known_leader(&self) -> Option<NodeId> {
        None
    }

    /// The voters. A hint, like [`MetadataLog::is_leader`].
    fn known_voters(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// The only voter, if there is only one. A hint, like [`MetadataLog::is_leader`].
    fn sole_voter(&self) -> Option<NodeId> {
        None
    }

    /// Whether a quorum responded lately. A hint, like [`MetadataLog::is_leader`].
    fn has_quorum(&self) -> bool {
        true
    }

    /// Completes once this node has been without a quorum for that long; at once if it already has.
    async fn quorum_lost(&self, _loss: QuorumLoss) {
        std::future::pending().await
    }

    /// `None` while a barrier can be expected to pass soon.
    fn behind(&self) -> Option<Behind> {
        None
    }

    /// The last entry this node knows to be committed, applied or not. `None` while it knows of none.
    fn committed(&self) -> Option<LogIndex> {
        None
    }

    /// Tags that were set behind the entry `after` and up to what [`MetadataLog::read`] shows, at least. `None` when this
    /// node does not remember that far back: then the state itself has to be searched.
    fn tags_set_since(&self, _after: LogIndex) -> Option<Vec<SetTag>> {
        None
    }

    /// Whether [`MetadataLog::read`] shows a state that the cluster has or had, so that it may be served to those who are
    /// content with an old one. Not on a node that does not belong to the cluster yet, or any more.
    fn may_answer_alone(&self) -> bool {
        true
    }

    /// On the leader: how long ago `node` answered it. `None` on every other node, and when it has not answered this
    /// leader yet.
    fn silence(&self, _node: NodeId) -> Option<Duration> {
        None
    }
}

/// Whether the [`Archive`] continues this state's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// It does, or there is no archive.
    Own,
    /// This process has not written to it yet, or has another reason to doubt that its state is current.
    Unconfirmed,
    /// This state is a copy, or has a successor.
    Fenced,
}

/// A copy of the log outside the cluster, on which a single voter relies instead of on its disk.
#[async_trait]
pub trait Archive: Send + Sync + 'static {
    /// As last seen.
    fn ownership(&self) -> Ownership;
    /// Refuses if an entry could not be archived now.
    async fn check(&self) -> Result<(), LogError>;
    /// Returns once the log is archived through `index`.
    async fn confirm(&self, index: LogIndex) -> Result<(), LogError>;
}

/// For `Job::needing_quorum`.
pub fn quorum(log: &Arc<dyn MetadataLog>) -> impl Fn() -> bool + Send + Sync + use<> {
    let log = log.clone();
    move || log.has_quorum()
}

/// The condition of jobs that only the leader runs.
pub fn leading(log: &Arc<dyn MetadataLog>) -> impl Fn() -> bool + Send + Sync + use<> {
    let log = log.clone();
    move || log.is_leader() && log.has_quorum()
}

/// The condition of jobs that change something outside the cluster, which a copy of a data directory must not do.
pub fn leading_original(log: &Arc<dyn MetadataLog>) -> impl Fn() -> bool + Send + Sync + use<> {
    let (leads, log) = (leading(log), log.clone());
    move || leads() && log.ownership() == Ownership::Own
}

/// The number of applied entries besides the ticks of log time. It stays the same while a cluster is idle.
pub fn activity(view: &dyn MetadataView) -> Result<u64, ViewError> {
    let (_, ticks) = crate::query::time(view)?;
    Ok(view.applied().0.saturating_sub(ticks))
}

/// [`MetadataLog::read`] with a result.
pub fn read<T>(
    log: &dyn MetadataLog,
    reader: impl FnOnce(&dyn MetadataView) -> Result<T, ViewError>,
) -> Result<T, ViewError> {
    let mut reader = Some(reader);
    let mut result = None;
    log.read(&mut |view| {
        if let Some(reader) = reader.take() {
            result = Some(reader(view)?);
        }
        Ok(())
    })?;
    result.ok_or_else(|| {
        ViewError("internal error: the callback that reads the state was never called".into())
    })
}
