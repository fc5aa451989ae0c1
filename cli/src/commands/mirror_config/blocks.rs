//! The registries that a machine must not contact. An entry for a registry replaces the machine's own, and so must repeat its block.

use std::path::Path;

use oci::glob_matches;

use super::files::{Client, PODMAN_FILE};

pub(super) enum Blocks {
    /// Patterns of hosts.
    Known(Vec<String>),
    /// The files are for a machine whose configuration is not at hand, and podman has no way to inherit a block.
    Unknown,
}

/// `None` if the file cannot be understood.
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
    // The first version of the format has a list of its own.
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
        // A `server` there keeps containerd from every registry without a file of its own.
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
