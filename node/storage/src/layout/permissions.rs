//! Ensures that the service's user can still use the files of a data directory after a command has run there as root.
//!
//! This module never walks the blob files, because there may be millions of them.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Stat, Uid};
use rustix::io::Errno;

use super::{BLOBS, FORMAT_FILE, LOCAL, LOCK, RAFT, SNAPSHOTS, STATE, rollback};
use crate::error::StorageError;

/// The depth to which directories are searched. No database nests its files deeper.
const DEPTH_MAX: usize = 4;
const LOST_AND_FOUND: &str = "lost+found";

/// Fails if any database file cannot be written or hard-linked by this process. RocksDB would open such a file, but
/// backups and snapshots would fail later. The check tests access instead of ownership, because a Kubernetes pod gets
/// its access through a group.
pub(super) fn require_access(root: &Path) -> Result<(), StorageError> {
    let databases = [RAFT, STATE, LOCAL].map(|name| root.join(name));
    let Some(denied) = databases
        .iter()
        .find_map(|path| find_denied(path, DEPTH_MAX))
    else {
        return Ok(());
    };
    let (user, group) = (rustix::process::geteuid(), rustix::process::getegid());
    let why = format!(
        "permission denied: user {user} cannot write {}, perhaps because root has run a node here. \
         As root, run `chown -R {user}:{group} {1} && chmod -R u+rwX {1}`",
        denied.display(),
        root.display(),
        user = user.as_raw(),
        group = group.as_raw(),
    );
    let path = root.to_owned();
    Err(StorageError::Refused { path, why })
}

fn find_denied(path: &Path, depth: usize) -> Option<PathBuf> {
    let metadata = path.metadata().ok()?;
    let is_own_table = path.extension().is_some_and(|extension| extension == "sst")
        && metadata.uid() == rustix::process::geteuid().as_raw();
    let needed = if metadata.is_dir() {
        Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK
    } else if is_own_table {
        // Read access is enough for a table file that this user owns. RocksDB never changes a table file, and the
        // kernel lets a file's owner create hard links to it.
        Access::READ_OK
    } else {
        Access::READ_OK | Access::WRITE_OK
    };
    if rustix::fs::accessat(CWD, path, needed, AtFlags::EACCESS) == Err(Errno::ACCESS) {
        return Some(path.to_owned());
    }
    let depth = depth.checked_sub(1)?;
    let entries = std::fs::read_dir(path).ok()?.flatten();
    entries
        .filter(|entry| entry.file_name() != LOST_AND_FOUND)
        .find_map(|entry| find_denied(&entry.path(), depth))
}

/// Gives the files that root has created in a data directory to the owner of that directory. It does nothing unless
/// this process runs as root.
///
/// # Errors
/// Fails if a directory cannot be read, or if an owner cannot be changed.
pub fn return_to_owner(root: &Path) -> Result<(), StorageError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let returned = std::fs::File::open(root).and_then(|directory| {
        let owner = rustix::fs::fstat(&directory)?;
        if owner.st_uid == 0 {
            return Ok(());
        }
        return_entries(directory.as_fd(), &owner, &|name| match name.to_str() {
            Ok(RAFT | STATE | LOCAL | SNAPSHOTS) => Some(DEPTH_MAX),
            Ok(BLOBS) => Some(1),
            Ok(LOCK | FORMAT_FILE | rollback::MARK | super::copies::NEW_COPY) => Some(0),
            _ => None,
        })
    });
    returned.map_err(StorageError::io("change the owner of the files in", root))
}

/// Changes the owner of root's entries in `directory` to `owner`. For each entry, `depth_below` returns how many levels
/// to descend below the entry, or `None` to leave the entry alone.
///
/// The directory's owner could plant links to files elsewhere. Each entry is therefore opened without following
/// symbolic links, and a file with several hard links is skipped.
fn return_entries(
    directory: BorrowedFd<'_>,
    owner: &Stat,
    depth_below: &dyn Fn(&CStr) -> Option<usize>,
) -> io::Result<()> {
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_skipped = matches!(name.to_str(), Ok("." | ".." | LOST_AND_FOUND));
        let Some(depth) = depth_below(name).filter(|_| !is_skipped) else {
            continue;
        };
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::openat(directory, name, flags, Mode::empty()) {
            Err(Errno::LOOP | Errno::NOENT | Errno::NXIO) => continue,
            opened => opened?,
        };
        let stat = rustix::fs::fstat(&file)?;
        let is_directory = FileType::from_raw_mode(stat.st_mode).is_dir();
        if stat.st_uid == 0 && (is_directory || stat.st_nlink == 1) {
            let (user, group) = (Uid::from_raw(owner.st_uid), Gid::from_raw(owner.st_gid));
            rustix::fs::fchown(&file, Some(user), Some(group))?;
        }
        if is_directory && depth > 0 {
            return_entries(file.as_fd(), owner, &|_| Some(depth - 1))?;
        }
    }
    Ok(())
}
