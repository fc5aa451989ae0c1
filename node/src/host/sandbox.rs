//! Detects whether systemd's sandbox keeps this process from storing files in a directory.
//!
//! It inspects the mount table, because a test write is not enough: a private `/tmp` accepts writes, but is deleted
//! when the service stops.

use std::path::{Path, PathBuf};

/// The directories that the systemd unit makes read-only with `ProtectSystem`.
pub(crate) const READ_ONLY: [&str; 4] = ["/boot", "/efi", "/etc", "/usr"];
/// The directories that the systemd unit hides with `ProtectHome` and `PrivateTmp`.
pub(crate) const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// The systemd unit's `RuntimeDirectory`, which is deleted when the service stops.
pub(crate) const RUNTIME_DIRECTORY: &str = "/run/argosy";
/// The maximum number of symbolic links to follow. Linux has the same limit.
const LINKS_MAX: usize = 40;

/// The way in which systemd's sandbox makes a directory unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Effect {
    #[error(
        "the service's sandbox replaces the directory with a temporary one, which is deleted at \
         each stop (PrivateTmp)"
    )]
    Replaced,
    #[error("the service's sandbox deletes the directory at each stop (RuntimeDirectory)")]
    Deleted,
    #[error("the service's sandbox hides the directory (ProtectHome)")]
    Hidden,
    #[error("the service's sandbox makes the directory read-only (ProtectSystem)")]
    ReadOnly,
}

/// The error for a directory in which systemd's sandbox prevents permanent storage.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot keep files in {}: {effect}; choose another directory, or see deploy/docs/install.md, \
     The sandbox",
    directory.display()
)]
pub struct Blocked {
    directory: PathBuf,
    effect: Effect,
}

/// Checks that files can be stored permanently in `directory`.
///
/// # Errors
///
/// Fails if systemd's sandbox hides the directory, deletes it or makes it read-only.
pub fn check(directory: &Path) -> Result<(), Blocked> {
    // If /proc cannot be read, there is no sandbox, because systemd requires /proc.
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    let effect = sandbox_of(&mounts).and_then(|mounts| effect_on(&resolve(directory), &mounts));
    effect.map_or(Ok(()), |effect| {
        let directory = directory.to_owned();
        Err(Blocked { directory, effect })
    })
}

/// Resolves the symbolic links in `path`. Unlike `canonicalize`, it also works if the target is missing or hidden.
pub(crate) fn resolve(path: &Path) -> PathBuf {
    follow(path, LINKS_MAX).unwrap_or_else(|| path.to_owned())
}

fn follow(path: &Path, links_left: usize) -> Option<PathBuf> {
    path.ancestors().find_map(|start| {
        let rest = path.strip_prefix(start).ok()?.components();
        let real = start.canonicalize().ok().or_else(|| {
            let target = start.parent()?.join(start.read_link().ok()?);
            follow(&target, links_left.checked_sub(1)?)
        })?;
        Some(real.components().chain(rest).collect())
    })
}

/// One mount, parsed from a line of `/proc/self/mountinfo`.
struct Mount<'a> {
    /// The source of the mount, as a path within its own file system.
    root: &'a str,
    point: PathBuf,
    is_read_only: bool,
}

impl Mount<'_> {
    fn parse(line: &str) -> Option<Mount<'_>> {
        let mut fields = line.split(' ').skip(3);
        Some(Mount {
            root: fields.next()?,
            point: fields.next()?.replace("\\040", " ").into(),
            is_read_only: fields.next()?.starts_with("ro"),
        })
    }

    /// Returns true if this is a private temporary directory of Argosy's systemd unit. Other units do not count,
    /// because a CI runner, for example, may start a throwaway node in its private `/tmp`.
    fn is_private(&self) -> bool {
        let private = self.root.split_once("/systemd-private-");
        private.is_some_and(|(_, unit)| unit.contains("argosy"))
    }
}

/// Parses the mount table. Returns `None` if the process does not run in the sandbox of Argosy's systemd unit.
fn sandbox_of(mountinfo: &str) -> Option<Vec<Mount<'_>>> {
    let mounts = Vec::from_iter(mountinfo.lines().filter_map(Mount::parse));
    mounts.iter().any(Mount::is_private).then_some(mounts)
}

fn effect_on(path: &Path, mounts: &[Mount<'_>]) -> Option<Effect> {
    let above = mounts.iter().filter(|one| path.starts_with(&one.point));
    // Find the innermost mount. If several share a mount point, `max_by_key` returns the last, which hides the others.
    let mount = above.max_by_key(|one| one.point.as_os_str().len())?;
    let is_system = READ_ONLY.iter().any(|one| mount.point.starts_with(one));
    if mount.is_private() {
        Some(Effect::Replaced)
    } else if path.starts_with(RUNTIME_DIRECTORY) {
        Some(Effect::Deleted)
    } else if mount.root.contains("/systemd/inaccessible/") {
        Some(Effect::Hidden)
    } else if mount.is_read_only && is_system {
        Some(Effect::ReadOnly)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: &str = "\
21 1 254:0 / / rw,relatime - ext4 /dev/vda rw
22 21 0:30 / /tmp rw,nosuid - tmpfs tmpfs rw
23 21 254:0 /usr /usr ro,relatime - ext4 /dev/vda rw
";
    const SANDBOX: &str = "\
24 22 0:30 /systemd-private-1f-argosy.service-x/tmp /tmp rw,nosuid - tmpfs tmpfs rw
25 21 254:0 /var/tmp/systemd-private-1f-argosy.service-y/tmp /var/tmp rw - ext4 /dev/vda rw
26 21 0:31 /systemd/inaccessible/dir /home ro,nosuid - tmpfs tmpfs rw
27 25 254:16 / /var/tmp/my\\040disk rw - ext4 /dev/vdb rw
28 23 254:32 / /usr/local ro - ext4 /dev/vdc rw
";

    #[test]
    fn only_the_mounts_of_a_sandbox_block_a_directory() {
        let sandboxed = format!("{MACHINE}{SANDBOX}");
        assert!(sandbox_of(MACHINE).is_none());
        assert!(sandbox_of(&sandboxed.replace("argosy", "runner")).is_none());
        let mounts = sandbox_of(&sandboxed).unwrap();
        for (path, effect) in [
            ("/tmp/backups", Some(Effect::Replaced)),
            ("/var/tmp", Some(Effect::Replaced)),
            ("/home", Some(Effect::Hidden)),
            ("/usr/local/data", Some(Effect::ReadOnly)),
            ("/usr/share/data", Some(Effect::ReadOnly)),
            ("/run/argosy/backups", Some(Effect::Deleted)),
            ("/var/tmp2", None),
            ("/var/tmp/my disk/backups", None),
            ("/srv/data", None),
        ] {
            assert_eq!(effect_on(Path::new(path), &mounts), effect, "{path}");
        }
    }

    #[test]
    fn a_link_is_followed_although_its_target_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().canonicalize().unwrap();
        for (link, target) in [
            ("first", "second"),
            ("second", "gone/data"),
            ("loop", "loop"),
        ] {
            std::os::unix::fs::symlink(target, home.join(link)).unwrap();
        }
        let resolved = |path: &str| resolve(&home.join(path));
        assert_eq!(resolved("first/a"), home.join("gone/data/a"));
        assert_eq!(resolved("loop/a"), home.join("loop/a"));
    }
}
