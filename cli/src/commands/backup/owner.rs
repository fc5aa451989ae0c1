//! When root writes into another user's backup directory, this module gives the new files to that user. Otherwise
//! scheduled backups, which may run as that user, could no longer write there.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

const GROUP_WRITE: u32 = 0o020;

/// The owner and group of a store's directory.
#[derive(Clone)]
pub(super) struct Owner {
    root: PathBuf,
    user: u32,
    group: u32,
    /// The group permission and setgid bits to add to new directories. 0 unless the store's directory is
    /// group-writable.
    shared: u32,
}

impl Owner {
    /// Returns the directory's owner if new files need a change of ownership. That is the case when this process runs
    /// as root, and the directory belongs to another user or is group-writable.
    pub(super) fn of(root: &Path) -> Option<Owner> {
        let found = fs::metadata(root).ok()?;
        let is_shared = found.mode() & GROUP_WRITE != 0;
        (rustix::process::geteuid().is_root() && (found.uid() != 0 || is_shared)).then(|| Owner {
            root: root.to_owned(),
            user: found.uid(),
            group: found.gid(),
            shared: if is_shared { found.mode() & 0o2070 } else { 0 },
        })
    }

    /// Creates the parent directories of `path`. Each is given to the store's owner immediately, so that an interrupted
    /// run leaves no root-owned directories behind.
    pub(super) fn prepare(&self, path: &str) -> io::Result<()> {
        let mut directory = self.root.clone();
        for part in Path::new(path).parent().into_iter().flatten() {
            directory.push(part);
            match fs::create_dir(&directory) {
                Ok(()) => {
                    let mode = fs::metadata(&directory)?.mode();
                    fs::set_permissions(&directory, Permissions::from_mode(mode | self.shared))?;
                    self.give(&directory)?;
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Changes the owner and group of a finished file to those of the store's directory.
    pub(super) fn hand_over(&self, path: &str) -> io::Result<()> {
        self.give(&self.root.join(path))
    }

    fn give(&self, path: &Path) -> io::Result<()> {
        match lchown(path, Some(self.user), Some(self.group)) {
            // Ignore these errors, because network file systems may not let a client change a file's owner.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::Unsupported
                ) =>
            {
                Ok(())
            }
            outcome => outcome,
        }
    }
}
