//! Detects that this node has applied different log entries than its leader.
//!
//! Raft prevents this only as long as a majority keeps the entries that it has acknowledged. If two of three machines
//! are reverted to disk snapshots, they elect a leader that lacks committed entries, and openraft would assume that the
//! third node's applied entries match the leader's.
//!
//! Before Raft sees an append request, this module compares the request's log IDs, its checksum and any resent entries
//! with the entries that this node has applied. The checks take constant time unless entries are resent. For a
//! snapshot, the module compares the snapshot's log ID, and the checksums that its history records around gaps such as
//! elections.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use metadata::history::{self, Checksum, Gaps};
use metadata::ids::LogIndex;
use metadata::view::ViewError;
use openraft::raft::AppendEntriesRequest;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::node::RaftNode;
use crate::types::{LogId, TypeConfig};

/// The number of recent checksums to keep. It exceeds both the size of one applied batch and the number of entries that
/// a follower can apply ahead of its leader.
const CHECKSUMS_KEPT: usize = 4096;

/// The last applied log ID and the checksums of recently applied entries. All clones share the same data.
#[derive(Clone, Default)]
pub(crate) struct History {
    known: Arc<Mutex<Known>>,
    /// A log index at which this node differs from the leader, or `None` if no difference has been found.
    diverged: watch::Sender<Option<LogIndex>>,
}

#[derive(Default)]
struct Known {
    applied: Option<LogId>,
    /// The checksums of the most recently applied commands, in log order.
    checksums: VecDeque<Checksum>,
    /// A checksum that was received from the leader. It is compared with this node's checksum once this node has
    /// applied the same log index.
    expected: Option<Checksum>,
    is_forgotten: bool,
}

impl Known {
    /// Returns whether this node's checksum at the log index of `theirs` equals `theirs`, or `None` if this node has
    /// not applied that index yet. A checksum that is too old to compare counts as equal, since a later checksum will
    /// reveal any difference.
    fn has(&self, theirs: Checksum) -> Option<bool> {
        self.applied
            .filter(|applied| applied.index >= theirs.index)?;
        let found = self
            .checksums
            .binary_search_by_key(&theirs.index, |own| own.index);
        Some(found.map_or_else(|place| place == 0, |place| self.checksums[place] == theirs))
    }
}

impl History {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }

    /// Resets the history after the state was opened or a snapshot was installed.
    pub(crate) fn reset(&self, applied: Option<LogId>, checksum: Option<Checksum>) {
        *self.known() = Known {
            applied,
            checksums: checksum.into_iter().collect(),
            ..Known::default()
        };
    }

    /// Records a batch of applied entries. Call this before readers are notified of the batch.
    pub(crate) fn extend(&self, applied: LogId, checksums: Vec<Checksum>) {
        let mut known = self.known();
        known.applied = Some(applied);
        known.checksums.extend(checksums);
        let excess = known.checksums.len().saturating_sub(CHECKSUMS_KEPT);
        known.checksums.drain(..excess);
        if let Some(expected) = known.expected.take() {
            self.compare_with(&mut known, expected);
        }
    }

    pub(crate) fn latest(&self) -> Option<Checksum> {
        self.known().checksums.back().copied()
    }

    fn compare(&self, theirs: Checksum) {
        self.compare_with(&mut self.known(), theirs);
    }

    fn compare_with(&self, known: &mut Known, theirs: Checksum) {
        match known.has(theirs) {
            // Keep the oldest checksum that is waiting to be compared. If each new checksum replaced the waiting
            // checksum, a node that always lags would never get to compare one.
            None => known.expected = known.expected.or(Some(theirs)),
            Some(true) => {}
            Some(false) => self.diverge(theirs.index),
        }
    }

    fn diverge(&self, index: u64) {
        self.diverged
            .send_modify(|at| *at = at.or(Some(LogIndex(index))));
    }

    /// Marks this node as diverged because the cluster has no record of its registration. The cluster's log must then
    /// differ from this node's at or before `applied`.
    pub(crate) fn note_forgotten(&self, applied: LogIndex) {
        self.known().is_forgotten = true;
        self.diverge(applied.0);
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.diverged.borrow().is_some()
    }
}

/// Returns true if both log IDs can be in the same log. Within one log, the leader ID never decreases as the index
/// grows.
fn fit_one_log(one: LogId, other: LogId) -> bool {
    one.leader_id == other.leader_id
        || one.leader_id.cmp(&other.leader_id) == one.index.cmp(&other.index)
}

impl RaftNode {
    /// Waits until this node finds that it has applied different entries than the leader, and returns an index at which
    /// they differ. The node then refuses its peers and all reads. It must stop, because it may hold the only copy of
    /// acknowledged writes.
    pub async fn diverged(&self) -> LogIndex {
        let mut diverged = self.history.diverged.subscribe();
        let found = diverged.wait_for(Option::is_some).await.map(|at| *at);
        // The wait cannot fail, because `self` owns the sender.
        found.ok().flatten().unwrap_or_default()
    }

    /// Returns true if [`RaftNode::diverged`] completed because the cluster has no record of this node.
    pub fn is_forgotten(&self) -> bool {
        self.history.known().is_forgotten
    }

    /// Returns true if the append request is consistent with the entries that this node has applied.
    pub(crate) fn shares_history(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        checksum: Option<Checksum>,
    ) -> io::Result<bool> {
        checksum
            .into_iter()
            .for_each(|theirs| self.history.compare(theirs));
        let applied = self.history.known().applied;
        if let Some(applied) = applied
            && let Some(index) = self.first_conflict(applied, request)?
            // Ignore conflicts with a deposed leader, because a newer leader may have replaced its entries. The saved
            // vote shows whether there is a newer leader, because a leader's vote is saved before any of its entries
            // are applied.
            && self.log.saved_vote()?.is_none_or(|vote| vote.leader_id <= request.vote.leader_id)
        {
            self.history.diverge(index);
        }
        Ok(!self.history.has_diverged())
    }

    /// Returns true if a snapshot that ends at `last` is consistent with the entries that this node has applied. The
    /// snapshot must come from a current leader.
    pub(crate) fn shares_snapshot(
        &self,
        last: LogId,
        gaps: Option<&Gaps>,
    ) -> Result<bool, ViewError> {
        let applied = self.history.known().applied;
        let mut fork = applied
            .filter(|applied| !fit_one_log(last, *applied))
            .map(|applied| applied.index);
        if let (None, Some(gaps)) = (fork, gaps) {
            fork = metadata::log::read(self, |view| {
                // Skip a snapshot that is not ahead of this node. Raft ignores such a snapshot anyway. This node's
                // history may also have newer gaps, which would make the two histories seem to have diverged.
                if view.applied().0 >= last.index {
                    Ok(None)
                } else {
                    history::fork(view, gaps)
                }
            })?;
        }
        fork.into_iter()
            .for_each(|index| self.history.diverge(index));
        Ok(!self.history.has_diverged())
    }

    fn first_conflict(
        &self,
        applied: LogId,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<Option<u64>> {
        let mut ids = request
            .prev_log_id
            .into_iter()
            .chain(request.entries.iter().map(|entry| entry.log_id));
        if let Some(id) = ids.find(|id| !fit_one_log(*id, applied)) {
            return Ok(Some(id.index));
        }
        // Compare the entries themselves too. Voters whose disks were rolled back can elect the same leader in the same
        // term again, which gives different entries the same log ID.
        let Some(first) = request
            .entries
            .first()
            .filter(|first| first.log_id.index <= applied.index)
        else {
            return Ok(None);
        };
        let end = (first.log_id.index + request.entries.len() as u64).min(applied.index + 1);
        let own = self.log.read_chunk(first.log_id.index..end)?;
        let theirs = |index: u64| {
            request
                .entries
                .get(usize::try_from(index - first.log_id.index).ok()?)
        };
        let differing = own
            .iter()
            .find(|own| theirs(own.log_id.index).is_some_and(|theirs| theirs != *own));
        Ok(differing.map(|own| own.log_id.index))
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::types::LeaderId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId::new(term, 1).to_committed(), index)
    }

    fn sum(index: u64, hash: u64) -> Checksum {
        Checksum { index, hash }
    }

    #[test]
    fn log_ids_fit_if_leaders_and_indexes_agree_on_the_order() {
        let fits = [
            (3, 1),
            (3, 99),
            (2, 9),
            (4, 11),
            (2, 10),
            (2, 11),
            (4, 10),
            (4, 9),
        ]
        .map(|(term, index)| fit_one_log(id(term, index), id(3, 10)));
        assert_eq!(fits, [true, true, true, true, false, false, false, false]);
    }

    #[test]
    fn a_checksum_is_compared_now_or_when_its_index_is_applied() {
        for (theirs, now, later) in [
            (sum(10, 1), false, false),
            (sum(9, 7), false, false),
            (sum(10, 7), true, true),
            (sum(11, 1), true, true),
            (sum(13, 2), false, false),
            (sum(13, 7), false, true),
        ] {
            let history = History::default();
            history.reset(Some(id(1, 11)), Some(sum(10, 1)));
            history.compare(theirs);
            history.compare(sum(99, 0));
            assert_eq!(history.has_diverged(), now, "{theirs:?}");
            history.extend(id(1, 14), vec![sum(13, 2), sum(14, 3)]);
            assert_eq!(history.has_diverged(), later, "{theirs:?}");
        }
    }
}
