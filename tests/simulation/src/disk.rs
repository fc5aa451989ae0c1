//! The memory stores, with what a crash takes from them.

use std::collections::VecDeque;
use std::io::Read;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use metadata::changes::Changes;
use metadata::view::{MetadataView, ViewError};
use storage::error::StorageError;
use storage::log::{LogEnds, LogStore, Synced};
use storage::memory::{MemoryLogStore, MemoryStateStore};
use storage::state::{Applied, StateCheckpoint, StateStore};

use crate::lock;

/// The time of a sync.
const SYNC_MS: Range<u64> = 1..8;
/// The time of a slow sync, which stays well below an election timeout.
const SLOW_SYNC_MS: Range<u64> = 50..500;
/// The share of the syncs that are slow on a disk with slow syncs.
const SLOW_SYNC_SHARE: f64 = 0.3;

#[derive(Clone)]
enum Write {
    Append(Vec<(u64, Bytes)>),
    Truncate(u64),
    Purge(u64, Bytes),
    Set(String, Bytes),
}

impl Write {
    fn apply(self, log: &MemoryLogStore) -> Result<(), StorageError> {
        match self {
            Write::Append(entries) => log.append(entries, Box::new(drop)),
            Write::Truncate(index) => log.truncate_from(index),
            Write::Purge(index, marker) => log.purge_through(index, marker),
            Write::Set(name, value) => log.set_hard_state(&name, value, true),
        }
    }
}

/// A Raft log whose writes become durable in order, as in a write-ahead log.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<LogParts>);

#[derive(Default)]
struct LogParts {
    visible: MemoryLogStore,
    journal: Mutex<Journal>,
    has_slow_syncs: bool,
}

#[derive(Default)]
struct Journal {
    writes: Vec<Write>,
    /// So many of them are durable.
    synced: usize,
    waiting: VecDeque<Synced>,
}

impl Log {
    pub(crate) fn new(has_slow_syncs: bool) -> Log {
        Log(Arc::new(LogParts {
            has_slow_syncs,
            ..LogParts::default()
        }))
    }

    fn write(&self, write: Write, sync: bool) -> Result<(), StorageError> {
        write.clone().apply(&self.0.visible)?;
        let mut journal = lock(&self.0.journal);
        journal.writes.push(write);
        if sync {
            journal.synced = journal.writes.len();
        }
        Ok(())
    }

    /// What the next process finds. A power loss keeps only the first few of the writes that were not synced.
    pub(crate) fn after_crash(&self, is_powered: bool) -> Result<Log, StorageError> {
        let (journal, next) = (lock(&self.0.journal), Log::new(self.0.has_slow_syncs));
        let all = journal.writes.len();
        let kept = if is_powered {
            all
        } else {
            rand::random_range(journal.synced..=all)
        };
        for write in &journal.writes[..kept] {
            next.write(write.clone(), true)?;
        }
        Ok(next)
    }

    async fn sync(self) {
        let is_slow = self.0.has_slow_syncs && rand::random_bool(SLOW_SYNC_SHARE);
        let range_ms = if is_slow { SLOW_SYNC_MS } else { SYNC_MS };
        tokio::time::sleep(Duration::from_millis(rand::random_range(range_ms))).await;
        let waiting = {
            let mut journal = lock(&self.0.journal);
            journal.synced = journal.writes.len();
            std::mem::take(&mut journal.waiting)
        };
        waiting.into_iter().for_each(|synced| synced(Ok(())));
    }
}

impl LogStore for Log {
    fn ends(&self) -> Result<LogEnds, StorageError> {
        self.0.visible.ends()
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<(u64, Bytes)>, StorageError> {
        self.0.visible.read(range, max_bytes)
    }

    fn append(&self, entries: Vec<(u64, Bytes)>, synced: Synced) -> Result<(), StorageError> {
        self.write(Write::Append(entries), false)?;
        let mut journal = lock(&self.0.journal);
        if journal.waiting.is_empty() {
            tokio::spawn(self.clone().sync());
        }
        journal.waiting.push_back(synced);
        Ok(())
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.write(Write::Truncate(index), true)
    }

    fn purge_through(&self, index: u64, marker: Bytes) -> Result<(), StorageError> {
        self.write(Write::Purge(index, marker), false)
    }

    fn hard_state(&self, name: &str) -> Result<Option<Bytes>, StorageError> {
        self.0.visible.hard_state(name)
    }

    fn set_hard_state(&self, name: &str, value: Bytes, sync: bool) -> Result<(), StorageError> {
        self.write(Write::Set(name.to_owned(), value), sync)
    }

    fn sync_age(&self) -> Duration {
        Duration::ZERO
    }
}

/// A state that is durable only as of its last flush.
#[derive(Default)]
pub(crate) struct State {
    visible: MemoryStateStore,
    flushed: Mutex<Option<Box<dyn StateCheckpoint>>>,
    /// Counts the commits of a [forgetful](crate::plan::Planted::ForgetfulState) state.
    forgetful: Option<AtomicU64>,
}

impl State {
    pub(crate) fn new(is_forgetful: bool) -> State {
        State {
            forgetful: is_forgetful.then(AtomicU64::default),
            ..State::default()
        }
    }

    pub(crate) fn after_crash(&self) -> Result<State, StorageError> {
        let next = State::new(self.forgetful.is_some());
        if let Some(flushed) = &*lock(&self.flushed) {
            let mut bytes = Vec::new();
            flushed.export(&mut bytes)?;
            next.install(&mut bytes.as_slice())?;
        }
        Ok(next)
    }

    /// [`StateStore::read`] with a result.
    pub(crate) fn look<T>(
        &self,
        query: impl Fn(&dyn MetadataView) -> Result<T, ViewError>,
    ) -> anyhow::Result<T> {
        let mut found = None;
        self.read(&mut |view| query(view).map(|value| found = Some(value)))?;
        found.ok_or_else(|| anyhow::anyhow!("the state was not read"))
    }
}

impl StateStore for State {
    fn applied(&self) -> Result<Applied, StorageError> {
        self.visible.applied()
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        self.visible.read(reader)
    }

    fn commit(&self, mut changes: Changes, applied: Applied) -> Result<(), StorageError> {
        if let Some(commits) = &self.forgetful
            && commits.fetch_add(1, Ordering::Relaxed) % 10 == 9
        {
            changes.pop_last();
        }
        self.visible.commit(changes, applied)
    }

    fn flush(&self) -> Result<(), StorageError> {
        *lock(&self.flushed) = Some(self.visible.checkpoint()?);
        Ok(())
    }

    fn checkpoint(&self) -> Result<Box<dyn StateCheckpoint>, StorageError> {
        self.visible.checkpoint()
    }

    fn left_checkpoint(&self) -> Option<Box<dyn StateCheckpoint>> {
        None
    }

    fn install(&self, source: &mut dyn Read) -> Result<Applied, StorageError> {
        let applied = self.visible.install(source)?;
        self.flush()?;
        Ok(applied)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn last(log: &Log) -> u64 {
        log.ends().unwrap().last.unwrap().0
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_power_loss_takes_entries_and_only_unsynced_ones() {
        let log = Log::default();
        let (synced, has_synced) = tokio::sync::oneshot::channel();
        log.append(
            vec![(1, Bytes::new())],
            Box::new(|outcome| drop(synced.send(outcome))),
        )
        .unwrap();
        has_synced.await.unwrap().unwrap();
        log.append(vec![(2, Bytes::new())], Box::new(drop)).unwrap();
        assert_eq!(last(&log.after_crash(true).unwrap()), 2);
        let kept = BTreeSet::from_iter((0..64).map(|_| last(&log.after_crash(false).unwrap())));
        assert_eq!(kept, [1, 2].into());
    }

    #[test]
    fn a_crash_takes_the_state_back_to_its_last_flush() {
        let state = State::default();
        let commit = |index| {
            let applied = Applied {
                index: metadata::ids::LogIndex(index),
                ..Applied::default()
            };
            state.commit(Changes::new(), applied).unwrap();
        };
        commit(1);
        state.flush().unwrap();
        commit(2);
        assert_eq!(state.after_crash().unwrap().applied().unwrap().index.0, 1);
    }

    #[test]
    fn the_state_keeps_the_contract() {
        storage::contract::state::suite(|| Arc::new(State::default()));
    }
}
