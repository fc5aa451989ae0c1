//! Copying a blob to other nodes while it arrives.
//!
//! ```text
//! start_spread   peers chosen as the rule of the repository wants them; bytes flow as they arrive
//! finish         the digest is known: every peer verifies, syncs, pins, acknowledges; returns at W copies, or as
//!                many as the rule asks for
//!                (the caller makes its own copy durable meanwhile)
//! CommitBlob     proposed by the caller, with the holders that `finish` returned
//! stragglers     copies that come later are pinned under the repair ticket, then counted by the log
//! ```
//!
//! Dropping a [`Spread`] before `stragglers` abandons every copy that is still on its way.

mod coordinator;
mod copy;
mod lane;
mod relay;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use metadata::ids::{NodeId, TicketId};
use metadata::placement::Tally;
use oci::{Algorithm, RepositoryName};
use storage::blob::StagedReader;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use self::coordinator::{Coordinator, LOOK_AROUND, Progress, Settlement};
use self::copy::Source;
use crate::Replication;
use crate::error::ReplicationError;
use crate::peers::PushEnd;
use crate::state::{self, Target};

/// Copies that were durable when [`Spread::finish`] returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// Other nodes on which the blob is durable and pinned; this node is not among them. For `CommitBlob`.
    pub holders: Vec<NodeId>,
    /// Whether the copy on this node counts, too; not when it drained or was down as the upload began, nor outside the
    /// regions of the repository.
    pub counts_own: bool,
    /// Nodes that still receive it. For `CommitBlob`.
    pub stragglers: u32,
}

/// A blob on its way to other nodes.
pub struct Spread {
    replication: Arc<Replication>,
    repository: RepositoryName,
    end: watch::Sender<Option<PushEnd>>,
    progress: watch::Receiver<Progress>,
    settle: Option<oneshot::Sender<Settlement>>,
    counted: Vec<NodeId>,
    /// What held at the start; the number of copies on their way follows from it.
    counts_own: bool,
}

impl Replication {
    /// Starts copying a blob that is still arriving. `key` chooses among the peers that the rule of the repository allows:
    /// anything that differs from blob to blob, because the digest is not known yet. Nothing is sent before the blob outgrows
    /// `ReplicationOptions::small_max_bytes` or its end is known.
    ///
    /// With one copy per blob this does nothing, and [`Spread::finish`] returns at once.
    ///
    /// # Errors
    /// [`ReplicationError::State`].
    pub fn start_spread(
        self: &Arc<Self>,
        source: StagedReader,
        algorithm: Algorithm,
        repository: &RepositoryName,
        key: &[u8],
    ) -> Result<Spread, ReplicationError> {
        self.start(
            Source::Staged {
                reader: source,
                algorithm,
            },
            repository,
            key,
        )
    }

    /// The same for a small blob that is in memory as a whole; it is sent when [`Spread::finish`] tells its digest.
    ///
    /// # Errors
    /// [`ReplicationError::State`].
    pub fn spread_small(
        self: &Arc<Self>,
        body: Bytes,
        repository: &RepositoryName,
        key: &[u8],
    ) -> Result<Spread, ReplicationError> {
        self.start(Source::Body(body), repository, key)
    }

    fn start(
        self: &Arc<Self>,
        source: Source,
        repository: &RepositoryName,
        key: &[u8],
    ) -> Result<Spread, ReplicationError> {
        let target = state::target(self.log.as_ref(), repository)?;
        let counts_own = target.counts_own();
        let (end, end_seen) = watch::channel(None);
        let (publish, progress) = watch::channel(Progress::default());
        let mut settle = None;
        let own: Vec<NodeId> = counts_own
            .then_some(self.log.node_id())
            .into_iter()
            .collect();
        if target.missing(&own) > 0 || !target.acknowledged(&own).is_met() {
            let (settle_sender, settled) = oneshot::channel();
            settle = Some(settle_sender);
            let coordinator = Coordinator::new(
                self.clone(),
                source,
                repository.clone(),
                key.to_vec(),
                target,
                end_seen,
                publish,
            );
            self.shutdown.spawn("blob copies", coordinator.run(settled));
        }
        Ok(Spread {
            replication: self.clone(),
            repository: repository.clone(),
            end,
            progress,
            settle,
            counted: Vec::new(),
            counts_own,
        })
    }
}

impl Spread {
    /// Tells the peers how the blob ends and waits until as many copies are durable as the rule of the repository asks
    /// for, counting the one the caller makes itself meanwhile where that counts. Waits a little longer for copies that
    /// are almost there.
    ///
    /// May be called again after an error, with the same end: peers that failed are tried anew.
    /// Cancel safe.
    ///
    /// # Errors
    /// [`ReplicationError::TooFewCopies`] after `ReplicationOptions::copies_timeout`, [`ReplicationError::NodesDown`]
    /// and [`ReplicationError::NodesFull`] at once.
    pub async fn finish(&mut self, end: PushEnd) -> Result<Copies, ReplicationError> {
        let target = state::target(self.replication.log.as_ref(), &self.repository)?;
        let _wait = runtime::Awaited::Peer.begin();
        self.end.send_replace(Some(end));
        // A node that came back meanwhile counts its copy, too: it is pinned. One that left meanwhile counts it still.
        self.counts_own |= target.counts_own();
        let target = self.wait_for_enough(target).await?;
        let linger = self.replication.options.linger;
        let mut progress = self.progress.clone();
        let missing = |now: &Progress| target.missing(&self.with_own(&now.durable));
        let almost = progress.wait_for(|now| now.running == 0 || missing(now) == 0);
        // Neither the timeout nor a coordinator that stopped matters: enough copies are durable.
        let _ = timeout(linger, almost).await;
        let now = self.progress.borrow().clone();
        let stragglers = now.running.min(missing(&now));
        self.counted = now.durable.clone();
        Ok(Copies {
            stragglers,
            holders: now.durable,
            counts_own: self.counts_own,
        })
    }

    fn with_own(&self, durable: &[NodeId]) -> Vec<NodeId> {
        let own = self.counts_own.then(|| self.replication.log.node_id());
        durable.iter().copied().chain(own).collect()
    }

    /// After `CommitBlob`: lets the copies that are still on their way be counted later, under the repair ticket it
    /// answered. Without a ticket they are abandoned. The work goes on in the background; it is bounded, and the
    /// ticket is closed at its end.
    pub fn stragglers(mut self, repair_ticket: Option<TicketId>) {
        if let (Some(ticket), Some(settle)) = (repair_ticket, self.settle.take()) {
            let settlement = Settlement {
                counted: self.counted,
                ticket,
                end: self.end,
            };
            // A coordinator that is gone was stopped by the shutdown; the ticket expires on its own.
            let _ = settle.send(settlement);
        }
    }

    /// Whether the push would have too few copies even if every node that is not full made one.
    fn lacks_space(&self, target: &Target, now: &Progress) -> bool {
        if now.full.is_empty() {
            return false;
        }
        let mut possible = BTreeSet::from_iter(target.topology.up());
        possible.retain(|node| !now.full.contains(node));
        possible.extend(self.with_own(&now.durable));
        !target.acknowledged(&Vec::from_iter(possible)).is_met()
    }

    async fn wait_for_enough(&self, mut target: Target) -> Result<Target, ReplicationError> {
        let limit = self.replication.options.copies_timeout;
        let mut progress = self.progress.clone();
        let tally =
            |target: &Target, now: &Progress| target.acknowledged(&self.with_own(&now.durable));
        if !tally(&target, &self.progress.borrow()).is_met() {
            // A node is held to be down after minutes: nobody waits for it. The copies that can be made go on.
            self.replication
                .check_needed_nodes(&target.topology, target.rule())?;
        }
        let mut deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            let enough = progress
                .wait_for(|now| tally(&target, now).is_met() || self.lacks_space(&target, now));
            let waited = timeout_at(deadline.min(Instant::now() + LOOK_AROUND), enough).await;
            match waited.map(|seen| seen.map(|now| now.clone())) {
                Ok(Ok(now)) if tally(&target, &now).is_met() => return Ok(target),
                Ok(Ok(now)) => return Err(ReplicationError::NodesFull(now.full)),
                Ok(Err(_)) if self.settle.is_some() => return Err(ReplicationError::ShuttingDown),
                Ok(Err(_)) => break,
                // Nodes register and regions are lost during this wait.
                Err(_) => target = state::target(self.replication.log.as_ref(), &self.repository)?,
            }
            // A client beside this node is done long before a slow link is, so the timeout counts from the last progress.
            let moved_at = self.progress.borrow().moved_at;
            deadline = moved_at.map_or(deadline, |moved| deadline.max(moved + limit));
        }
        let Tally { reached, wanted } = tally(&target, &self.progress.borrow());
        Err(ReplicationError::TooFewCopies { reached, wanted })
    }
}
