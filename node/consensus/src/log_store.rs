//! openraft's log storage over [`storage::log::LogStore`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, Stream};
use metadata::ids::LogIndex;
use metadata::mutant::Mutant;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use runtime::Age as _;
use storage::error::StorageError;
use storage::failpoints::hit;
use storage::log::{LogEnds, LogStore};
use storage::state::{Applied, StateStore};

use crate::error::StartError;
use crate::log_size::LogSize;
use crate::network::convert;
use crate::types::{LogEntry, LogId, TypeConfig, Vote};

/// Bytes of entries read at once: a message stays below 8 MiB unless a single entry is larger.
const READ_BYTES: usize = 4 << 20;
/// openraft queues 1,024 entries for `apply`, whatever their size. Larger commands than this wait in the log instead.
const QUEUED_COMMAND_BYTES: usize = 16 << 10;

/// The commit index is written at most this often. A node that restarts learns the rest from the leader.
const COMMITTED_INTERVAL: Duration = Duration::from_secs(1);

const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const WENT_BACK: &str = "went back";

/// The log of this node, as openraft wants it. Clones share the log.
#[derive(Clone)]
pub(crate) struct LogAdapter {
    log: Arc<dyn LogStore>,
    state: Arc<dyn StateStore>,
    size: Arc<LogSize>,
    appended: Arc<AtomicU64>,
    committed: Arc<Mutex<Option<Committed>>>,
}

/// The newest commit index, and when one was last written.
#[derive(Clone, Copy)]
struct Committed {
    newest: Option<LogId>,
    written_at: Instant,
}

impl LogAdapter {
    /// `state` is flushed before entries are purged. More than `max_bytes` of entries are an excess.
    pub(crate) fn new(
        log: Arc<dyn LogStore>,
        state: Arc<dyn StateStore>,
        max_bytes: u64,
    ) -> LogAdapter {
        let size = Arc::new(LogSize::new(max_bytes));
        LogAdapter {
            log,
            state,
            size,
            appended: Arc::default(),
            committed: Arc::default(),
        }
    }

    /// The highest index that this process has begun to append.
    pub(crate) fn appended(&self) -> LogIndex {
        LogIndex(self.appended.load(Ordering::SeqCst))
    }

    /// Counts the entries from before this start; to be called before any is appended. Reads all of them.
    pub(crate) fn count_entries(&self) -> Result<(), StorageError> {
        let mut next = self.purged()?.0 + 1;
        loop {
            let entries = self.log.read(next..u64::MAX, READ_BYTES)?;
            if entries.is_empty() {
                return Ok(());
            }
            for (index, entry) in entries {
                self.size.add(index, entry.len() as u64);
                next = index + 1;
            }
        }
    }

    /// Through which entry to purge when the log is longer than `times` its limit.
    pub(crate) fn excess(&self, times: u64) -> Option<u64> {
        self.size.excess(times)
    }

    /// The newest vote. It shows from the moment it is written, which is before it is synced and before any candidate
    /// hears of it.
    pub(crate) fn saved_vote(&self) -> io::Result<Option<Vote>> {
        let vote = self.log.hard_state(VOTE).map_err(io::Error::other)?;
        vote.map(convert::decode_vote).transpose()
    }

    /// Remembers the commit index. Returns true if it is time to write that index to the disk.
    fn note_committed(&self, newest: Option<LogId>) -> bool {
        let mut known = self.committed.lock();
        let recently = known
            .map(|known| known.written_at)
            .filter(|written_at| written_at.age() < COMMITTED_INTERVAL);
        *known = Some(Committed {
            newest,
            written_at: recently.unwrap_or_else(runtime::now),
        });
        recently.is_none()
    }

    /// Returns the ID of the last entry, even if that entry was purged.
    pub(crate) fn last_id(&self) -> io::Result<Option<LogId>> {
        let ends = self.log.ends().map_err(io::Error::other)?;
        match (ends.last, ends.purged) {
            (Some((_, entry)), _) => Ok(Some(convert::decode_entry(entry)?.log_id)),
            (None, Some((_, marker))) => convert::decode_log_id(&marker),
            (None, None) => Ok(None),
        }
    }

    /// How long the write or sync that runs now has taken.
    pub(crate) fn sync_age(&self) -> Duration {
        self.log.sync_age()
    }

    /// Whether nothing was ever written: no entry, no vote, no purge marker.
    pub(crate) fn is_empty(&self) -> Result<bool, StorageError> {
        Ok(!self.has_entries()? && self.log.hard_state(VOTE)?.is_none())
    }

    /// Whether there is, or was, an entry.
    pub(crate) fn has_entries(&self) -> Result<bool, StorageError> {
        let ends = self.log.ends()?;
        Ok(ends.purged.is_some() || ends.last.is_some())
    }

    /// The last entry, purged or not; 0 when there is none.
    pub(crate) fn last_index(&self) -> io::Result<u64> {
        let ends = self.log.ends().map_err(io::Error::other)?;
        let last = ends.last.or(ends.purged);
        Ok(last.map_or(0, |(index, _)| index))
    }

    /// Whether this log was found to lack what it had acknowledged.
    pub(crate) fn went_back(&self) -> Result<bool, StorageError> {
        let mark = self.log.hard_state(WENT_BACK)?;
        Ok(mark.is_some_and(|mark| *mark == [1]))
    }

    /// Durably: the next leader would not know, and this node might have elected it.
    pub(crate) fn set_went_back(&self, went_back: bool) -> Result<(), StorageError> {
        let mark = Bytes::copy_from_slice(&[went_back.into()]);
        self.log.set_hard_state(WENT_BACK, mark, true)
    }

    /// Through which entry the log was purged.
    pub(crate) fn purged(&self) -> Result<LogIndex, StorageError> {
        let purged = self.log.ends()?.purged;
        Ok(LogIndex(purged.map_or(0, |(index, _)| index)))
    }

    /// Refuses a state that lacks entries which the log no longer has: nothing here could bring them back, and
    /// a state with a hole would look like any other. Refuses also a log that is gone or older than the state: votes
    /// went with it, and a node that forgot a vote can elect a second leader.
    pub(crate) fn check_covered_by_state(&self) -> Result<(), StartError> {
        let applied = self.state.applied()?;
        let ends = self.log.ends()?;
        if self.voted_before(&applied)? || self.lacks_its_beginning(&ends)? {
            return Err(StartError::LogLost {
                applied: applied.index,
            });
        }
        let Some((purged, _)) = ends.purged else {
            return Ok(());
        };
        if !applied.log_id.is_empty() && applied.index.0 >= purged {
            return Ok(());
        }
        let (applied, purged) = (applied.index, LogIndex(purged));
        Err(StartError::StateTooOld { applied, purged })
    }

    /// Whether the vote is older than what was applied. A node votes, or follows a leader, before it applies anything
    /// of a term.
    fn voted_before(&self, applied: &Applied) -> Result<bool, StorageError> {
        let unreadable = |source| StorageError::Stream {
            action: "read the vote",
            source,
        };
        let Some(applied) = convert::decode_log_id(&applied.log_id).map_err(unreadable)? else {
            return Ok(false);
        };
        let vote = self.log.hard_state(VOTE)?.map(convert::decode_vote);
        let term = (vote.transpose().map_err(unreadable)?).map_or(0, |vote| vote.leader_id.term);
        Ok(term < applied.leader_id.term)
    }

    /// A log that was never purged begins with the entry that formed the cluster.
    fn lacks_its_beginning(&self, ends: &LogEnds) -> Result<bool, StorageError> {
        let (None, Some((last, _))) = (&ends.purged, &ends.last) else {
            return Ok(false);
        };
        let first = self.log.read(0..last + 1, 1)?;
        Ok(first.first().is_some_and(|(index, _)| *index > 0))
    }

    pub(crate) fn read_chunk(&self, range: Range<u64>) -> io::Result<Vec<LogEntry>> {
        let entries = self.log.read(range, READ_BYTES).map_err(io::Error::other)?;
        entries
            .into_iter()
            .map(|(_, bytes)| convert::decode_entry(bytes))
            .collect()
    }

    /// The entry with its command, if [`deferred`] has left that in the log.
    pub(crate) fn complete(&self, entry: LogEntry) -> io::Result<LogEntry> {
        if !matches!(&entry.payload, EntryPayload::Normal(command) if command.0.is_empty()) {
            return Ok(entry);
        }
        let stored = self.read_chunk(entry.index()..entry.index() + 1)?.pop();
        let stored = stored.filter(|stored| stored.log_id == entry.log_id);
        stored.ok_or_else(|| io::Error::other(format!("log entry {} is missing", entry.log_id)))
    }
}

/// Empties a large command. No real one is empty.
fn deferred(mut entry: LogEntry) -> LogEntry {
    if let EntryPayload::Normal(command) = &mut entry.payload
        && command.0.len() > QUEUED_COMMAND_BYTES
    {
        command.0 = Bytes::new();
    }
    entry
}

/// Runs what waits for a disk away from the async threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> io::Result<T> {
    runtime::blocking(work).await?.map_err(io::Error::other)
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogAdapter {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let mut range = bounds(&range);
        let mut entries = Vec::new();
        while !range.is_empty() {
            let chunk = self.read_chunk(range.clone())?;
            let Some(last) = chunk.last() else { break };
            range.start = last.index() + 1;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.read_chunk(start..end)
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<LogEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = self.clone();
        let chunks = stream::unfold(Some(bounds(&range)), move |range| {
            let log = log.clone();
            async move {
                let range = range.filter(|range| !range.is_empty())?;
                match log.read_chunk(range.clone()) {
                    Ok(chunk) => {
                        let rest = chunk.last().map(|last| last.index() + 1..range.end);
                        Some((
                            Vec::from_iter(chunk.into_iter().map(deferred).map(Ok)),
                            rest,
                        ))
                    }
                    Err(error) => Some((vec![Err(error)], None)),
                }
            }
        });
        Box::pin(futures::StreamExt::flat_map(chunks, stream::iter))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.saved_vote()
    }
}

impl RaftLogStorage<TypeConfig> for LogAdapter {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let ends = self.log.ends().map_err(io::Error::other)?;
        let purged = match ends.purged {
            Some((_, marker)) => convert::decode_log_id(&marker)?,
            None => None,
        };
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: self.last_id()?,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        hit("vote_before_write")?;
        let log = self.log.clone();
        let vote = convert::encode_vote(vote);
        blocking(move || log.set_hard_state(VOTE, vote, true)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if !self.note_committed(committed) {
            return Ok(());
        }
        let committed = committed.map_or_else(Bytes::new, |id| convert::encode_log_id(&id));
        let log = self.log.clone();
        blocking(move || log.set_hard_state(COMMITTED, committed, false)).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        if let Some(known) = *self.committed.lock() {
            return Ok(known.newest);
        }
        let committed = self.log.hard_state(COMMITTED).map_err(io::Error::other)?;
        convert::decode_log_id(&committed.unwrap_or_default())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<(u64, Bytes)> = entries
            .into_iter()
            .map(|entry| (entry.index(), convert::encode_entry(&entry)))
            .collect();
        let size_bytes: usize = entries.iter().map(|(_, bytes)| bytes.len()).sum();
        if let Some((last_index, _)) = entries.last() {
            self.size.add(*last_index, size_bytes as u64);
            self.appended.fetch_max(*last_index, Ordering::SeqCst);
        }
        if Mutant::UnsyncedEntries.is_on() {
            let appended = self.log.append(entries, Box::new(drop));
            callback.io_completed(Ok(()));
            return appended.map_err(io::Error::other);
        }
        let synced = Box::new(move |result: Result<(), StorageError>| {
            callback.io_completed(result.map_err(io::Error::other));
        });
        // Even a small write hangs on a frozen file system, and it must not block a thread that serves requests.
        let log = self.log.clone();
        blocking(move || log.append(entries, synced)).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let (log, first) = (self.log.clone(), last.map_or(0, |last| last.index + 1));
        let applied = self.state.applied().map_err(io::Error::other)?;
        // Appends are refused before this; it is the last guard of what may be the only copy.
        if !applied.log_id.is_empty() && first <= applied.index.0 {
            return Err(io::Error::other(format!(
                "refusing to truncate the log at index {first}: this node has already applied the \
                 entries through index {}",
                applied.index
            )));
        }
        blocking(move || log.truncate_from(first)).await
    }

    async fn purge(&mut self, through: LogId) -> io::Result<()> {
        let (log, state) = (self.log.clone(), self.state.clone());
        blocking(move || {
            // openraft purges only what the state has applied. Until the state is durable the entries are the
            // only durable copy of it (protocols.md 10.4), so this order must not change.
            state.flush()?;
            log.purge_through(through.index, convert::encode_log_id(&through))
        })
        .await?;
        self.size.purged(through.index);
        Ok(())
    }
}
