//! Remembers recent checksum verifications, so that concurrent pulls of a file verify each chunk only once. Likewise,
//! pinning a blob reuses the verification of the commit just before it.
//!
//! `sendfile` reads the page cache after the verification, so there is always a short delay between verifying and
//! sending. A result is reused for at most [`VALID_FOR`], and only while the file's inode, size and change time are the
//! same.

use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use oci::Digest;
use quick_cache::sync::Cache;
use runtime::Age as _;

const VALID_FOR: Duration = Duration::from_secs(1);

/// How long a file must be unchanged before pulls may share a verification of it. This delay is needed because a second
/// change within one tick of the file system's clock would not alter the file's change time.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The minimum file size for which a commit's verification is remembered. Smaller files are cheap to read again.
const COMMIT_MIN_BYTES: u64 = 8 << 20;

/// The number of verified ranges to remember. Each range is up to 1 MiB, so together they cover more data than a node
/// can verify within [`VALID_FOR`].
const RANGES: usize = 8192;

static CHECKED: LazyLock<Cache<Check, Instant>> = LazyLock::new(|| Cache::new(RANGES));

/// The cache key of a verification: a byte range in one version of a file.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Check {
    digest: Digest,
    range: Range<u64>,
    inode: (u64, u64),
    size_bytes: u64,
    changed: SystemTime,
}

impl Check {
    /// Returns the cache key for verifying this range, or `None` if the result must not be shared. Call it before
    /// reading the bytes.
    pub(super) fn of(digest: Digest, file: &File, range: Range<u64>) -> Option<Check> {
        let is_settled = |check: &Check| {
            super::files::now()
                .duration_since(check.changed)
                .is_ok_and(|age| age >= SETTLED_AFTER)
        };
        Check::new(digest, &file.metadata().ok()?, range).filter(is_settled)
    }

    /// Returns the cache key that records that the file at `path` was verified when it was committed. The key has an
    /// empty range, so it never matches a pull. Returns `None` for a small file.
    pub(super) fn of_commit(digest: Digest, path: &Path) -> Option<Check> {
        Check::new(digest, &path.symlink_metadata().ok()?, 0..0)
            .filter(|check| check.size_bytes >= COMMIT_MIN_BYTES)
    }

    fn new(digest: Digest, stat: &Metadata, range: Range<u64>) -> Option<Check> {
        let since_epoch = Duration::new(
            stat.ctime().try_into().ok()?,
            stat.ctime_nsec().try_into().ok()?,
        );
        let changed = SystemTime::UNIX_EPOCH.checked_add(since_epoch)?;
        Some(Check {
            digest,
            range,
            inode: (stat.dev(), stat.ino()),
            size_bytes: stat.len(),
            changed,
        })
    }

    pub(super) fn has_passed(&self) -> bool {
        CHECKED
            .get(self)
            .is_some_and(|started| started.age() < VALID_FOR)
    }

    pub(super) fn pass(self, started: Instant) {
        CHECKED.insert(self, started);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use oci::Algorithm;

    use super::*;
    use crate::blob::checksum::checksums;
    use crate::blob::reader::BlobReader;

    #[tokio::test]
    async fn a_write_to_the_file_ends_the_sharing() {
        let (body, file) = (b"layer", tempfile::tempfile().unwrap());
        let digest = Digest::of(Algorithm::Sha256, body);
        file.write_all_at(body, 0).unwrap();
        let reader =
            BlobReader::file_of(digest, 5, file.try_clone().unwrap(), checksums(body).into());
        tokio::time::sleep(SETTLED_AFTER).await;
        let check = || Check::of(digest, &file, 0..5);
        check().unwrap().pass(runtime::now() - VALID_FOR);
        assert!(!check().unwrap().has_passed(), "it has expired");
        check().unwrap().pass(runtime::now() + 60 * VALID_FOR);
        assert!(check().unwrap().has_passed());
        reader.verify(0..5).await.unwrap();

        file.write_all_at(b"L", 0).unwrap();
        assert!(check().is_none(), "it has just changed");
        tokio::time::sleep(SETTLED_AFTER).await;
        assert!(!check().unwrap().has_passed(), "it is another version");
        assert!(reader.verify(0..5).await.is_err());
    }
}
