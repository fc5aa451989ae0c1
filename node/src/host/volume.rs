//! Distinguishes an unmounted volume from a lost disk. Both leave the data directory empty, but a node may only rejoin
//! as a new member if its disk is lost.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Returns the mount point of `path`, or of its nearest existing parent. It compares device numbers, so the bind mounts
/// of systemd's sandbox are ignored.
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

/// Returns the mount point of the data directory, or `None` if it is on the root file system.
pub(crate) fn of(data: &Path) -> Option<String> {
    let point = mount_point(data).filter(|point| point.parent().is_some())?;
    point
        .to_str()
        .filter(|text| !text.contains(char::is_control))
        .map(str::to_owned)
}

/// Returns true if no volume is mounted at the recorded mount point.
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
