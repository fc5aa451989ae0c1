//! Detects that this node is stuck applying a log entry, and transfers leadership away. Heartbeats continue during such
//! a stall, so the node would otherwise stay the leader without completing any write.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::MetadataLog as _;
use parking_lot::{Mutex, MutexGuard};
use proto::raft as wire;
use runtime::Age as _;

use crate::catch_up::{STALLED_AFTER, STUCK_AFTER};
use crate::network::peers::Lane;
use crate::node::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A stalled leader transfers leadership once another voter has been ahead of it for this long. The delay is needed
/// because a large entry slows down every node, and the nodes finish applying it at slightly different times.
const OVERTAKEN_FOR: Duration = Duration::from_secs(4);

/// Tracks the batch of entries that is being applied. All clones share the same data.
#[derive(Clone, Default)]
pub(crate) struct Applying(Arc<Mutex<Batches>>);

#[derive(Default)]
struct Batches {
    current: Option<Work>,
    /// The time at which the last hang ended. A hang is a batch that took at least [`STUCK_AFTER`] to apply.
    stuck_until: Option<Instant>,
}

#[derive(Clone)]
struct Work {
    since: Instant,
    /// The index of the entry being applied. While the batch is written to the state store, this is the batch's last
    /// entry.
    index: LogIndex,
    command: String,
}

impl Applying {
    pub(crate) fn note(&self, index: LogIndex, command: String) {
        let work = &mut self.lock().current;
        let since = work.as_ref().map_or_else(runtime::now, |work| work.since);
        *work = Some(Work {
            since,
            index,
            command,
        });
    }

    pub(crate) fn end(&self) {
        self.end_at(runtime::now());
    }

    fn end_at(&self, now: Instant) {
        let mut batches = self.lock();
        let ended = batches.current.take();
        if ended.is_some_and(|work| now - work.since >= STUCK_AFTER) {
            batches.stuck_until = Some(now);
        }
    }

    pub(crate) fn stuck_until(&self) -> Option<Instant> {
        self.lock().stuck_until
    }

    pub(crate) fn age(&self) -> Duration {
        self.lock()
            .current
            .as_ref()
            .map_or(Duration::ZERO, |work| work.since.age())
    }

    fn lock(&self) -> MutexGuard<'_, Batches> {
        self.0.lock()
    }
}

impl RaftNode {
    pub(crate) async fn watch_apply_forever(&self) {
        loop {
            self.tasks.jobs().pause(POLL_INTERVAL).await;
            let applied = self.applied();
            let (mut overtaken_at, mut is_logged) = (None::<Instant>, false);
            // Followers run this check too, so that a stalled follower that wins an election transfers leadership at
            // once.
            while self.applying.age() >= POLL_INTERVAL && self.applied() == applied {
                let work = self.applying.lock().current.clone();
                if let Some(work) =
                    work.filter(|work| !is_logged && work.since.age() >= STALLED_AFTER)
                {
                    tracing::warn!(
                        log_index = work.index.0,
                        command = work.command,
                        "stalled while applying a log entry"
                    );
                    is_logged = true;
                }
                if let Some(voter) = self.voter_ahead_of(applied).await
                    && overtaken_at.get_or_insert_with(runtime::now).age() >= OVERTAKEN_FOR
                    && self.is_leader()
                {
                    match self
                        .transfer_leadership(Some(voter), runtime::now() + STALLED_AFTER)
                        .await
                    {
                        Ok(leader) => {
                            tracing::warn!(%leader, "transferred leadership because this node is stalled")
                        }
                        Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the voter with the highest applied index, if that index is greater than `applied`.
    async fn voter_ahead_of(&self, applied: LogIndex) -> Option<NodeId> {
        let (peers, me) = (&self.cluster.peers, self.options.node);
        if !self.is_voter(me) {
            return None;
        }
        let ask = async |node: NodeId| {
            let mut client = peers
                .client(Lane::Control, node, &self.cluster.address_of_member(node)?)
                .ok()?;
            let asked = client.standing(peers.request(node, wire::StandingRequest {}));
            let response = tokio::time::timeout(self.options.election_timeout_max, asked).await;
            Some((response.ok()?.ok()?.into_inner().applied_index, node))
        };
        let voters = self.cluster.raft.voter_ids().map(NodeId);
        let asked = Vec::from_iter(voters.filter(|node| *node != me).map(ask));
        let furthest = join_all(asked).await.into_iter().flatten().max();
        furthest
            .filter(|(index, _)| *index > applied.0)
            .map(|(_, node)| node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_batch_is_remembered_although_nobody_looked_meanwhile() {
        let applying = Applying::default();
        let ends = [STALLED_AFTER, STUCK_AFTER, Duration::ZERO].map(|took| {
            applying.note(LogIndex(1), String::new());
            let end = runtime::now() + took;
            applying.end_at(end);
            (end, applying.stuck_until())
        });
        let stuck = Some(ends[1].0);
        assert_eq!(ends.map(|(_, until)| until), [None, stuck, stuck]);
    }
}
