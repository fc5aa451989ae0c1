//! The applied state in RocksDB.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use metadata::changes::Changes;
use metadata::floors::{Floors, Stepping, Visit};
use metadata::ids::LogIndex;
use metadata::view::{MetadataView, ViewError};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{
    BoundColumnFamily, Cache, PrefixRange, ReadOptions, SnapshotWithThreadMode, WriteBatch,
};
use std::io::Read;

use super::generation::{
    APPLIED, Generation, KEYS, META, Pointer, checkpoint_path, decode_applied, encode_applied,
    generation_path, left_checkpoint, load_applied, remove_leftovers,
};
use super::owner::Owner;
use super::sizing::Sizing;
use super::snapshot::{CheckpointFiles, RocksCheckpoint, fill};
use super::version::Version;
use super::{Database, StorageOptions, family};
use crate::alarm::Alarm;
use crate::durable;
use crate::error::StorageError;
use crate::failpoints;
use crate::layout::RAFT;
use crate::state::{Applied, StateCheckpoint, StateStore};

/// A larger commit frees its changes as it copies them, and the lookups start empty.
const INHERITED_CHANGES_MAX: usize = 4096;

/// The state on disk.
pub struct RocksState {
    dir: PathBuf,
    options: StorageOptions,
    cache: Cache,
    current: RwLock<Arc<Generation>>,
    /// Made by a commit, or by the first reader that finds none.
    version: RwLock<Option<Arc<Version>>>,
    /// Held while the state changes or is copied: a commit during an install would be lost with the old
    /// generation, one during a checkpoint could be in it by half.
    writer: Mutex<Sizing>,
    /// A swap failed half-way: which generation the disk names is not known until the next start.
    is_failed: AtomicBool,
    /// The number of the next checkpoint.
    checkpoints: AtomicU64,
    /// What the process before this one left.
    left: Mutex<Option<RocksCheckpoint>>,
    owner: Owner,
    alarm: Alarm,
}

impl RocksState {
    /// Opens the state in `dir`, an existing directory, creating it when that is empty. Removes what interrupted
    /// installs and exports left.
    ///
    /// The state may be older than it was before a crash. The log has the rest; a caller whose log was purged
    /// beyond what this state has applied must refuse to run.
    pub fn open(dir: &Path, options: &StorageOptions) -> Result<RocksState, StorageError> {
        let pointer = Pointer::load_or_start(dir)?;
        let left = left_checkpoint(dir)?;
        remove_leftovers(dir, pointer.number, left)?;
        let cache = Cache::new_lru_cache(options.block_cache_bytes);
        let generation = Generation::open(dir, pointer.number, pointer.creating, options, &cache)?;
        let owner = owner_of(dir)?;
        owner.check(generation.database())?;
        if pointer.creating {
            Pointer {
                creating: false,
                ..pointer
            }
            .save(dir)?;
        }
        let checkpoints = AtomicU64::new(left.map_or(0, |number| number + 1));
        let left = left.map(|number| CheckpointFiles::at(checkpoint_path(dir, number)));
        let left = left.and_then(|files| {
            let opened = RocksCheckpoint::open(files, options, &cache);
            let said = opened.inspect_err(|error| tracing::info!(%error, "failed to reopen a snapshot checkpoint; discarding it"));
            said.ok()
        });
        let sizing = Sizing::new(generation.database(), options, &cache);
        Ok(RocksState {
            dir: dir.to_path_buf(),
            options: options.clone(),
            cache,
            current: RwLock::new(Arc::new(generation)),
            version: RwLock::default(),
            writer: Mutex::new(sizing),
            is_failed: AtomicBool::new(false),
            checkpoints,
            left: Mutex::new(left),
            owner,
            alarm: Alarm::new(),
        })
    }

    /// Completes when a read meets stored bytes that are not what was written: a node with such a state must stop.
    pub async fn damaged(&self) -> StorageError {
        self.alarm.rung().await
    }

    #[cfg(test)]
    pub(super) fn cache_capacity_bytes(&self) -> usize {
        let generation = self.generation();
        let (database, property) = (generation.database(), "rocksdb.block-cache-capacity");
        let bytes = database.property_int_value_cf(&family(database, KEYS), property);
        bytes.unwrap().unwrap().try_into().unwrap()
    }

    fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.current.read())
    }

    fn version(&self) -> Result<Arc<Version>, ViewError> {
        if let Some(version) = &*self.version.read() {
            return Ok(Arc::clone(version));
        }
        // Made under the lock, so that a commit which the snapshot misses drops it afterwards.
        let mut slot = self.version.write();
        let version = match slot.take() {
            Some(version) => version,
            None => Arc::new(Version::of(self.generation(), Floors::default())?),
        };
        Ok(Arc::clone(slot.insert(version)))
    }

    /// The current version's floors, as they will be after `changes`. To be called under the writer's lock.
    fn floors_after(&self, changes: &Changes) -> Floors {
        let version = self.version.read();
        let mut floors = version
            .as_ref()
            .map(|one| one.floors.take())
            .unwrap_or_default();
        drop(version);
        let written = changes.iter().filter(|(_, value)| value.is_some());
        written.for_each(|(key, _)| floors.lower(key));
        floors
    }

    /// To be called under the writer's lock, after `changes` were written.
    fn advance_version(&self, changes: Option<Changes>, floors: Floors) {
        let next = Version::of(self.generation(), floors).ok();
        let mut slot = self.version.write();
        let outdated = slot.take();
        *slot = next.map(|next| match outdated.as_ref().zip(changes) {
            Some((previous, changes)) => Arc::new(next.after(previous, changes)),
            None => Arc::new(next),
        });
        drop(slot);
        drop(outdated);
    }

    /// The right to change the state.
    fn writer(&self) -> Result<MutexGuard<'_, Sizing>, StorageError> {
        let guard = self.writer.lock();
        if self.is_failed.load(Ordering::Acquire) {
            Err(StorageError::Closed)
        } else {
            Ok(guard)
        }
    }

    /// Makes a filled generation the current one.
    fn swap(&self, next: Generation) -> Result<(), StorageError> {
        // From here on the pointer may name it, even when saving reports a failure.
        next.set_obsolete(false);
        if let Err(error) = (Pointer {
            number: next.number,
            creating: false,
        })
        .save(&self.dir)
        {
            self.is_failed.store(true, Ordering::Release);
            return Err(error);
        }
        if let Err(error) = failpoints::hit("snapshot_install_after_swap") {
            self.is_failed.store(true, Ordering::Release);
            return Err(StorageError::database("install a snapshot")(error));
        }
        let mut current = self.current.write();
        let previous = std::mem::replace(&mut *current, Arc::new(next));
        drop(current);
        // Readers in flight keep it until they are done.
        previous.set_obsolete(true);
        self.advance_version(None, Floors::default());
        Ok(())
    }
}

/// The identity is in the directory beside the state's.
pub(super) fn owner_of(dir: &Path) -> Result<Owner, StorageError> {
    Owner::load(&dir.with_file_name(RAFT), META)
}

impl StateStore for RocksState {
    fn applied(&self) -> Result<Applied, StorageError> {
        load_applied(self.generation().database())
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let read = self.version().and_then(|version| reader(&*version));
        read.inspect_err(|error| self.alarm.notice(error))
    }

    fn commit(&self, changes: Changes, applied: Applied) -> Result<(), StorageError> {
        let mut writer = self.writer()?;
        let generation = self.generation();
        let database = generation.database();
        let keys = family(database, KEYS);
        let (floors, mut batch) = (self.floors_after(&changes), WriteBatch::default());
        let mut add = |key: &[u8], value: Option<&[u8]>| match value {
            Some(value) => batch.put_cf(&keys, key, value),
            None => batch.delete_cf(&keys, key),
        };
        let kept = if changes.len() <= INHERITED_CHANGES_MAX {
            changes
                .iter()
                .for_each(|(key, value)| add(key, value.as_deref()));
            Some(changes)
        } else {
            changes
                .into_iter()
                .for_each(|(key, value)| add(&key, value.as_deref()));
            None
        };
        batch.put_cf(&family(database, META), APPLIED, encode_applied(&applied)?);
        self.owner.sign(database, &mut batch);
        writer.note_commit(database, batch.size_in_bytes());
        failpoints::hit("apply_before_batch")
            .and_then(|()| database.write(batch).map_err(std::io::Error::other))
            .map(|()| self.advance_version(kept, floors))
            .and_then(|()| failpoints::hit("apply_after_batch"))
            .map_err(StorageError::database("commit to the state"))
    }

    fn flush(&self) -> Result<(), StorageError> {
        // Commits go on meanwhile: they need not wait for what precedes them.
        if self.is_failed.load(Ordering::Acquire) {
            return Err(StorageError::Closed);
        }
        failpoints::hit("purge_before_state_sync")
            .and_then(|()| {
                let generation = self.generation();
                let flushed = generation.database().flush_wal(true);
                flushed.map_err(std::io::Error::other)
            })
            .map_err(StorageError::database("sync the state"))
    }

    fn checkpoint(&self) -> Result<Box<dyn StateCheckpoint>, StorageError> {
        let number = self.checkpoints.fetch_add(1, Ordering::Relaxed);
        let path = checkpoint_path(&self.dir, number);
        let writer = self.writer()?;
        let files = CheckpointFiles::take(self.generation().database(), path)?;
        // Opening it takes a while, too, and keeps nobody waiting.
        drop(writer);
        let checkpoint = RocksCheckpoint::open(files, &self.options, &self.cache)?;
        Ok(Box::new(checkpoint))
    }

    fn left_checkpoint(&self) -> Option<Box<dyn StateCheckpoint>> {
        let left = self.left.lock().take();
        left.map(|checkpoint| Box::new(checkpoint) as Box<dyn StateCheckpoint>)
    }

    fn install(&self, source: &mut dyn Read) -> Result<Applied, StorageError> {
        let mut writer = self.writer()?;
        failpoints::hit("snapshot_install_begin")
            .map_err(StorageError::database("install a snapshot"))?;
        let number = self.generation().number + 1;
        // What an earlier attempt left, because its files could not be removed, must not become part of this state.
        durable::remove_dir_all(&generation_path(&self.dir, number))?;
        let next = Generation::open(&self.dir, number, true, &self.options, &self.cache)?;
        // Unless it gets whole, it goes away with this variable.
        next.set_obsolete(true);
        let applied = fill(next.database(), source)?;
        self.swap(next)?;
        *writer = Sizing::new(self.generation().database(), &self.options, &self.cache);
        Ok(applied)
    }
}

/// One consistent view: a RocksDB snapshot.
pub(super) struct RocksView<'a> {
    snapshot: SnapshotWithThreadMode<'a, Database>,
    keys: Arc<BoundColumnFamily<'a>>,
    applied: LogIndex,
    fill_cache: bool,
}

impl<'a> RocksView<'a> {
    pub(super) fn new(database: &'a Database) -> Result<RocksView<'a>, ViewError> {
        let snapshot = database.snapshot();
        let applied = snapshot
            .get_cf(&family(database, META), APPLIED)
            .map_err(view_error)?;
        let applied = match applied {
            None => LogIndex::default(),
            Some(bytes) => {
                let path = database.path().to_path_buf();
                let corrupt = StorageError::Corrupt {
                    path,
                    what: "malformed last applied log ID",
                };
                decode_applied(&Bytes::from(bytes))
                    .ok_or(corrupt)
                    .map_err(|error| ViewError(Box::new(error)))?
                    .index
            }
        };
        Ok(RocksView {
            snapshot,
            keys: family(database, KEYS),
            applied,
            fill_cache: true,
        })
    }

    /// For one pass over everything, which must not push out what requests use.
    pub(super) fn without_cache(self) -> RocksView<'a> {
        RocksView {
            fill_cache: false,
            ..self
        }
    }
}

impl MetadataView for RocksView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        let mut options = ReadOptions::default();
        options.fill_cache(self.fill_cache);
        let value = self.snapshot.get_cf_opt(&self.keys, key, options);
        value.map_err(view_error)
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.step(prefix, after, visit).map(drop)
    }

    fn applied(&self) -> LogIndex {
        self.applied
    }
}

impl Stepping for RocksView<'_> {
    fn step(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<u64, ViewError> {
        let mut options = ReadOptions::default();
        // Bounds keep the iterator from reading its way through deleted keys of the next prefix.
        options.set_iterate_range(PrefixRange(prefix));
        options.fill_cache(self.fill_cache);
        let mut iterator = self.snapshot.raw_iterator_cf_opt(&self.keys, options);
        let skipped = deleted_keys_passed(|| match after {
            Some(after) if after >= prefix => {
                iterator.seek(after);
                if iterator.key() == Some(after) {
                    iterator.next();
                }
            }
            _ => iterator.seek_to_first(),
        });
        while let Some((key, value)) = iterator.item() {
            if visit(key, value).is_break() {
                return Ok(skipped);
            }
            iterator.next();
        }
        iterator.status().map(|()| skipped).map_err(view_error)
    }
}

/// How many deleted keys RocksDB steps over during `work`, on this thread.
pub(crate) fn deleted_keys_passed(work: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let counters = PerfContext::default();
    let passed = || counters.metric(PerfMetric::InternalDeleteSkippedCount);
    let before = passed();
    work();
    passed() - before
}

fn view_error(source: rocksdb::Error) -> ViewError {
    ViewError(Box::new(StorageError::database("read the state")(source)))
}

#[cfg(test)]
mod tests;
