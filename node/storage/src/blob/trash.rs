//! Where files of unlinked blobs wait for a while before their bytes are gone.
//!
//! `blobs/trash/<algorithm>-<hex>`: on the file system of the blobs, so that moving there is a rename. The time of
//! modification is when a file came in. Nothing here is promised to anybody: it is a second chance after a mistake
//! (and saves a repair its copy), and it goes when it is old, too much, or in the way.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use oci::Digest;
use parking_lot::Mutex;
use runtime::Age as _;

use super::TrashUsage;
use super::files::{self, sync_directory};
use super::options::BlobOptions;
use super::space::Disk;
use crate::error::BlobError;
use crate::failpoints;

/// Name below the directory of the blobs.
pub(super) const DIRECTORY: &str = "trash";

/// More files than this are not kept: emptying lists them all.
const MAX_FILES: u64 = 100_000;

impl Entry {
    /// `None` if it was moved out meanwhile.
    fn of(path: PathBuf) -> Option<Entry> {
        let metadata = std::fs::symlink_metadata(&path).ok()?;
        Some(Entry {
            path,
            size_bytes: metadata.len(),
            since: metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH),
        })
    }
}

/// The trash of one blob directory.
pub(super) struct Trash {
    directory: PathBuf,
    ttl: Duration,
    max_bytes: u64,
    min_free_bytes: u64,
    files: AtomicU64,
    bytes: AtomicU64,
    /// What is left of the last listing when a call reached its limit, the oldest last. Held while files leave, so that two
    /// calls do not count one twice.
    listed: Mutex<Vec<Entry>>,
    opened: Instant,
    /// The files that this process has put here. A wall clock that jumps ahead must not expire them.
    arrivals: Mutex<HashMap<PathBuf, Instant>>,
}

#[derive(PartialEq)]
struct Entry {
    path: PathBuf,
    size_bytes: u64,
    since: SystemTime,
}

impl Trash {
    /// Opens the trash below `blobs` and counts what an earlier run left in it.
    pub(super) fn open(
        blobs: &Path,
        options: &BlobOptions,
        disk: &Disk,
    ) -> Result<Self, BlobError> {
        let directory = blobs.join(DIRECTORY);
        // On top of what uploads must leave: what nobody needs must never be why one is refused.
        let usage = disk.usage()?;
        let default_bytes = (usage.total_bytes / 10).saturating_add(usage.min_free_bytes);
        let trash = Trash {
            directory,
            ttl: options.trash_ttl,
            max_bytes: options.trash_max_bytes,
            min_free_bytes: options.trash_min_free_bytes.unwrap_or(default_bytes),
            files: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            listed: Mutex::default(),
            opened: runtime::now(),
            arrivals: Mutex::default(),
        };
        for entry in trash.entries()? {
            trash.count(entry.size_bytes);
        }
        Ok(trash)
    }

    pub(super) fn usage(&self) -> TrashUsage {
        TrashUsage {
            files: self.files.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }

    /// Takes the file of a blob, durably; one that is not there is fine. Removes it at once when there is no room
    /// for trash, and whatever is there that is no regular file. The caller holds the lock of the digest.
    pub(super) fn take(&self, path: &Path, digest: &Digest, disk: &Disk) -> Result<(), BlobError> {
        failpoints::hit("unlink_before_trash").map_err(BlobError::io("rename", path))?;
        let opened = files::open_regular_file(path)?;
        let kept = match opened {
            Some(file) if self.has_room(disk)? => self.keep(path, &file, digest)?,
            Some(_) | None => false,
        };
        if !kept {
            files::remove(path)?;
        }
        failpoints::hit("unlink_before_dirsync").map_err(|error| disk.sync_failed(path, error))?;
        if kept {
            sync_directory(&self.directory)
                .map_err(|error| disk.sync_failed(&self.directory, error))?;
        }
        files::sync_parent(path, disk)
    }

    /// Moves a file here. False when it does not fit, or the disk is too full even for that.
    fn keep(&self, path: &Path, file: &File, digest: &Digest) -> Result<bool, BlobError> {
        let size_bytes = file.metadata().map_err(BlobError::io("stat", path))?.len();
        if self.usage().bytes + size_bytes > self.max_bytes {
            return Ok(false);
        }
        let place = self.place(digest);
        let replaced = std::fs::symlink_metadata(&place).ok();
        // Losing the time to a power cut only makes the file look older.
        if let Err(error) = file.set_modified(super::files::now()) {
            tracing::debug!(path = %path.display(), %error, "failed to set the modification time of a file before moving it to the trash");
        }
        match self.move_in(path, &place) {
            Ok(()) => {}
            Err(BlobError::NoSpace) => return Ok(false),
            Err(error) => return Err(error),
        }
        if let Some(replaced) = replaced {
            self.uncount(replaced.len());
        }
        self.count(size_bytes);
        self.arrivals.lock().insert(place, runtime::now());
        Ok(true)
    }

    /// Renames a file into the trash. If an operator has deleted the trash directory to free space, it is created again.
    fn move_in(&self, path: &Path, place: &Path) -> Result<(), BlobError> {
        let renamed = match std::fs::rename(path, place) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                std::fs::create_dir_all(&self.directory)
                    .map_err(BlobError::io("create", &self.directory))?;
                std::fs::rename(path, place)
            }
            renamed => renamed,
        };
        renamed.map_err(BlobError::io("rename", path))
    }

    /// Counts the files again if some were deleted from outside. Otherwise their space would count as reclaimable.
    fn recount(&self) -> Result<(), BlobError> {
        let before = self.usage();
        let entries = self.entries()?;
        // A file that arrives during the listing changes the count. The next call then corrects it.
        if self.usage() == before {
            let bytes = entries.iter().map(|entry| entry.size_bytes).sum();
            self.files.store(entries.len() as u64, Ordering::Relaxed);
            self.bytes.store(bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The file of a blob in the trash, if it is there.
    pub(super) fn find(&self, digest: &Digest) -> Result<Option<(PathBuf, File)>, BlobError> {
        let place = self.place(digest);
        Ok(files::open_regular_file(&place)?.map(|file| (place, file)))
    }

    /// Says that a file found here was moved out.
    pub(super) fn taken_out(&self, size_bytes: u64) {
        self.uncount(size_bytes);
    }

    /// Removes what is older than allowed, then the oldest while there is too much or too little space is left.
    /// At most `limit` files. Returns what went.
    pub(super) fn empty(
        &self,
        now: SystemTime,
        limit: usize,
        disk: &Disk,
    ) -> Result<TrashUsage, BlobError> {
        let mut kept = self.listed.lock();
        let (mut listed, mut is_fresh) = (std::mem::take(&mut *kept), false);
        // A caller asks about a later time to empty the trash early.
        let ahead = now.duration_since(super::files::now()).unwrap_or_default();
        let mut gone = TrashUsage::default();
        while self.usage().files > 0 {
            if gone.files >= limit as u64 {
                *kept = listed;
                break;
            } else if listed.is_empty() && !is_fresh {
                (listed, is_fresh) = (self.oldest_last()?, true);
            }
            let Some(entry) = listed.pop() else {
                self.recount()?;
                break;
            };
            if Entry::of(entry.path.clone()).as_ref() != Some(&entry) {
                continue;
            }
            // A clock that went back makes a file look new: its bytes still count.
            let age = now.duration_since(entry.since).unwrap_or_default();
            let arrived = self
                .arrivals
                .lock()
                .get(&entry.path)
                .copied()
                .unwrap_or(self.opened);
            if age.min(arrived.age().saturating_add(ahead)) < self.ttl
                && self.usage().bytes <= self.max_bytes
                && disk.usage()?.free_bytes >= self.min_free_bytes
            {
                break;
            }
            failpoints::hit("trash_before_remove").map_err(BlobError::io("remove", &entry.path))?;
            files::remove(&entry.path)?;
            self.uncount(entry.size_bytes);
            self.arrivals.lock().remove(&entry.path);
            gone.files += 1;
            gone.bytes += entry.size_bytes;
        }
        Ok(gone)
    }

    fn oldest_last(&self) -> Result<Vec<Entry>, BlobError> {
        let listed = runtime::now();
        let mut entries = self.entries()?;
        let present = HashSet::<&PathBuf>::from_iter(entries.iter().map(|entry| &entry.path));
        self.arrivals
            .lock()
            .retain(|path, at| *at >= listed || present.contains(path));
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.since));
        Ok(entries)
    }

    fn has_room(&self, disk: &Disk) -> Result<bool, BlobError> {
        Ok(!self.ttl.is_zero()
            && self.usage().files < MAX_FILES
            && disk.usage()?.free_bytes >= self.min_free_bytes)
    }

    fn entries(&self) -> Result<Vec<Entry>, BlobError> {
        let fail = |error| BlobError::io("list", &self.directory)(error);
        let mut entries = Vec::new();
        let listed = match std::fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(entries),
            listed => listed.map_err(fail)?,
        };
        for entry in listed {
            entries.extend(Entry::of(entry.map_err(fail)?.path()));
        }
        Ok(entries)
    }

    fn place(&self, digest: &Digest) -> PathBuf {
        self.directory.join(file_name(digest))
    }

    fn count(&self, size_bytes: u64) {
        self.files.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(size_bytes, Ordering::Relaxed);
    }

    fn uncount(&self, size_bytes: u64) {
        let less = |value: &AtomicU64, by: u64| {
            let _ = value.try_update(Ordering::Relaxed, Ordering::Relaxed, |value| {
                Some(value.saturating_sub(by))
            });
        };
        less(&self.files, 1);
        less(&self.bytes, size_bytes);
    }
}

/// A digest as the name of one file: a colon means something to some tools.
pub(super) fn file_name(digest: &Digest) -> String {
    format!("{}-{}", digest.algorithm(), digest.hex())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_share_one_listing_and_pass_over_what_has_left() {
        let blobs = tempfile::tempdir().unwrap();
        let directory = blobs.path().join(DIRECTORY);
        std::fs::create_dir(&directory).unwrap();
        let add = |name: u64| {
            let file = File::create(directory.join(name.to_string())).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(name))
                .unwrap();
        };
        (1..=5).for_each(add);
        let disk = Disk::new(blobs.path(), blobs.path(), None, 0).unwrap();
        let trash = Trash::open(blobs.path(), &BlobOptions::default(), &disk).unwrap();
        let later = super::files::now() + Duration::from_secs(u32::MAX.into());
        let left_after = |limit| {
            trash.empty(later, limit, &disk).unwrap();
            Vec::from_iter((0..=5).filter(|name| directory.join(name.to_string()).exists()))
        };
        assert_eq!(left_after(2), [3, 4, 5]);
        // A new listing would begin with this one.
        add(0);
        std::fs::remove_file(directory.join("3")).unwrap();
        assert_eq!(left_after(1), [0, 5]);
        assert_eq!((left_after(2), trash.usage().files), (vec![], 0));
    }
}
