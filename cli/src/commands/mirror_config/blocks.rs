//! Finds the registries that a machine's existing configuration blocks. A generated entry overrides the machine's entry
//! for the same registry, so it has to repeat the block.

use std::path::Path;

use oci::glob_matches;

use super::files::{Client, PODMAN_FILE};

pub(super) enum Blocks {
    /// Glob patterns for the hosts of the blocked registries.
    Known(Vec<String>),
    /// The machine's podman configuration could not be read. Every registry is then treated as blocked, because a
    /// generated entry would otherwise lift an existing block.
    Unknown,
}

/// Returns the registries that a podman `registries.conf` file blocks, or `None` if the file cannot be read or parsed.
fn blocked_in(path: &Path) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(path).ok()?;
    let settings: toml::Table = text.trim_start_matches('\u{feff}').parse().ok()?;
    let list = |value: Option<&toml::Value>| {
        value
            .and_then(toml::Value::as_array)
            .cloned()
            .unwrap_or_default()
    };
    let entries = list(settings.get("registry")).into_iter();
    let entries =
        entries.filter(|entry| entry.get("blocked").and_then(toml::Value::as_bool) == Some(true));
    let names = entries.filter_map(|entry| {
        entry
            .get("prefix")
            .or_else(|| entry.get("location"))
            .cloned()
    });
    // Version 1 of the `registries.conf` format lists blocked registries under `[registries.block]` instead.
    let listed = list(
        settings
            .get("registries")
            .and_then(|all| all.get("block")?.get("registries")),
    );
    Some(
        names
            .chain(listed)
            .filter_map(|name| Some(name.as_str()?.trim_end_matches('/').to_ascii_lowercase()))
            .collect(),
    )
}

fn of_podman(directory: &Path) -> Option<Vec<String>> {
    let mut blocked = blocked_in(&directory.join("registries.conf"))?;
    for entry in std::fs::read_dir(directory.join("registries.conf.d"))
        .into_iter()
        .flatten()
    {
        let path = entry.ok()?.path();
        if path.extension().is_some_and(|end| end == "conf") && !path.ends_with(PODMAN_FILE) {
            blocked.extend(blocked_in(&path)?);
        }
    }
    Some(blocked)
}

impl Blocks {
    pub(super) fn read(client: Client, directory: &Path) -> Blocks {
        let default = match client {
            Client::Podman => return of_podman(directory).map_or(Blocks::Unknown, Blocks::Known),
            Client::K3s => return Blocks::Known(Vec::new()),
            Client::Containerd => "_default/hosts.toml",
            Client::Docker => "certs.d/_default/hosts.toml",
        };
        // If `_default/hosts.toml` sets `server`, containerd contacts that server instead of any registry that has no
        // `hosts.toml`. Treat this as a block on all registries.
        let text = std::fs::read_to_string(directory.join(default)).unwrap_or_default();
        let has_server = text
            .lines()
            .any(|line| line.trim_start().starts_with("server"));
        Blocks::Known(Vec::from_iter(has_server.then(|| "*".to_owned())))
    }

    pub(super) fn covers(&self, host: &str) -> bool {
        match self {
            Blocks::Known(patterns) => patterns.iter().any(|pattern| glob_matches(pattern, host)),
            Blocks::Unknown => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podman_is_blocked_unless_its_own_files_show_otherwise() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let covered = || {
            let blocks = Blocks::read(Client::Podman, directory.path());
            ["a.io", "eu.b.io", "c.io", "d.io"].map(|host| blocks.covers(host))
        };
        assert_eq!(covered(), [true; 4]);
        write(
            "registries.conf",
            "[[registry]]\nlocation = 'a.io'\nblocked = true\n[[registry]]\nlocation = 'd.io'\n",
        );
        write(
            "registries.conf.d/1.conf",
            "[[registry]]\nprefix = '*.b.io'\nblocked = true\n",
        );
        write(
            "registries.conf.d/2.conf",
            "[registries.block]\nregistries = ['c.io']\n",
        );
        write(
            PODMAN_FILE,
            "[[registry]]\nlocation = 'd.io'\nblocked = true\n",
        );
        assert_eq!(covered(), [true, true, true, false]);
        write("registries.conf.d/3.conf", "[[broken");
        assert_eq!(covered(), [true; 4]);
    }
}
