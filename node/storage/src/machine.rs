//! Determines how much memory this process may use.

use std::fs::read_to_string;
use std::path::Path;

use runtime::MemoryLimit;

/// Returns the default limit of the state's block cache, which is an eighth of the memory that this process may use. The
/// rest is left to requests and to the page cache.
pub fn state_cache_limit_bytes() -> usize {
    memory_limit().own_bytes / 8
}

/// Returns the limit of this process's cgroup, or the machine's memory if that is less.
pub fn memory_limit() -> MemoryLimit {
    let machine = rustix::system::sysinfo();
    let machine_bytes = u128::from(machine.totalram) * u128::from(machine.mem_unit);
    let memberships = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup_bytes = cgroup_limit_bytes(Path::new("/sys/fs/cgroup"), &memberships);
    let bytes = cgroup_bytes.map_or(machine_bytes, |bytes| machine_bytes.min(bytes.into()));
    MemoryLimit::new(usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in cgroup v1 or v2. `memberships` is the
/// content of `/proc/self/cgroup`.
///
/// Missing directories are skipped, because a container may have only its own cgroup mounted at `root`.
fn cgroup_limit_bytes(root: &Path, memberships: &str) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, files): (_, &[&str]) = if controllers.is_empty() {
            (root.to_path_buf(), &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join("memory"), &["memory.limit_in_bytes"])
        } else {
            return None;
        };
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        let paths = groups.flat_map(|group| files.iter().map(move |file| group.join(file)));
        // If a cgroup has no limit, its file contains "max". That fails to parse as a number, so the file is skipped.
        let read = |path| read_to_string(root.join(path)).ok()?.trim().parse().ok();
        paths.filter_map(read).min()
    };
    memberships.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_cgroup_and_its_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in [
            ("system.slice/memory.max", "4000\n"),
            ("system.slice/argosy.service/memory.max", "max\n"),
            ("system.slice/throttled.service/memory.high", "3000\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        for (memberships, expected) in [
            ("0::/system.slice/argosy.service\n", Some(4000)),
            ("0::/system.slice/throttled.service\n", Some(3000)),
            ("5:cpu:/a\n4:memory:/docker/not-mounted\n0::/\n", Some(2000)),
            ("0::/user.slice\n", None),
            ("", None),
            ("nonsense", None),
        ] {
            let found = cgroup_limit_bytes(root.path(), memberships);
            assert_eq!(found, expected, "{memberships}");
        }
    }
}
