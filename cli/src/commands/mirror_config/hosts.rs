//! Generates a `hosts.toml` for each registry. containerd reads these files. Docker 28 and later also read them for
//! builds, and when the containerd image store is in use.
//!
//! If a registry has a `hosts.toml`, the client ignores the certificate files next to it, and the directory `_default`.
//! Docker also ignores the settings `insecure-registries` and `registry-mirrors`. This module therefore copies the
//! ignored settings into the generated file.

use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use oci::DOCKER_HUB;
use proto::admin::Mirror;
use toml::{Table, Value};

use super::existing::{self, append, certificates, items};
use super::files::{CA_FILE, Client, Content, Entry, File, Generated, Target, is_loopback};
use super::merge;

const HOSTS_FILE: &str = "hosts.toml";
const DEFAULT_DIRECTORY: &str = "_default";
const CAPABILITIES: &str = "capabilities";

/// A `[host]` table: a server's URL and its settings.
type Host = (String, Table);

/// The servers and settings that the client would use for one registry if the generated file did not exist.
#[derive(Clone, Default)]
struct Route {
    /// The servers that are tried before the registry.
    hosts: Vec<Host>,
    /// The settings for the registry itself, or `None` if another server replaces the registry.
    origin: Option<Table>,
}

struct Machine {
    is_docker: bool,
    /// The directory that has a subdirectory for each registry.
    root: PathBuf,
    /// The route that the client uses for any registry without its own subdirectory.
    default: Route,
    /// Docker's `daemon.json`.
    daemon: serde_json::Value,
}

fn has_capability(settings: &Table, wanted: &str) -> bool {
    let listed = items(settings.get(CAPABILITIES));
    let is_wanted = |one: &Value| {
        one.as_str()
            .is_some_and(|one| one.eq_ignore_ascii_case(wanted))
    };
    listed.is_empty() || listed.iter().any(is_wanted)
}

fn set_capabilities(settings: &mut Table, capabilities: &[&str]) {
    settings.insert(CAPABILITIES.to_owned(), capabilities.to_vec().into());
}

/// Returns the `[host]` tables of a `hosts.toml` in the file's order, which is the order in which they are tried.
fn hosts_of(text: &str, settings: &Table) -> Vec<Host> {
    let tables = settings.get("host").and_then(Value::as_table).into_iter();
    let mut hosts = Vec::from_iter(
        tables
            .flatten()
            .filter_map(|(url, settings)| Some((url.clone(), settings.as_table()?.clone()))),
    );
    hosts.sort_by_key(|(url, _)| {
        let is_heading = |line: &str| {
            line.trim_start().starts_with('[') && line.split(['"', '\'']).any(|part| part == url)
        };
        text.lines().position(is_heading)
    });
    hosts
}

/// Rewrites the relative paths in a setting from `_default/hosts.toml`, so that they stay valid when the setting is
/// copied to a registry's directory.
fn rebase(value: &mut Value) {
    match value {
        Value::String(path) if !path.is_empty() && !path.starts_with('/') => {
            *path = format!("../{DEFAULT_DIRECTORY}/{path}");
        }
        Value::Array(paths) => paths.iter_mut().for_each(rebase),
        _ => {}
    }
}

fn default_route(root: &Path) -> Result<Route, String> {
    let directory = root.join(DEFAULT_DIRECTORY);
    let path = directory.join(HOSTS_FILE);
    let text = existing::text(&path);
    if !path.exists() || text.as_ref().is_some_and(String::is_empty) {
        return Ok(Route {
            hosts: Vec::new(),
            origin: Some(certificates(
                &directory,
                &format!("../{DEFAULT_DIRECTORY}/"),
            )),
        });
    }
    let parsed = text.and_then(|text| Some((existing::parse(&text)?, text)));
    let (mut origin, text) = parsed.ok_or_else(|| {
        format!(
            "{} cannot be read as TOML, so its settings cannot be kept; correct that file first",
            path.display()
        )
    })?;
    let mut hosts = hosts_of(&text, &origin);
    origin.remove("host");
    let server = origin.remove("server");
    let server = server
        .as_ref()
        .and_then(Value::as_str)
        .filter(|url| !url.is_empty());
    for settings in hosts.iter_mut().map(|(_, one)| one).chain([&mut origin]) {
        let paths = settings
            .iter_mut()
            .filter(|(name, _)| matches!(name.as_str(), "ca" | "client"));
        paths.for_each(|(_, value)| rebase(value));
    }
    let Some(server) = server else {
        let origin = Some(origin);
        return Ok(Route { hosts, origin });
    };
    hosts.push((server.to_owned(), origin));
    Ok(Route {
        hosts,
        origin: None,
    })
}

fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().unwrap_or_default()
}

fn merged(mut settings: Table, more: Table) -> Table {
    for (name, value) in more {
        if matches!(name.as_str(), "ca" | "client") {
            append(&mut settings, &name, items(Some(&value)));
        } else {
            settings.entry(name).or_insert(value);
        }
    }
    settings
}

/// Returns the top-level settings of a `hosts.toml`, with `server` set to `url`. The client tries that server last.
fn with_server(url: String, settings: Table) -> Table {
    merged(
        Table::from_iter([("server".to_owned(), url.into())]),
        settings,
    )
}

fn entry((url, settings): &Host) -> Entry {
    Entry {
        before: "\n",
        key: format!("[host.{}]", existing::inline(&url.as_str().into())),
        settings: existing::lines(settings, "  "),
        ..Entry::default()
    }
}

impl Machine {
    fn read(client: Client, directory: &Path) -> Result<Machine, String> {
        let is_docker = client == Client::Docker;
        let root = directory.join(if is_docker { "certs.d" } else { "" });
        let daemon = existing::text(&directory.join("daemon.json")).filter(|_| is_docker);
        Ok(Machine {
            is_docker,
            default: default_route(&root)?,
            root,
            daemon: daemon
                .and_then(|text| serde_json::from_str(&text).ok())
                .unwrap_or_default(),
        })
    }

    fn daemon_list(&self, key: &str) -> impl Iterator<Item = &str> {
        let listed = self.daemon[key].as_array().into_iter().flatten();
        listed.filter_map(serde_json::Value::as_str)
    }

    /// Returns true if Docker's `insecure-registries` lists the host, or an IP range that contains one of the host's
    /// addresses.
    fn is_insecure(&self, host: &str) -> bool {
        let (name, _) = host.rsplit_once(':').unwrap_or((host, ""));
        self.daemon_list("insecure-registries").any(|listed| {
            let Ok(range) = listed.parse::<IpNet>() else {
                return host_of(listed).eq_ignore_ascii_case(host);
            };
            oci::canonical_host(host) != DOCKER_HUB
                && (name, 0)
                    .to_socket_addrs()
                    .is_ok_and(|mut all| all.any(|address| range.contains(&address.ip())))
        })
    }

    /// Returns the TLS settings that the client uses for direct connections to `host`.
    fn trust_in(&self, host: &str) -> Table {
        let mut settings = certificates(&self.root.join(host), &format!("../{host}/"));
        if self.is_insecure(host) {
            settings.insert("skip_verify".to_owned(), true.into());
        }
        settings
    }

    fn own_file(&self, host: &str) -> Option<String> {
        existing::text(&self.root.join(host).join(HOSTS_FILE))
    }

    fn route(&self, host: &str, target: &Target) -> Route {
        let own = certificates(&self.root.join(host), "");
        let previous = self.own_file(host).and_then(|text| existing::parse(&text));
        let server = previous
            .as_ref()
            .and_then(|file| file.get("server")?.as_str());
        // The client ignores `_default` for a registry whose directory has certificates. However, if an earlier run of
        // this command blocked the registry, keep it blocked even if a certificate was added since.
        let was_blocked = server.is_some_and(|url| host_of(url) != host);
        let mut route = if own.is_empty() || (was_blocked && self.default.origin.is_none()) {
            self.default.clone()
        } else {
            Route {
                hosts: Vec::new(),
                origin: Some(own),
            }
        };
        if let (DOCKER_HUB, [], Some(origin)) = (host, &route.hosts[..], &route.origin) {
            let urls = self.daemon_list("registry-mirrors");
            let others = urls.filter(|url| host_of(url) != target.host);
            route.hosts = Vec::from_iter(others.map(|url| {
                let mut settings = merged(origin.clone(), self.trust_in(host_of(url)));
                set_capabilities(&mut settings, &["pull", "resolve"]);
                (url.to_owned(), settings)
            }));
        }
        route
    }

    /// Returns the URL and settings of the registry itself, as containerd would choose them without a `[host]` table.
    fn origin(&self, host: &str, mut settings: Table) -> Host {
        let (name, port) = host.rsplit_once(':').unwrap_or((host, "443"));
        let is_local = is_loopback(name);
        let is_insecure = self.is_insecure(host);
        if is_local || is_insecure {
            settings.insert("skip_verify".to_owned(), true.into());
        }
        // For an `http` URL with a TLS setting, the client tries HTTPS first.
        let url = match host {
            DOCKER_HUB => "https://registry-1.docker.io".to_owned(),
            _ if is_insecure || (is_local && port != "443") => format!("http://{host}"),
            _ => format!("https://{host}"),
        };
        (url, settings)
    }

    /// Returns the settings for connections to the cluster.
    fn cluster(&self, target: &Target) -> Table {
        let mut settings = Table::new();
        append(&mut settings, "ca", target.has_ca().then(|| CA_FILE.into()));
        if target.is_https {
            settings = merged(settings, self.trust_in(&target.host));
        }
        let mut hosts = self.default.hosts.iter();
        let known = hosts.find(|(url, _)| url.trim_end_matches('/') == target.url());
        settings = merged(
            settings,
            known.map(|(_, one)| one.clone()).unwrap_or_default(),
        );
        settings.remove(CAPABILITIES);
        settings
    }

    /// Returns the contents of the file for a mirrored registry.
    fn entries(&self, host: &str, target: &Target, generated: &mut Generated) -> Vec<Entry> {
        let Route { mut hosts, origin } = self.route(host, target);
        hosts.retain(|(url, _)| url.trim_end_matches('/') != target.url());
        let mut seen = Vec::new();
        hosts.retain(|(url, _)| {
            !seen.contains(url) && {
                seen.push(url.clone());
                true
            }
        });
        for (_, settings) in hosts.iter_mut().filter(|_| self.is_docker) {
            // List the capabilities explicitly. Otherwise Docker would ask this server for referrers before it asks the
            // cluster.
            if items(settings.get(CAPABILITIES)).is_empty() {
                set_capabilities(settings, &["pull", "resolve", "push"]);
            }
        }
        let mut limited = self.cluster(target);
        set_capabilities(&mut limited, &["pull", "resolve"]);
        hosts.insert(0, (target.url(), limited));
        let mut top = match origin {
            // `_default` replaces the registry with another server. Set `server`, because the client would otherwise
            // fall back to the registry itself.
            None => with_server(target.url(), self.cluster(target)),
            Some(origin) => {
                generated.can_fall_back = true;
                if self.is_docker {
                    match self.hosts_for_referrers(host, target, &origin, &hosts) {
                        Some(more) => hosts.extend(more),
                        None => generated.warnings.push(self.referrers_warning(host)),
                    }
                }
                origin
            }
        };
        if self.is_insecure(host) && !top.contains_key("server") {
            let (url, settings) = self.origin(host, top);
            top = with_server(url, settings);
        }
        let top = Entry {
            settings: existing::lines(&top, ""),
            ..Entry::default()
        };
        [top].into_iter().chain(hosts.iter().map(entry)).collect()
    }

    /// Returns the `[host]` tables to append to the file, so that Docker 29 asks the cluster for referrers. Returns
    /// `None` if those tables would unblock a blocked registry, or send pushes to the cluster.
    ///
    /// The cluster's table for referrers must omit `capabilities`, because older versions discard a file that names the
    /// referrers capability. A table without `capabilities` also receives pushes, so it must come after a table for the
    /// original registry. The registry's table cannot be the first in the file, because containerd tries every table in
    /// order for downloads, whatever its capabilities.
    fn hosts_for_referrers(
        &self,
        host: &str,
        target: &Target,
        origin: &Table,
        others: &[Host],
    ) -> Option<Vec<Host>> {
        let mut cluster = self.cluster(target);
        let (url, mut settings) = self.origin(host, origin.clone());
        if let Some(text) = self.own_file(host).filter(|text| merge::is_edited(text)) {
            let mut file = existing::parse(&text)?;
            let mut hosts = hosts_of(&text, &file).into_iter();
            let edited = hosts.find(|(url, _)| *url == target.url());
            cluster = merged(edited.map(|(_, one)| one).unwrap_or_default(), cluster);
            cluster.remove(CAPABILITIES);
            file.remove("host");
            match file.remove("server").as_ref().and_then(Value::as_str) {
                Some(server) if host_of(server) == target.host => return Some(Vec::new()),
                Some(server) if server != url => return None,
                _ => settings = merged(file, settings),
            }
        }
        if !["pull", "resolve", "push"]
            .iter()
            .all(|one| has_capability(&settings, one))
        {
            return None;
        }
        set_capabilities(&mut settings, &["pull", "resolve", "push"]);
        let listed = others.iter().find(|(other, _)| *other == url);
        if listed.is_some_and(|(_, listed)| !has_capability(listed, "push")) {
            return None;
        }
        // The cluster already has a table in this file. Append `/v2` to the URL, so that its second table gets a
        // different key.
        let tables = listed.is_none().then_some((url, settings)).into_iter();
        Some(
            tables
                .chain([(format!("{}/v2", target.url()), cluster)])
                .collect(),
        )
    }

    fn referrers_warning(&self, host: &str) -> String {
        format!(
            "Docker 29.1 and later do not ask the cluster for the referrers of {host}, so pulls \
             with those versions fail if no other server responds. Either {} was edited, or \
             {DEFAULT_DIRECTORY} limits access to the registry. Revert that change and run this \
             command again, or set `server` in that file to the cluster's URL",
            self.root.join(host).join(HOSTS_FILE).display()
        )
    }

    /// Returns a warning if the directory `NAME_PORT_` exists for the host `NAME:PORT`. containerd prefers that
    /// directory to the generated one.
    fn check_precedence(&self, host: &str) -> Option<String> {
        let (name, port) = host.rsplit_once(':')?;
        let other = self.root.join(format!("{name}_{port}_"));
        other.exists().then(|| {
            format!(
                "{} takes precedence over the generated file for {host}, so pulls from {host} do not \
                 use these settings; merge the two directories by hand",
                other.display()
            )
        })
    }
}

/// Returns the files for containerd or Docker. `directory` may hold a machine's existing configuration.
pub(super) fn generate(
    client: Client,
    directory: &Path,
    target: &Target,
    mirrors: &[Mirror],
) -> Result<Generated, String> {
    let (machine, mut generated) = (Machine::read(client, directory)?, Generated::default());
    let folder = if machine.is_docker { "certs.d/" } else { "" };
    let sources = [
        machine.root.join(DEFAULT_DIRECTORY).join(HOSTS_FILE),
        directory.join("daemon.json"),
    ];
    generated.withheld_mode =
        existing::withheld_mode(&sources[0]) | existing::withheld_mode(&sources[1]);
    let others = mirrors.iter().map(|mirror| &mirror.host);
    for host in others
        .filter(|host| **host != target.host)
        .chain([&target.host])
    {
        let entries = if *host == target.host {
            let cluster = (target.url(), machine.cluster(target));
            let top = Entry {
                settings: existing::lines(&with_server(target.url(), cluster.1.clone()), ""),
                ..Entry::default()
            };
            vec![top, entry(&cluster)]
        } else {
            machine.entries(host, target, &mut generated)
        };
        generated.files.push(File {
            path: format!("{folder}{host}/{HOSTS_FILE}"),
            content: Content::Entries(entries),
        });
        generated
            .files
            .extend(target.ca(format!("{folder}{host}/{CA_FILE}")));
        generated.warnings.extend(machine.check_precedence(host));
    }
    if machine.is_docker && mirrors.iter().any(|mirror| mirror.host == DOCKER_HUB) {
        generated.files.push(File {
            path: "daemon.json".to_owned(),
            content: Content::Daemon,
        });
    }
    if !machine.is_docker && machine.root.join(DEFAULT_DIRECTORY).exists() {
        generated.notes.push(format!(
            "the generated files repeat the settings in {DEFAULT_DIRECTORY}. containerd before 1.7 ignores \
             that directory, but reads the generated files. If that directory configures a mirror or blocks \
             access, older containerd versions will therefore start to apply that setting to the mirrored \
             registries"
        ));
    }
    if !machine.root.exists()
        && machine.daemon.is_null()
        && directory != Path::new(client.directory())
    {
        let hidden = if machine.is_docker {
            "CA files, `insecure-registries`, other mirrors and `_default`"
        } else {
            "CA files and `_default`"
        };
        generated.notes.push(format!(
            "once installed, these files make the client ignore its existing {hidden} for the \
             mirrored registries. To keep those settings, run this command with --to set to {0}, or to a copy of {0}",
            client.directory()
        ));
    }
    Ok(generated)
}
