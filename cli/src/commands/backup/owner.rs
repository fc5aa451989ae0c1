//! What root writes into another user's backup directory has to stay writable for that user, who may run the schedule.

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
    /// The group's permissions, if it may write.
    shared: u32,
}

impl Owner {
    /// `None` unless this process is root, and others write to the directory.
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

    /// Creates the directories above `path`, each for the owner, so that an interrupted run leaves none of root's.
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

    /// Gives a finished file to the owner.
    pub(super) fn hand_over(&self, path: &str) -> io::Result<()> {
        self.give(&self.root.join(path))
    }

    fn give(&self, path: &Path) -> io::Result<()> {
        match lchown(path, Some(self.user), Some(self.group)) {
            // Network file systems decide on owners themselves.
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
