//! Defines the supported clients, and the types that describe a generated file. Hosts and repository prefixes are
//! inserted into the files as they are, because they contain no characters that need escaping.

use std::net::IpAddr;

use clap::ValueEnum;
use proto::admin::Mirror;

pub(super) const CA_FILE: &str = "argosy-ca.crt";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Client {
    Containerd,
    Docker,
    /// Podman, and also Buildah, Skopeo and CRI-O, which read the same files.
    Podman,
    K3s,
}

/// The scheme, host and CA certificate with which clients connect to this cluster.
pub(super) struct Target {
    pub(super) is_https: bool,
    pub(super) host: String,
    ca_pem: String,
}

impl Target {
    pub(super) fn parse(url: &str, ca_pem: String) -> Option<Target> {
        let url = url.trim_end_matches('/').to_ascii_lowercase();
        let (scheme, host) = url.split_once("://").unwrap_or(("https", &url));
        let is_valid = matches!(scheme, "http" | "https")
            && (oci::is_host(host) || host.parse::<std::net::SocketAddr>().is_ok());
        is_valid.then(|| Target {
            is_https: scheme == "https",
            host: host.to_owned(),
            ca_pem,
        })
    }

    pub(super) fn url(&self) -> String {
        format!(
            "{}://{}",
            if self.is_https { "https" } else { "http" },
            self.host
        )
    }

    pub(super) fn has_ca(&self) -> bool {
        self.is_https && !self.ca_pem.is_empty()
    }

    pub(super) fn ca(&self, path: String) -> Option<File> {
        let content = Content::Certificate(self.ca_pem.clone());
        self.has_ca().then_some(File { path, content })
    }
}

/// A table to generate in a TOML or YAML file. If a hand-edited file already has the table, only its missing settings
/// are added.
#[derive(Default)]
pub(super) struct Entry {
    /// The top-level YAML key that contains this entry, such as `mirrors:`. Empty for TOML.
    pub(super) section: &'static str,
    /// The line by which this entry is recognised in an existing file. Empty for the top-level settings of a TOML file.
    pub(super) key: String,
    /// The `name = value` lines that follow the key. Each is added only if the existing entry does not set that name.
    pub(super) settings: Vec<String>,
    /// The text that precedes the key line. `after` is the text that follows the settings.
    pub(super) before: &'static str,
    pub(super) after: String,
    /// The tables nested in this one. If the file already has this table, only the missing nested tables are added.
    pub(super) children: Vec<Entry>,
}

pub(super) enum Content {
    Certificate(String),
    Entries(Vec<Entry>),
    /// Docker's `daemon.json`.
    Daemon,
}

pub(super) struct File {
    /// The file's path, relative to [`Client::directory`].
    pub(super) path: String,
    pub(super) content: Content,
}

impl Client {
    pub(super) fn directory(self) -> &'static str {
        match self {
            Client::Containerd => "/etc/containerd/certs.d",
            Client::Docker => "/etc/docker",
            Client::Podman => "/etc/containers",
            Client::K3s => "/etc/rancher/k3s",
        }
    }
}

/// The files generated for one client, and the warnings and notes to show to the operator.
#[derive(Default)]
pub(super) struct Generated {
    pub(super) files: Vec<File>,
    pub(super) warnings: Vec<String>,
    pub(super) notes: Vec<String>,
    /// True if the client can still reach a mirrored registry directly.
    pub(super) can_fall_back: bool,
    /// The permission bits that the files must not have, because their settings come from a file without those bits.
    pub(super) withheld_mode: u32,
}

pub(super) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

pub(super) fn k3s(target: &Target, mirrors: &[Mirror]) -> Generated {
    let mut entries = Vec::from_iter(mirrors.iter().map(|mirror| Entry {
        section: "mirrors:",
        key: format!("  \"{}\":", mirror.host),
        after: format!("    endpoint: [\"{}\"]\n", target.url()),
        ..Entry::default()
    }));
    entries.extend(target.has_ca().then(|| Entry {
        section: "configs:",
        key: format!("  \"{}\":", target.host),
        after: format!(
            "    tls:\n      ca_file: {}/{CA_FILE}\n",
            Client::K3s.directory()
        ),
        ..Entry::default()
    }));
    let file = File {
        path: "registries.yaml".to_owned(),
        content: Content::Entries(entries),
    };
    Generated {
        files: Vec::from_iter([file].into_iter().chain(target.ca(CA_FILE.to_owned()))),
        can_fall_back: true,
        ..Generated::default()
    }
}
