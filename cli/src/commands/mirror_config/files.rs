//! Generates the mirror configuration files for each kind of client. Hosts and repository prefixes are inserted as they
//! are, because they contain no characters that need escaping.

use clap::ValueEnum;
use oci::DOCKER_HUB;
use proto::admin::Mirror;

const CA_FILE: &str = "argosy-ca.crt";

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

    fn has_ca(&self) -> bool {
        self.is_https && !self.ca_pem.is_empty()
    }

    fn ca(&self, path: String) -> Option<File> {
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
    /// The nested tables. Each is added only if the existing entry does not have it.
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

    /// Returns the configuration files for this client. `is_blocked` returns true for a registry host that the machine
    /// must not contact directly.
    pub(super) fn files(
        self,
        target: &Target,
        mirrors: &[Mirror],
        is_blocked: &dyn Fn(&str) -> bool,
    ) -> Vec<File> {
        let own = &target.host;
        match self {
            Client::Containerd => hosts_files("", target, mirrors, is_blocked),
            Client::Docker => {
                let mut files = hosts_files("certs.d/", target, mirrors, is_blocked);
                let has_hub = mirrors.iter().any(|mirror| mirror.host == DOCKER_HUB);
                files.extend(has_hub.then(|| File {
                    path: "daemon.json".to_owned(),
                    content: Content::Daemon,
                }));
                files
            }
            Client::Podman => {
                let entries = mirrors
                    .iter()
                    .map(|mirror| registry(target, mirror, is_blocked(&mirror.host)));
                let file = File {
                    path: PODMAN_FILE.to_owned(),
                    content: Content::Entries(entries.collect()),
                };
                Vec::from_iter(
                    [file]
                        .into_iter()
                        .chain(target.ca(format!("certs.d/{own}/{CA_FILE}"))),
                )
            }
            Client::K3s => k3s_files(target, mirrors),
        }
    }
}

pub(super) const PODMAN_FILE: &str = "registries.conf.d/argosy.conf";

fn registry(target: &Target, mirror: &Mirror, is_blocked: bool) -> Entry {
    let place = |prefix| Entry {
        before: "[[registry.mirror]]\n",
        key: format!("location = \"{}/{prefix}\"", target.host),
        settings: Vec::from_iter((!target.is_https).then(|| "insecure = true".to_owned())),
        ..Entry::default()
    };
    Entry {
        before: "\n[[registry]]\n",
        key: format!("location = \"{}\"", mirror.host),
        settings: Vec::from_iter(is_blocked.then(|| "blocked = true".to_owned())),
        children: mirror.prefixes.iter().map(place).collect(),
        ..Entry::default()
    }
}

fn k3s_files(target: &Target, mirrors: &[Mirror]) -> Vec<File> {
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
    Vec::from_iter([file].into_iter().chain(target.ca(CA_FILE.to_owned())))
}

/// Returns containerd's `hosts.toml` and CA file for each registry. Docker also reads these files, for builds and with
/// its containerd image store.
fn hosts_files(
    folder: &str,
    target: &Target,
    mirrors: &[Mirror],
    is_blocked: &dyn Fn(&str) -> bool,
) -> Vec<File> {
    let (url, own) = (target.url(), &target.host);
    let ca = target.has_ca().then(|| format!("ca = \"{CA_FILE}\""));
    let others = mirrors
        .iter()
        .map(|mirror| &mirror.host)
        .filter(|host| *host != own);
    let mut files = Vec::new();
    for host in others.chain([own]) {
        // Set `server` to the cluster for a blocked registry. Otherwise containerd would fall back to the original
        // registry.
        let server = (host == own || is_blocked(host)).then(|| Entry {
            settings: [format!("server = \"{url}\"")]
                .into_iter()
                .chain(ca.clone())
                .collect(),
            ..Entry::default()
        });
        let capabilities =
            (host != own).then(|| "capabilities = [\"pull\", \"resolve\"]".to_owned());
        let mirror = Entry {
            before: "\n",
            key: format!("[host.\"{url}\"]"),
            settings: capabilities
                .iter()
                .chain(&ca)
                .map(|line| format!("  {line}"))
                .collect(),
            ..Entry::default()
        };
        files.push(File {
            path: format!("{folder}{host}/hosts.toml"),
            content: Content::Entries(server.into_iter().chain([mirror]).collect()),
        });
        files.extend(target.ca(format!("{folder}{host}/{CA_FILE}")));
    }
    files
}
