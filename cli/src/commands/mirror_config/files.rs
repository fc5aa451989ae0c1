//! The files of each client. Hosts and prefixes need no escaping.

use clap::ValueEnum;
use oci::DOCKER_HUB;
use proto::admin::Mirror;

const CA_FILE: &str = "argosy-ca.crt";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Client {
    Containerd,
    Docker,
    /// Also Buildah, Skopeo and CRI-O.
    Podman,
    K3s,
}

/// This cluster as a client reaches it.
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

/// A table of a TOML or YAML file, which an edited file keeps as it is.
#[derive(Default)]
pub(super) struct Entry {
    /// The top-level line of YAML that it stands below.
    pub(super) section: &'static str,
    /// The line that identifies it. Empty for the keys at the top of a TOML file.
    pub(super) key: String,
    /// Lines that are added after the key if the file's own entry lacks their setting.
    pub(super) settings: Vec<String>,
    /// Its lines before the key, and after the settings.
    pub(super) before: &'static str,
    pub(super) after: String,
    /// The tables below it, which are added where the file's own entry lacks them.
    pub(super) children: Vec<Entry>,
}

pub(super) enum Content {
    Certificate(String),
    Entries(Vec<Entry>),
    /// Docker's `daemon.json`.
    Daemon,
}

pub(super) struct File {
    /// Within [`Client::directory`].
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

    /// `is_blocked` says of a registry whether the machine must not contact it.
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

/// Docker reads them too, with its containerd image store and for builds.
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
        // Without `server`, containerd tries the registry itself last.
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
