//! Tests the disks that hold the blobs with a small write and read, so that even an idle node notices a disk that
//! hangs.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use runtime::Age as _;
use rustix::fs::Advice;

use super::reader::read_full;
use super::space::Disk;
use super::stall::{Direction, StallDetector};

const INTERVAL: Duration = Duration::from_secs(3);
const BLOCK: [u8; 4096] = [0x5a; 4096];

/// Runs at most one probe at a time, so a hung disk blocks only one thread.
#[derive(Default)]
pub(super) struct Prober {
    latest: Mutex<Option<(Instant, Arc<()>)>>,
    has_finished: Arc<AtomicBool>,
}

impl Prober {
    /// Starts a probe on a blocking thread if one is due. It does not wait for the result.
    pub(super) fn start_if_due(&self, disk: &Arc<Disk>) {
        let mut latest = self.latest.lock();
        let is_due = latest.as_ref().is_none_or(|(started, running)| {
            started.age() >= INTERVAL && Arc::strong_count(running) == 1
        });
        if !is_due {
            return;
        }
        let (disk, running) = (Arc::clone(disk), Arc::new(()));
        *latest = Some((runtime::now(), Arc::clone(&running)));
        let has_finished = Arc::clone(&self.has_finished);
        // Do not run the probe on the blob store's own threads, because hung requests may occupy all of them.
        drop(runtime::blocking(move || {
            for (directory, stalls) in disk.file_systems() {
                if let Err(error) = write_and_read(directory, stalls) {
                    // Only an I/O error disables the disk. Other checks report a disk that is full or read-only.
                    drop(disk.write_failed("probe", directory, error));
                }
            }
            has_finished.store(true, Ordering::Relaxed);
            drop(running);
        }));
    }

    /// Returns true once a probe has ended, whatever its result.
    pub(super) fn has_finished(&self) -> bool {
        self.has_finished.load(Ordering::Relaxed)
    }
}

/// Writes one block to a temporary file and reads it back. The file has no name, so a crash leaves nothing behind.
fn write_and_read(directory: &Path, stalls: &StallDetector) -> io::Result<()> {
    let file = stalls.track(Direction::Write, || {
        let mut file = tempfile::tempfile_in(directory)?;
        file.write_all(&BLOCK)?;
        file.sync_data().map(|()| file)
    })?;
    // Drop the block from the page cache, so that the read reaches the disk.
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    let mut block = [0; BLOCK.len()];
    stalls.track(Direction::Read, || read_full(&file, 0, &mut block))?;
    // Closing the file frees its block, so the close counts as a write. Like any other write, it hangs if the file
    // system is frozen.
    stalls.track(Direction::Write, || drop(file));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_leaves_no_file_and_reports_a_directory_that_takes_none() {
        let (directory, stalls) = (tempfile::tempdir().unwrap(), StallDetector::default());
        write_and_read(directory.path(), &stalls).unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        write_and_read(&directory.path().join("missing"), &stalls).unwrap_err();
        assert!(!stalls.is_stalled(runtime::now() + Duration::from_secs(3600)));
    }
}
