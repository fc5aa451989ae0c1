//! Tells an unmounted volume from a lost disk. Both leave an empty data directory, but only after the second may a node rejoin.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Where the file system of `path`, or of its nearest existing parent, is mounted. By device, which ignores the bind mounts of a
/// service's sandbox.
fn mount_point(path: &Path) -> Option<PathBuf> {
    let existing = path
        .ancestors()
        .find_map(|parent| parent.canonicalize().ok())?;
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    let same = existing
        .ancestors()
        .take_while(|parent| device(parent) == device(&existing));
    same.last().map(Path::to_owned)
}

/// The mount point to remember for a data directory; `None` on the root file system.
pub(crate) fn of(data: &Path) -> Option<String> {
    let point = mount_point(data).filter(|point| point.parent().is_some())?;
    point
        .to_str()
        .filter(|text| !text.contains(char::is_control))
        .map(str::to_owned)
}

/// Whether nothing is mounted where a volume was.
pub(crate) fn is_missing(remembered: &str) -> bool {
    of(Path::new(remembered)).as_deref() != Some(remembered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_no_mount_point_is_a_missing_volume() {
        assert_eq!(
            of(Path::new("/proc/sys/not/there"))
                .as_deref()
                .map(|point| point.starts_with("/proc")),
            Some(true)
        );
        let plain = tempfile::tempdir().unwrap();
        assert!(
            !is_missing("/proc")
                && is_missing(plain.path().to_str().unwrap())
                && is_missing("/not/there")
        );
    }
}
