//! Delays append requests that are not urgent, to send fewer messages.
//!
//! An append that only carries a commit index is replaced by the next append, and an idle learner receives its entries
//! in batches. This is safe because Raft tolerates any delay. A peer that has recently sent a read or a proposal needs
//! the commit index, so its appends are not delayed.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use metadata::ids::NodeId;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use trust::Bearer;

use crate::types::TypeConfig;

const COMMIT_DELAY: Duration = Duration::from_millis(20);
const LEARNER_INTERVAL: Duration = Duration::from_millis(50);
/// After a peer has sent a read or a proposal, appends to that peer are not delayed for this long, so that the peer
/// learns of the resulting commit at once.
const WAITING_FOR: Duration = Duration::from_millis(100);
/// A batch of this size means that the learner is lagging, so the next batch is sent without delay.
const BACKLOG_ENTRIES: usize = 32;
const BACKLOG_BYTES: usize = 256 << 10;

type Append = AppendEntriesRequest<TypeConfig>;

/// The peers that have recently sent this node a read or a proposal.
#[derive(Default)]
pub(crate) struct Waiting {
    /// The time of each peer's last request. Without TLS the caller is unknown, so the request is stored under `None`
    /// and counts for every peer.
    asked: Mutex<HashMap<Option<NodeId>, Instant>>,
    changed: Notify,
}

impl Waiting {
    pub(super) fn note(&self, caller: Option<Bearer>) {
        let node = match caller {
            Some(Bearer::Node(node)) => Some(NodeId(node)),
            Some(Bearer::Operator) | None => None,
        };
        self.asked.lock().insert(node, Instant::now());
        self.changed.notify_waiters();
    }

    fn waits(&self, node: NodeId) -> bool {
        let asked = self.asked.lock();
        let last = asked.get(&Some(node)).max(asked.get(&None));
        last.is_some_and(|last| last.elapsed() < WAITING_FOR)
    }

    /// Sleeps until `deadline`. Returns early if `node` sends, or has recently sent, a read or a proposal.
    async fn hold(&self, node: NodeId, deadline: Instant) {
        loop {
            let changed = self.changed.notified();
            if Instant::now() >= deadline || self.waits(node) {
                return;
            }
            let _ = tokio::time::timeout_at(deadline, changed).await;
        }
    }
}

struct Pace<S, F> {
    input: futures::stream::Fuse<S>,
    waiting: Arc<Waiting>,
    node: NodeId,
    is_voter: F,
    /// The earliest time for the next append. It is `None` before the first append. The first append is never delayed,
    /// because it finds the end of the peer's log.
    next_at: Option<Instant>,
}

/// Wraps `input` in a stream that delays appends that are not urgent, and drops empty appends that a newer append
/// replaces.
pub(super) fn paced(
    input: impl Stream<Item = Append> + Unpin,
    waiting: Arc<Waiting>,
    node: NodeId,
    is_voter: impl Fn() -> bool,
) -> impl Stream<Item = Append> {
    let pace = Pace {
        input: input.fuse(),
        waiting,
        node,
        is_voter,
        next_at: None,
    };
    futures::stream::unfold(
        pace,
        |mut pace| async move { Some((pace.next().await?, pace)) },
    )
}

impl<S: Stream<Item = Append> + Unpin, F: Fn() -> bool> Pace<S, F> {
    async fn next(&mut self) -> Option<Append> {
        if let Some(at) = self.next_at {
            self.waiting.hold(self.node, at).await;
        }
        let mut append = self.input.next().await?;
        let mut held = pin!(self.waiting.hold(self.node, Instant::now() + COMMIT_DELAY));
        while append.entries.is_empty() && self.next_at.is_some() {
            tokio::select! {
                biased;
                () = &mut held => break,
                newer = self.input.next() => match newer {
                    Some(newer) => append = newer,
                    None => break,
                },
            }
        }
        let is_batched = !is_backlog(&append) && !(self.is_voter)();
        self.next_at = Some(Instant::now() + LEARNER_INTERVAL * u32::from(is_batched));
        Some(append)
    }
}

fn is_backlog(append: &Append) -> bool {
    let bytes = append.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    append.entries.len() >= BACKLOG_ENTRIES || bytes.sum::<usize>() >= BACKLOG_BYTES
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::types::{LogEntry, Vote};

    const PEER: u64 = 2;

    /// Offers appends with so many entries at these milliseconds, while a node asks at its own. Returns those that were sent.
    async fn sent(
        is_voter: bool,
        offered: &[(u64, usize)],
        asks: Option<(u64, u64)>,
    ) -> Vec<(u128, usize)> {
        let (start, waiting) = (Instant::now(), Arc::new(Waiting::default()));
        let at = |ms| tokio::time::sleep_until(start + Duration::from_millis(ms));
        let (sender, input) = mpsc::unbounded_channel();
        let offer = async move {
            for (ms, entries) in offered {
                at(*ms).await;
                let blank = |_| {
                    LogEntry::new_blank(crate::network::convert::log_id_from_wire(
                        Default::default(),
                    ))
                };
                let append = Append {
                    vote: Vote::new_committed(1, 1),
                    prev_log_id: None,
                    entries: (0..*entries).map(blank).collect(),
                    leader_commit: None,
                };
                sender.send(append).unwrap();
            }
            at(1000).await;
        };
        let ask = async {
            if let Some((ms, node)) = asks {
                at(ms).await;
                waiting.note(Some(Bearer::Node(node)));
            }
        };
        let output = paced(
            UnboundedReceiverStream::new(input),
            waiting.clone(),
            NodeId(PEER),
            || is_voter,
        );
        let output = output.map(|append| (start.elapsed().as_millis(), append.entries.len()));
        tokio::join!(output.collect(), offer, ask).0
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_travels_with_the_next_entry_unless_the_peer_waits_for_it() {
        let image = [(0, 0), (2, 1), (4, 0), (6, 1), (8, 0), (10, 0)];
        let held = [(0, 0), (2, 1), (6, 1), (28, 0)];
        assert_eq!(sent(true, &image, None).await, held);
        assert_eq!(sent(true, &image, Some((5, PEER + 1))).await, held);
        assert_eq!(
            sent(true, &image, Some((5, PEER))).await,
            [(0, 0), (2, 1), (5, 0), (6, 1), (8, 0), (10, 0)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_learner_gets_a_batch_at_a_time_unless_it_is_behind_or_waits() {
        assert_eq!(
            sent(false, &[(0, 1), (2, 40), (2, 1)], None).await,
            [(0, 1), (50, 40), (50, 1)]
        );
        assert_eq!(
            sent(false, &[(0, 1), (2, 1), (9, 1)], Some((5, PEER))).await,
            [(0, 1), (5, 1), (9, 1)]
        );
    }
}
