//! What the file system under the blobs has left, and whether it can still be trusted.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use runtime::Age as _;
use rustix::fs::{StatVfs, StatVfsMountFlags};
use rustix::io::Errno;

use super::stall::StallDetector;
use super::{BlobHealth, DiskUsage};
use crate::error::BlobError;

/// Inodes that uploads must leave for the databases, which make and remove files all the time.
const MIN_FREE_INODES: u64 = 64;

/// The floor nobody configured.
const DEFAULT_MIN_FREE_BYTES: u64 = 256 << 20;

/// How long a look at the free space is believed. The monitor looks every second.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(2);
/// Nearer to the floor, every upload asks the disk. Other programs may write this much within a sample's lifetime.
const SAMPLE_MARGIN_BYTES: u64 = 1 << 30;
const SAMPLE_MARGIN_INODES: u64 = 16_384;
/// What an upload is charged. One that writes more asks the disk as it goes.
const ADMITTED_BYTES: u64 = 1 << 20;

/// The empty file that shows whether a directory takes writes again.
const PROBE: &str = ".probe";

/// How far one file system is from refusing writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// A directory on it.
    pub directory: PathBuf,
    /// What is used and what this process may still use, as `df` counts it.
    pub capacity_bytes: u64,
    /// What may still be written before uploads are refused.
    pub room_bytes: u64,
    /// Its inodes, and those that are left. Some file systems count none.
    pub inodes: (u64, u64),
}

/// Above the point at which the reserve is released, or uploads would use it up. A tiny disk never gets a reserve.
fn default_floor(total_bytes: u64, reserve_bytes: u64) -> u64 {
    let has_reserve = total_bytes / 3 > reserve_bytes;
    let for_reserve = if has_reserve {
        reserve_bytes / 4 * 3
    } else {
        0
    };
    DEFAULT_MIN_FREE_BYTES
        .min(total_bytes / 100)
        .max(for_reserve)
}

/// State of the disk that all parts of a blob store share.
pub(super) struct Disk {
    directory: PathBuf,
    /// Device and inode of the directory.
    place: (u64, u64),
    min_free_bytes: u64,
    /// Where the index is, which may be another file system, and what uploads must leave there.
    index: (PathBuf, u64),
    failed: AtomicBool,
    /// The directory that last refused a new file, for as long as it does.
    refusing: Mutex<Option<PathBuf>>,
    /// When the disk last had plenty of room, and how many more uploads that admits.
    sample: Mutex<Option<(Instant, u64)>>,
    pub(super) file_stalls: Arc<StallDetector>,
    /// The same detector as `file_stalls`, unless the index is on another file system.
    pub(super) index_stalls: Arc<StallDetector>,
}

impl Disk {
    /// Of the blobs in `directory` and the index in `index`. `min_free_bytes`: see `BlobOptions`.
    pub(super) fn new(
        directory: &Path,
        index: &Path,
        min_free_bytes: Option<u64>,
        reserve_bytes: u64,
    ) -> Result<Self, BlobError> {
        let floor = |directory: &Path| -> Result<u64, BlobError> {
            let total_bytes = total_bytes(&statvfs(directory)?);
            Ok(min_free_bytes.unwrap_or_else(|| default_floor(total_bytes, reserve_bytes)))
        };
        let (blobs_place, (index_device, _)) = (place(directory)?, place(index)?);
        let file_stalls = Arc::new(StallDetector::of_device(blobs_place.0));
        let index_stalls = if index_device == blobs_place.0 {
            Arc::clone(&file_stalls)
        } else {
            Arc::new(StallDetector::of_device(index_device))
        };
        Ok(Disk {
            directory: directory.to_owned(),
            place: blobs_place,
            file_stalls,
            index_stalls,
            min_free_bytes: floor(directory)?,
            index: (index.to_owned(), floor(index)?),
            failed: AtomicBool::new(false),
            refusing: Mutex::default(),
            sample: Mutex::default(),
        })
    }

    /// Returns a directory on each file system that the store uses, with the stall detector of that file system.
    pub(super) fn file_systems(&self) -> impl Iterator<Item = (&Path, &StallDetector)> {
        let is_separate = !Arc::ptr_eq(&self.file_stalls, &self.index_stalls);
        let index = is_separate.then_some((&*self.index.0, &*self.index_stalls));
        std::iter::once((&*self.directory, &*self.file_stalls)).chain(index)
    }

    pub(super) fn stalled_directory(&self) -> Option<&Path> {
        self.file_systems()
            .find(|(_, stalls)| stalls.is_stalled(runtime::now()))
            .map(|(directory, _)| directory)
    }

    pub(super) fn usage(&self) -> Result<DiskUsage, BlobError> {
        let stat = statvfs(&self.directory)?;
        Ok(DiskUsage {
            total_bytes: total_bytes(&stat),
            free_bytes: free_bytes(&stat),
            min_free_bytes: self.min_free_bytes,
        })
    }

    /// Of the blobs first, and then of the index and of `other`, where those are on other file systems.
    pub(super) fn rooms(&self, other: &Path) -> Result<Vec<Room>, BlobError> {
        let (mut rooms, mut devices) = (Vec::new(), Vec::new());
        for (directory, floor) in [
            (&*self.directory, self.min_free_bytes),
            (&*self.index.0, self.index.1),
            (other, 0),
        ] {
            let (device, _) = place(directory)?;
            if !devices.contains(&device) {
                devices.push(device);
                let stat = statvfs(directory)?;
                let used = stat.f_blocks.saturating_sub(stat.f_bfree);
                rooms.push(Room {
                    directory: directory.to_owned(),
                    capacity_bytes: used
                        .saturating_mul(stat.f_frsize)
                        .saturating_add(free_bytes(&stat)),
                    room_bytes: free_bytes(&stat).saturating_sub(floor),
                    inodes: (stat.f_files, stat.f_favail),
                });
            }
        }
        Ok(rooms)
    }

    /// Whether the directory can be written, and if not, why.
    pub(super) fn health(&self) -> Result<BlobHealth, BlobError> {
        if matches!(self.check_mounted(), Err(BlobError::Failed)) {
            return Ok(BlobHealth::Failed);
        }
        let stat = statvfs(&self.directory)?;
        if stat.f_flag.contains(StatVfsMountFlags::RDONLY) || self.still_refuses() {
            return Ok(BlobHealth::ReadOnly);
        }
        Ok(match self.check_room() {
            Err(BlobError::NoSpace) => BlobHealth::Full,
            room => room.map(|()| BlobHealth::Healthy)?,
        })
    }

    /// Notes that `path` could not be made. The mount's flags do not show a wrong owner or mode.
    pub(super) fn note_not_created(&self, path: &Path, error: &io::Error) {
        if error.kind() == io::ErrorKind::PermissionDenied {
            let directory = path.ancestors().skip(1).find(|above| above.is_dir());
            *self.refusing.lock() = directory.map(Path::to_owned);
        }
    }

    /// Tries a write where the last one was refused.
    fn still_refuses(&self) -> bool {
        let Some(directory) = self.refusing.lock().clone() else {
            return false;
        };
        let probe = directory.join(PROBE);
        let created = std::fs::File::create_new(&probe);
        if created.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            return true;
        }
        // A concurrent check may have removed it.
        drop(std::fs::remove_file(probe));
        self.refusing.lock().take_if(|last| *last == directory);
        false
    }

    /// Describes [`BlobHealth::ReadOnly`].
    pub(super) fn read_only_reason(&self) -> String {
        match &*self.refusing.lock() {
            Some(directory) => format!(
                "is read-only: check the owner and mode of {}",
                directory.display()
            ),
            None => "is read-only".to_owned(),
        }
    }

    /// Refuses when a sync failed before.
    pub(super) fn check_writable(&self) -> Result<(), BlobError> {
        if self.failed.load(Ordering::Acquire) {
            Err(BlobError::Failed)
        } else {
            Ok(())
        }
    }

    /// Refuses when a sync failed before, or when the directory is not the one that was opened. Nothing keeps its file system
    /// from being unmounted; the empty directory below must not be taken for the loss of every blob.
    pub(super) fn check_mounted(&self) -> Result<(), BlobError> {
        self.check_writable()?;
        if place(&self.directory)? != self.place {
            self.fail(&io::Error::other(
                "the blob directory was unmounted or replaced",
            ));
        }
        self.check_writable()
    }

    /// Refuses when a sync failed before, or when uploads have used up what they may, bytes or inodes.
    pub(super) fn check_room(&self) -> Result<(), BlobError> {
        self.check_writable()?;
        let (index, index_min_free_bytes) = &self.index;
        let (asked, mut uploads) = (runtime::now(), u64::MAX);
        for (directory, min_free_bytes) in [
            (&self.directory, self.min_free_bytes),
            (index, *index_min_free_bytes),
        ] {
            let stat = statvfs(directory)?;
            // Some file systems have as many inodes as there is space, and count none.
            let lacks_inodes = stat.f_files > 0 && stat.f_favail < MIN_FREE_INODES;
            if lacks_inodes || free_bytes(&stat) < min_free_bytes {
                *self.sample() = None;
                return Err(BlobError::NoSpace);
            }
            let spare_bytes =
                (free_bytes(&stat) - min_free_bytes).saturating_sub(SAMPLE_MARGIN_BYTES);
            uploads = uploads.min(spare_bytes / ADMITTED_BYTES);
            if stat.f_files > 0 {
                uploads = uploads.min(stat.f_favail.saturating_sub(SAMPLE_MARGIN_INODES));
            }
        }
        *self.sample() = Some((asked, uploads));
        Ok(())
    }

    /// Whether [`Disk::check_room`] is known to pass, without a system call.
    pub(super) fn admit_by_sample(&self) -> bool {
        match &mut *self.sample() {
            Some((at, uploads @ 1..)) if at.age() < SAMPLE_LIFETIME => {
                *uploads -= 1;
                self.check_writable().is_ok()
            }
            _ => false,
        }
    }

    /// Returns true if a recent sample of the free space shows room for this many bytes, plus a safety margin.
    pub(super) fn has_ample_room(&self, size_bytes: u64) -> bool {
        self.sample().is_some_and(|(at, uploads)| {
            at.age() < SAMPLE_LIFETIME && uploads > size_bytes / ADMITTED_BYTES
        })
    }

    fn sample(&self) -> MutexGuard<'_, Option<(Instant, u64)>> {
        self.sample.lock()
    }

    /// Whether the index can write so much without filling its disk.
    pub(super) fn index_has_room_for(&self, bytes: u64) -> bool {
        let (directory, min_free_bytes) = &self.index;
        statvfs(directory)
            .is_ok_and(|stat| free_bytes(&stat) >= min_free_bytes.saturating_add(bytes))
    }

    /// Ends all writing: after a failed sync nobody knows what is on the disk, and asking again may answer
    /// "fine" although the pages were dropped.
    pub(super) fn fail(&self, error: &(dyn std::error::Error + 'static)) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            let path = self.directory.display();
            tracing::error!(%path, error, "failed to use the blob directory; writes are disabled");
        }
    }

    /// The error of a failed write. A disk that gives errors is left alone; one that is full or read-only is not
    /// failing.
    pub(super) fn write_failed(
        &self,
        action: &'static str,
        path: &Path,
        source: io::Error,
    ) -> BlobError {
        let is_failing = source.raw_os_error() == Some(Errno::IO.raw_os_error());
        let error = BlobError::io(action, path)(source);
        if is_failing {
            self.fail(&error);
        }
        error
    }

    /// The error of a failed sync. A full disk spoils only the file at hand; anything else ends all writing.
    pub(super) fn sync_failed(&self, path: &Path, source: io::Error) -> BlobError {
        let error = BlobError::io("sync", path)(source);
        if !matches!(error, BlobError::NoSpace) {
            self.fail(&error);
        }
        error
    }
}

fn free_bytes(stat: &StatVfs) -> u64 {
    stat.f_bavail.saturating_mul(stat.f_frsize)
}

fn total_bytes(stat: &StatVfs) -> u64 {
    stat.f_blocks.saturating_mul(stat.f_frsize)
}

fn place(directory: &Path) -> Result<(u64, u64), BlobError> {
    let metadata = std::fs::metadata(directory).map_err(BlobError::io("stat", directory))?;
    Ok((metadata.dev(), metadata.ino()))
}

fn statvfs(directory: &Path) -> Result<StatVfs, BlobError> {
    rustix::fs::statvfs(directory).map_err(|error| BlobError::io("stat", directory)(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_stop_before_the_reserve_is_released() {
        for (total_mib, floor_mib) in [
            (100, 1),
            (300, 48),
            (2000, 48),
            (10_000, 100),
            (1 << 20, 256),
        ] {
            assert_eq!(default_floor(total_mib << 20, 64 << 20), floor_mib << 20);
        }
    }

    #[test]
    fn a_sample_admits_uploads_until_it_is_used_up_or_old_and_never_near_the_floor() {
        let directory = std::env::temp_dir();
        let disk = |floor| Disk::new(&directory, &directory, Some(floor), 0).unwrap();
        let roomy = disk(0);
        assert!(!roomy.admit_by_sample());
        *roomy.sample() = Some((runtime::now() + 60 * SAMPLE_LIFETIME, 2));
        assert_eq!(
            [(); 3].map(|()| roomy.admit_by_sample()),
            [true, true, false]
        );
        *roomy.sample() = Some((runtime::now() - SAMPLE_LIFETIME, 2));
        assert!(!roomy.admit_by_sample());

        let near = disk(
            roomy
                .usage()
                .unwrap()
                .free_bytes
                .saturating_sub(SAMPLE_MARGIN_BYTES / 64),
        );
        drop(near.check_room());
        assert!(!near.admit_by_sample());
    }
}
