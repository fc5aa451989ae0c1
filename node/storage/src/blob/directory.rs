//! Blobs on disk: large ones as files, small ones in the local index.

mod changes;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use async_trait::async_trait;
use metadata::ids::TicketId;
use metadata::log::MetadataLog;
use oci::Digest;

use super::budget::Budget;
use super::follow::Feed;
use super::index::Edit;
use super::names::Names;
use super::options::BlobOptions;
use super::probe::Prober;
use super::questions::Questions;
use super::reader::BlobReader;
use super::shelf::{Disposal, Shelf};
use super::spool::{Spool, SpoolTarget};
use super::staged::StagedBlob;
use super::verify::{Scan, Step};
use super::walk::Walker;
use super::{
    BlobHealth, BlobStat, BlobStore, Comparison, Damage, DiskUsage, Pace, QuarantineUsage,
    Quarantined, ScrubProgress, TrashUsage, Unlink, Verified, Walk, WalkCursor, direct, files,
    threads,
};
use crate::error::{BlobError, StorageError};

/// The blobs of a node in its data directory: `blobs/` and `local/` (the index). Cheap to clone.
///
/// The futures of `commit`, `pin` and `unlink_if_unneeded` may be dropped: what they began on disk is finished
/// or harmless. But the caller then does not know the outcome.
#[derive(Clone)]
pub struct DirectoryBlobs {
    shelf: Arc<Shelf>,
    names: Names,
    memory: Arc<Budget>,
    /// The same for the batches of those that are files.
    batches: Arc<Budget>,
    questions: Arc<Questions>,
    prober: Arc<Prober>,
    options: BlobOptions,
    started: SystemTime,
    /// False while the list of damaged copies, which every HEAD and push asks for, is known to be empty.
    may_list_damage: Arc<AtomicBool>,
}

impl DirectoryBlobs {
    /// Opens or creates the blobs below `data`. Blocks. Removes files that a crash left without a record; how
    /// many those can be is bounded by what was being committed, nothing is searched for.
    ///
    /// # Errors
    /// When directories cannot be created or the index cannot be opened, for example because it is damaged.
    pub fn open(data: &Path, options: BlobOptions) -> Result<Self, BlobError> {
        let shelf = Arc::new(Shelf::open(data, &options)?);
        let is_clean = shelf
            .index
            .note(super::DAMAGED)?
            .is_none_or(|note| note.is_empty());
        Ok(DirectoryBlobs {
            shelf,
            may_list_damage: Arc::new(AtomicBool::new(!is_clean)),
            names: Names::default(),
            memory: Budget::new(options.inline_memory_bytes),
            batches: Budget::new(options.inline_memory_bytes),
            questions: Arc::default(),
            prober: Arc::default(),
            options,
            started: super::files::now(),
        })
    }

    /// Why nothing can be written to the directory; `None` when it can, or is only full.
    pub async fn trouble(&self) -> Option<String> {
        let what = match self.health().await {
            Ok(BlobHealth::Healthy | BlobHealth::Full) => return None,
            Ok(BlobHealth::ReadOnly) => self.shelf.disk.read_only_reason(),
            Ok(BlobHealth::Failed) => {
                "failed a write or was unmounted: fix the disk and restart this node".to_owned()
            }
            Err(error) => format!("cannot be used: {error}"),
        };
        let directory = self.shelf.files.blobs().display();
        Some(format!("the blob directory {directory} {what}"))
    }

    /// Completes when the local index is found damaged: a node with such an index must stop.
    pub async fn damaged(&self) -> StorageError {
        self.shelf.index.rung().await
    }

    /// Syncs of the local index since it was opened: fewer than commits when they shared.
    pub fn index_syncs(&self) -> u64 {
        self.shelf.index.sync_count()
    }

    /// Runs on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Shelf) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, BlobError> {
        let shelf = Arc::clone(&self.shelf);
        threads::run(move || job(&shelf))
            .await
            .unwrap_or(Err(BlobError::Failed))
    }

    /// The room on the file system of the blobs, and then on those of the index and of `other` if they differ.
    pub async fn rooms(&self, other: std::path::PathBuf) -> Result<Vec<super::Room>, BlobError> {
        self.ask(move |shelf| shelf.disk.rooms(&other)).await
    }

    /// Asks the file system how it is. One that hangs keeps nobody waiting.
    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Shelf) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, BlobError> {
        self.questions.ask(&self.shelf, question).await
    }

    /// Runs on a blocking thread under the lock of a digest.
    async fn locked<T: Send + 'static>(
        &self,
        digest: &Digest,
        job: impl FnOnce(&Shelf, &Digest) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, BlobError> {
        let digest = *digest;
        let guard = self.shelf.locks.lock(&digest).await;
        self.blocking(move |shelf| {
            let _guard = guard;
            job(shelf, &digest)
        })
        .await
    }

    async fn start_staging(&self, name: &str, resumes: bool) -> Result<StagedBlob, BlobError> {
        let target = Arc::new(SpoolTarget {
            path: self.shelf.files.upload(name)?,
            disk: Arc::clone(&self.shelf.disk),
            write_back_bytes: self.options.write_back_bytes,
            direct_after_bytes: self.options.direct_after_bytes,
            is_replica: AtomicBool::new(false),
            _claim: self.names.claim(name)?,
        });
        let (feed, mut resumed) = (Arc::new(Feed::new()), None);
        let has_room = self.shelf.disk.admit_by_sample();
        if resumes || !has_room {
            let (target, feed) = (Arc::clone(&target), Arc::clone(&feed));
            let job = move |shelf: &Shelf| {
                if !has_room {
                    shelf.check_room()?;
                }
                Spool::resume(target, feed)
            };
            resumed = self.blocking(job).await?;
        }
        let memory = self.memory.share(self.options.inline_limit());
        let batches = self
            .batches
            .share(self.options.batch_bytes as u64 * direct::BATCHES);
        Ok(StagedBlob::spilling(target, feed, memory, batches, resumed))
    }
}

#[async_trait]
impl BlobStore for DirectoryBlobs {
    async fn stage(&self, name: &str) -> Result<StagedBlob, BlobError> {
        self.start_staging(name, true).await
    }

    async fn stage_new(&self, name: &str) -> Result<StagedBlob, BlobError> {
        self.start_staging(name, false).await
    }

    async fn commit(
        &self,
        mut staged: StagedBlob,
        digest: &Digest,
        ticket: TicketId,
    ) -> Result<BlobStat, (BlobError, Option<StagedBlob>)> {
        let done = match staged.digest(digest.algorithm()).await {
            Ok(actual) if actual != *digest => Err(BlobError::DigestMismatch {
                expected: *digest,
                actual: Box::new(actual),
            }),
            Ok(_) if staged.in_memory().is_some() => {
                self.commit_inline(&staged, *digest, ticket).await
            }
            Ok(_) => self.commit_file(&mut staged, *digest, ticket).await,
            Err(error) => Err(error),
        };
        match done {
            Ok(()) => Ok(BlobStat {
                digest: *digest,
                size_bytes: staged.len_bytes(),
            }),
            Err(error) => Err((error, Some(staged).filter(StagedBlob::is_usable))),
        }
    }

    async fn pin(&self, digest: &Digest, ticket: TicketId) -> Result<Option<BlobStat>, BlobError> {
        self.locked(digest, move |shelf, digest| shelf.pin(digest, ticket))
            .await
    }

    async fn discard(&self, staged: StagedBlob) -> Result<(), BlobError> {
        match staged.dismantle().await {
            // The claim on the name goes with the job: nobody stages under it before the file is gone.
            Some(target) => self.blocking(move |_| files::remove(&target.path)).await,
            None => Ok(()),
        }
    }

    async fn discard_name(&self, name: &str) -> Result<(), BlobError> {
        let path = self.shelf.files.upload(name)?;
        let claim = self.names.claim(name)?;
        self.blocking(move |_| {
            let _claim = claim;
            files::remove(&path)
        })
        .await
    }

    async fn staged_names(&self) -> Result<Vec<String>, BlobError> {
        self.blocking(|shelf| shelf.files.upload_names()).await
    }

    async fn staged_bytes(&self) -> Result<u64, BlobError> {
        self.ask(|shelf| shelf.files.upload_bytes()).await
    }

    async fn stat(&self, digest: &Digest) -> Result<Option<BlobStat>, BlobError> {
        let record = self.shelf.index.record(digest)?;
        Ok(record.map(|record| BlobStat {
            digest: *digest,
            size_bytes: record.size_bytes,
        }))
    }

    async fn open(&self, digest: &Digest) -> Result<Option<BlobReader>, BlobError> {
        let digest = *digest;
        // Misses are common (every pull of a blob that another node holds) and need no thread.
        let Some(record) = self.shelf.index.record(&digest)? else {
            return Ok(None);
        };
        if let Some(body) = self.shelf.index.hot.get(&digest) {
            return Ok(Some(BlobReader::memory(digest, body, record.checksums)));
        }
        self.blocking(move |shelf| {
            let reader = shelf.reader(&digest, record)?;
            if let Some(body) = reader.as_ref().and_then(BlobReader::intact_body) {
                shelf.index.hot.insert(digest, body);
            }
            Ok(reader)
        })
        .await
    }

    async fn unlink_if_unneeded(
        &self,
        digest: &Digest,
        log: &dyn MetadataLog,
    ) -> Result<Unlink, BlobError> {
        self.remove_if_unneeded(*digest, log, Disposal::Trash).await
    }

    async fn evict(&self, digest: &Digest, log: &dyn MetadataLog) -> Result<Unlink, BlobError> {
        self.remove_if_unneeded(*digest, log, Disposal::Delete)
            .await
    }

    async fn list(&self, after: Option<&Digest>, limit: usize) -> Result<Vec<BlobStat>, BlobError> {
        let after = after.copied();
        self.blocking(move |shelf| Ok(shelf.index.list(after.as_ref(), limit)?))
            .await
    }

    async fn pins(&self, digest: &Digest) -> Result<Vec<TicketId>, BlobError> {
        let digest = *digest;
        self.blocking(move |shelf| Ok(shelf.index.pins(&digest)?))
            .await
    }

    async fn usage(&self) -> Result<DiskUsage, BlobError> {
        self.ask(|shelf| shelf.disk.usage()).await
    }

    async fn health(&self) -> Result<BlobHealth, BlobError> {
        self.ask(|shelf| shelf.disk.health()).await
    }

    fn is_probed(&self) -> bool {
        self.prober.has_finished()
    }

    async fn has_lost_files(&self) -> Result<bool, BlobError> {
        self.blocking(Shelf::has_lost_files).await
    }

    fn probe(&self) {
        for (_, stalls) in self.shelf.disk.file_systems() {
            stalls.sample_device();
        }
        self.prober.start_if_due(&self.shelf.disk);
    }

    fn stalled_directory(&self) -> Option<std::path::PathBuf> {
        self.shelf.disk.stalled_directory().map(Path::to_owned)
    }

    fn has_ample_room(&self, size_bytes: u64) -> bool {
        self.shelf.disk.has_ample_room(size_bytes)
    }

    async fn trouble(&self) -> Option<String> {
        DirectoryBlobs::trouble(self).await
    }

    async fn rooms(&self, other: std::path::PathBuf) -> Result<Vec<super::Room>, BlobError> {
        DirectoryBlobs::rooms(self, other).await
    }

    async fn check_room(&self) -> Result<(), BlobError> {
        if self.shelf.disk.admit_by_sample() {
            return Ok(());
        }
        self.ask(Shelf::check_room).await
    }

    async fn walk(&self, after: Option<&WalkCursor>, limit: usize) -> Result<Walk, BlobError> {
        let (after, names, started) = (after.cloned(), self.names.clone(), self.started);
        self.blocking(move |shelf| {
            let walker = Walker {
                shelf,
                names: &names,
                started,
            };
            walker.step(after.as_ref(), limit)
        })
        .await
    }

    async fn adopt(
        &self,
        digest: &Digest,
        ticket: TicketId,
    ) -> Result<Option<BlobStat>, BlobError> {
        self.locked(digest, move |shelf, digest| shelf.adopt(digest, ticket))
            .await
    }

    async fn discard_orphan(&self, digest: &Digest) -> Result<bool, BlobError> {
        self.locked(digest, Shelf::discard_orphan).await
    }

    async fn empty_trash(&self, now: SystemTime, limit: usize) -> Result<TrashUsage, BlobError> {
        self.blocking(move |shelf| shelf.trash.empty(now, limit, &shelf.disk))
            .await
    }

    async fn is_in_trash(&self, digest: &Digest) -> Result<bool, BlobError> {
        let digest = *digest;
        self.blocking(move |shelf| Ok(shelf.trash.find(&digest)?.is_some()))
            .await
    }

    async fn trash_usage(&self) -> Result<TrashUsage, BlobError> {
        Ok(self.shelf.trash.usage())
    }

    async fn verify(&self, digest: &Digest, pace: Pace<'_>) -> Result<Verified, BlobError> {
        let digest = *digest;
        // The damage that a reader reported may be in memory.
        self.shelf.index.hot.remove(&digest);
        let Some(record) = self.shelf.index.record(&digest)? else {
            return Ok(Verified::Absent);
        };
        let mut step = self
            .blocking(move |shelf| Scan::begin(shelf, &digest, record))
            .await?;
        let verified = loop {
            match step {
                Step::More(scan) => {
                    pace(scan.step_bytes()).await;
                    step = self.blocking(move |_| Ok(scan.step())).await?;
                }
                Step::Done(verified) => break verified,
            }
        };
        if let Verified::Damaged(Damage::Unreadable { .. }) = &verified {
            self.blocking(Shelf::check_disk).await?;
        }
        // Unlinked meanwhile: nothing is missing.
        if self.shelf.index.record(&digest)?.is_none() {
            return Ok(Verified::Absent);
        }
        Ok(verified)
    }

    async fn quarantine(&self, digest: &Digest) -> Result<Quarantined, BlobError> {
        self.locked(digest, Shelf::quarantine).await
    }

    async fn quarantine_usage(&self) -> Result<QuarantineUsage, BlobError> {
        self.blocking(|shelf| shelf.quarantine.usage()).await
    }

    async fn scrub_progress(&self) -> Result<Option<ScrubProgress>, BlobError> {
        let index = &self.shelf.index;
        let note = index.note(ScrubProgress::NOTE)?;
        let decoded = note.map(|note| ScrubProgress::decode(&note));
        Ok(decoded
            .map(|progress| progress.ok_or_else(|| index.damaged("malformed scrub progress")))
            .transpose()?)
    }

    async fn save_scrub_progress(&self, progress: &ScrubProgress) -> Result<(), BlobError> {
        let edit = Edit::default().put_note(ScrubProgress::NOTE, progress.encode());
        self.shelf.index.write(edit).await
    }

    async fn note(&self, name: &str) -> Result<Option<Vec<u8>>, BlobError> {
        if name == super::DAMAGED && !self.may_list_damage.load(Ordering::Acquire) {
            return Ok(None);
        }
        Ok(self.shelf.index.note(name)?)
    }

    async fn save_note(&self, name: &str, note: Vec<u8>) -> Result<(), BlobError> {
        self.may_list_damage
            .fetch_or(name == super::DAMAGED, Ordering::AcqRel);
        let edit = Edit::default().put_note(name, note);
        self.shelf.index.write(edit).await
    }

    async fn compare(
        &self,
        after: Option<&Digest>,
        through: Option<&Digest>,
        expected: &[BlobStat],
        limit: usize,
    ) -> Result<Comparison, BlobError> {
        let (after, through, expected) = (after.copied(), through.copied(), expected.to_vec());
        self.blocking(move |shelf| {
            shelf.compare(after.as_ref(), through.as_ref(), &expected, limit)
        })
        .await
    }
}

#[cfg(test)]
mod tests;
