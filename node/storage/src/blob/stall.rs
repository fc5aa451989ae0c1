//! Detects a disk that hangs. Such a disk returns no errors, so the only sign is an operation that does not end.
//!
//! A slow disk also keeps operations waiting, but it does not count as stalled while it makes progress. On such a disk
//! a single sync can take minutes, so a rise in the block device's byte counters also counts as progress.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A disk is stalled when an operation has waited this long, and the disk has made no progress in that time.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(10);
/// A read that finishes faster than this probably came from the page cache, so it does not show that the disk works.
const CACHED_READ_TIME: Duration = Duration::from_millis(50);
/// The number of 512-byte sectors that a device must transfer to count as making progress. This is 256 KiB.
const PROGRESS_SECTORS: u64 = 512;

/// Whether an operation reads or writes. Stalls are detected separately for reads and writes, because a frozen file
/// system still serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Read,
    /// A write that is synced to disk. Writes without a sync are not tracked, because they only reach the page cache.
    Write,
}

/// The unfinished operations in one direction, either reads or writes.
#[derive(Default)]
struct Queue {
    /// The start time of each unfinished operation, keyed by a sequence number that increases with each operation.
    pending: BTreeMap<u64, Instant>,
    started_count: u64,
    progressed_at: Option<Instant>,
    /// The device's sector counter at the time when the device last made progress.
    sectors: Option<u64>,
}

impl Queue {
    fn waiting_time(&self, now: Instant) -> Duration {
        let Some((_, oldest)) = self.pending.first_key_value() else {
            return Duration::ZERO;
        };
        let since = self.progressed_at.map_or(*oldest, |at| at.max(*oldest));
        now.saturating_duration_since(since)
    }

    fn note_sectors(&mut self, sectors: u64, now: Instant) {
        let before = *self.sectors.get_or_insert(sectors);
        if sectors.abs_diff(before) >= PROGRESS_SECTORS {
            (self.sectors, self.progressed_at) = (Some(sectors), Some(now));
        }
    }
}

/// Tracks the operations on one file system.
#[derive(Default)]
pub(super) struct StallDetector {
    queues: [Mutex<Queue>; 2],
    /// The file in sysfs with the statistics of the block device. It does not exist for NFS, Btrfs or tmpfs.
    statistics: PathBuf,
}

impl StallDetector {
    pub(super) fn of_device(device: u64) -> StallDetector {
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        StallDetector {
            statistics: format!("/sys/dev/block/{major}:{minor}/stat").into(),
            ..StallDetector::default()
        }
    }

    /// Runs a blocking operation, and tracks it as unfinished until it returns.
    pub(super) fn track<T>(&self, direction: Direction, operation: impl FnOnce() -> T) -> T {
        let number = self.begin(direction, runtime::now());
        let outcome = operation();
        self.end(direction, number, runtime::now());
        outcome
    }

    fn begin(&self, direction: Direction, now: Instant) -> u64 {
        let mut queue = self.queues[direction as usize].lock();
        queue.started_count += 1;
        let number = queue.started_count;
        queue.pending.insert(number, now);
        number
    }

    fn end(&self, direction: Direction, number: u64, now: Instant) {
        let mut queue = self.queues[direction as usize].lock();
        let started = queue.pending.remove(&number).unwrap_or(now);
        if direction == Direction::Write || now - started >= CACHED_READ_TIME {
            queue.progressed_at = Some(now);
        }
    }

    /// Reads the device's counters. Call this about once a second. It never waits for the disk.
    pub(super) fn sample_device(&self) {
        let text = std::fs::read_to_string(&self.statistics).unwrap_or_default();
        self.note_statistics(&text, runtime::now());
    }

    fn note_statistics(&self, text: &str, now: Instant) {
        // The third field counts the sectors that were read, and the seventh those that were written.
        for (direction, field) in [(Direction::Read, 2), (Direction::Write, 6)] {
            if let Some(Ok(sectors)) = text.split_whitespace().nth(field).map(str::parse) {
                self.queues[direction as usize]
                    .lock()
                    .note_sectors(sectors, now);
            }
        }
    }

    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.queues
            .iter()
            .any(|queue| queue.lock().waiting_time(now) >= STALLED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::Direction::{Read, Write};
    use super::*;

    fn clock() -> impl Fn(u64) -> Instant {
        let start = runtime::now();
        move |seconds| start + Duration::from_secs(seconds)
    }

    #[test]
    fn an_operation_counts_while_it_hangs_and_no_longer() {
        for direction in [Read, Write] {
            let (disk, at) = (StallDetector::default(), clock());
            assert!(!disk.is_stalled(at(100)));
            let hung = disk.begin(direction, at(100));
            assert!(!disk.is_stalled(at(109)) && disk.is_stalled(at(110)));
            disk.end(direction, hung, at(111));
            assert!(!disk.is_stalled(at(111)));
        }
    }

    #[test]
    fn a_long_sync_is_no_stall_while_other_syncs_finish() {
        let (disk, at) = (StallDetector::default(), clock());
        disk.begin(Write, at(0));
        disk.end(Write, disk.begin(Write, at(8)), at(8));
        assert!(!disk.is_stalled(at(17)) && disk.is_stalled(at(18)));
    }

    #[test]
    fn reads_do_not_hide_a_frozen_disk_and_cached_reads_do_not_hide_a_hung_read() {
        for (hung, read_started, is_stalled) in
            [(Write, 5, true), (Read, 8, true), (Read, 5, false)]
        {
            let (disk, at) = (StallDetector::default(), clock());
            disk.begin(hung, at(0));
            disk.end(Read, disk.begin(Read, at(read_started)), at(8));
            assert_eq!(disk.is_stalled(at(10)), is_stalled);
        }
    }

    #[test]
    fn a_device_that_transfers_data_is_slow_and_one_that_only_trickles_is_stalled() {
        for (sectors_per_second, is_stalled) in [(200, false), (2, true)] {
            let (disk, at) = (StallDetector::default(), clock());
            disk.begin(Write, at(0));
            for second in 0..60 {
                let written = second * sectors_per_second;
                disk.note_statistics(&format!("  1 0 {second}000 9 5 0 {written} 7"), at(second));
            }
            assert_eq!(disk.is_stalled(at(60)), is_stalled);
        }
    }
}
