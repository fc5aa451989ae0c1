//! Generates a drop-in for podman's `registries.conf`.
//!
//! Podman uses only one entry for an image: the one with the longest matching prefix, from the file that is loaded
//! last. A generated entry therefore repeats the settings of the entry that it replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use oci::DOCKER_HUB;
use proto::admin::Mirror;
use toml::{Table, Value};

use super::existing::{self, get, inline, items};
use super::files::{CA_FILE, Content, Entry, File, Generated, Target, is_loopback};

const MAIN_FILE: &str = "registries.conf";
const DROP_INS: &str = "registries.conf.d";
/// Podman 6 also reads these directories, and its packages put their files into the last one.
const ROOTFUL_DROP_INS: &str = "registries.rootful.conf.d";
const ROOTLESS_DROP_INS: &str = "registries.rootless.conf.d";
const PACKAGED: &str = "usr/share/containers";
const OWN_FILE: &str = "argosy.conf";
/// The most common ports for a second registry that runs under the same host name as a mirrored registry.
const USUAL_PORTS: [u16; 2] = [443, 5000];

/// One `[[registry]]` table.
#[derive(Clone, Default)]
struct Registry {
    /// The location that replaces the matched prefix. It is empty if the prefix is a wildcard and image names are not
    /// rewritten.
    location: String,
    is_insecure: bool,
    is_blocked: bool,
    mirrors: Vec<Table>,
    file: PathBuf,
    /// True if podman loads the file with this table after the generated file.
    is_later: bool,
}

#[derive(Default)]
struct Machine {
    /// The machine's existing `[[registry]]` tables, keyed by prefix. The generated file's tables are not included.
    registries: BTreeMap<String, Registry>,
    /// The text of the machine's configuration files, joined with the names in `certs.d`. This text is searched for
    /// `HOST:PORT`, to find the ports that are in use.
    mentions: String,
}

fn text_of(table: &Table, key: &str) -> Option<String> {
    let text = get(table, key)?.as_str()?.trim_end_matches('/');
    (!text.is_empty()).then(|| text.to_owned())
}

fn is_set(table: &Table, key: &str) -> bool {
    get(table, key).and_then(Value::as_bool) == Some(true)
}

fn tables(table: &Table, key: &str) -> Vec<Table> {
    let listed = items(get(table, key));
    listed
        .iter()
        .filter_map(|one| one.as_table().cloned())
        .collect()
}

/// Returns the `[[registry]]` tables of one file, keyed by prefix.
fn registries_in(settings: &Table) -> BTreeMap<String, Registry> {
    let mut found = BTreeMap::<String, Registry>::new();
    for table in tables(settings, "registry") {
        let location = text_of(&table, "location").unwrap_or_default();
        let prefix = text_of(&table, "prefix").unwrap_or_else(|| location.clone());
        let mut mirrors = tables(&table, "mirror");
        // `mirror-by-digest-only` applies to all mirrors of a table, so it would also restrict the cluster once that is
        // added as a mirror. Set the equivalent option on each existing mirror instead.
        for mirror in mirrors
            .iter_mut()
            .filter(|_| is_set(&table, "mirror-by-digest-only"))
        {
            mirror.insert("pull-from-mirror".to_owned(), "digest-only".into());
        }
        found
            .entry(prefix.to_ascii_lowercase())
            .or_insert(Registry {
                location,
                is_insecure: is_set(&table, "insecure"),
                is_blocked: is_set(&table, "blocked"),
                mirrors,
                ..Registry::default()
            });
    }
    // Version 1 of the format has lists of registries instead of tables.
    for list in ["block", "insecure"] {
        let listed = settings
            .get("registries")
            .and_then(|all| all.get(list)?.get("registries"));
        for name in items(listed).iter().filter_map(Value::as_str) {
            let name = name.trim_end_matches('/').to_ascii_lowercase();
            let registry = found.entry(name.clone()).or_default();
            registry.location = name;
            registry.is_blocked |= list == "block";
            registry.is_insecure |= list == "insecure";
        }
    }
    found
}

/// Returns the length of the part of `name` that `prefix` matches. A prefix without a port also matches a name that has
/// a port.
fn matched_length(prefix: &str, name: &str) -> Option<usize> {
    let length = match prefix.strip_prefix('*') {
        Some(domain) => name.split('/').next()?.find(domain)? + domain.len(),
        None => name.starts_with(prefix).then_some(prefix.len())?,
    };
    (name.len() == length || name[length..].starts_with([':', '/'])).then_some(length)
}

impl Machine {
    /// Reads the machine's `registries.conf` and its drop-in files. Fails if one of these files cannot be read, or if
    /// the machine has none of them. The error is the path of the unreadable or missing file.
    fn read(directory: &Path) -> Result<Machine, PathBuf> {
        let packaged = directory
            .ends_with("etc/containers")
            .then(|| directory.ancestors().nth(2));
        let packaged = packaged.flatten().map(|root| root.join(PACKAGED));
        let directories = Vec::from_iter(packaged.into_iter().chain([directory.to_owned()]));
        // A file hides the packaged one of the same name, and the names give the order.
        let (mut main, mut drop_ins) = (None, BTreeMap::new());
        for directory in directories {
            main = Some(directory.join(MAIN_FILE))
                .filter(|file| file.exists())
                .or(main);
            for folder in
                [DROP_INS, ROOTLESS_DROP_INS, ROOTFUL_DROP_INS].map(|name| directory.join(name))
            {
                let names = existing::names_in(&folder).into_iter();
                let names = names.filter(|name| name.ends_with(".conf") && name != OWN_FILE);
                drop_ins.extend(names.map(|name| (name.clone(), folder.join(name))));
            }
        }
        let drop_ins = (drop_ins.into_iter()).map(|(name, file)| (file, name.as_str() > OWN_FILE));
        let paths = Vec::from_iter(main.map(|file| (file, false)).into_iter().chain(drop_ins));
        if paths.is_empty() {
            return Err(directory.join(MAIN_FILE));
        }
        let mut machine = Machine {
            mentions: existing::names_in(&directory.join("certs.d")).join(" "),
            ..Machine::default()
        };
        for (file, is_later) in paths {
            let text = existing::text(&file).ok_or_else(|| file.clone())?;
            let table = existing::parse(&text).ok_or_else(|| file.clone())?;
            for (prefix, mut registry) in registries_in(&table) {
                (registry.file, registry.is_later) = (file.clone(), is_later);
                machine.registries.insert(prefix, registry);
            }
            machine.mentions += &format!(" {text}");
        }
        Ok(machine)
    }

    /// Returns the prefix and the table that podman would use for `host` if the generated file did not exist.
    fn table_for(&self, host: &str) -> Option<(&String, &Registry)> {
        let matching = self.registries.iter().rev();
        let matching = matching.filter(|(prefix, _)| matched_length(prefix, host).is_some());
        matching.max_by_key(|(prefix, _)| prefix.len())
    }

    /// Builds a table for `host` alone, with the settings that the machine's existing configuration applies to `host`.
    fn inherited(&self, host: &str) -> Registry {
        let (prefix, registry) = self.table_for(host).unzip();
        let mut registry = registry.cloned().unwrap_or_default();
        let length = prefix.and_then(|prefix| matched_length(prefix, host));
        let port = &host[length.unwrap_or(host.len())..];
        let with_port = |location: &str| {
            let takes_port = port.is_empty() || !location.contains([':', '/']);
            takes_port.then(|| format!("{location}{port}"))
        };
        registry.location = Some(registry.location.as_str())
            .filter(|location| !location.is_empty())
            .and_then(with_port)
            .unwrap_or_else(|| host.to_owned());
        registry.mirrors.retain_mut(|mirror| {
            let location = text_of(mirror, "location").and_then(|one| with_port(&one));
            location.is_some_and(|one| {
                mirror.retain(|key, _| !key.eq_ignore_ascii_case("location"));
                mirror.insert("location".to_owned(), one.into());
                true
            })
        });
        registry
    }

    fn ports_of(&self, host: &str) -> impl Iterator<Item = u16> {
        let rests = Vec::from_iter(self.mentions.split(&format!("{host}:")).skip(1));
        rests.into_iter().filter_map(|rest| {
            let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
            digits.parse().ok()
        })
    }

    /// Returns a warning for each existing table that would override the generated table for some images of `host`.
    fn overrides(&self, host: &str) -> impl Iterator<Item = String> {
        self.registries.iter().filter_map(move |(prefix, registry)| {
            let wins = if prefix == host {
                registry.is_later
            } else if prefix.starts_with('*') {
                matched_length(prefix, host).is_some() && prefix.len() >= host.len()
            } else {
                prefix.starts_with(&format!("{host}/")) && !registry.is_blocked
            };
            wins.then(|| {
                format!(
                    "the entry for {prefix} in {} overrides the generated entry for {host}, so podman \
                     does not pull those images through the cluster; remove that entry, or add the \
                     cluster to it as a mirror",
                    registry.file.display()
                )
            })
        })
    }
}

fn mirror_entry(mut settings: Table) -> Entry {
    let location = settings.remove("location").unwrap_or_else(|| "".into());
    Entry {
        before: "[[registry.mirror]]\n",
        key: format!("location = {}", inline(&location)),
        settings: existing::lines(&settings, ""),
        ..Entry::default()
    }
}

fn entry(host: &str, registry: Registry) -> Entry {
    let mut settings = vec![format!(
        "location = {}",
        inline(&registry.location.as_str().into())
    )];
    if registry.location != host {
        settings.insert(0, format!("prefix = \"{host}\""));
    }
    settings.extend(registry.is_insecure.then(|| "insecure = true".to_owned()));
    settings.extend(registry.is_blocked.then(|| "blocked = true".to_owned()));
    Entry {
        before: "\n[[registry]]\n",
        key: settings.remove(0),
        settings,
        children: registry.mirrors.into_iter().map(mirror_entry).collect(),
        ..Entry::default()
    }
}

fn with_cluster(mut registry: Registry, target: &Target, mirror: &Mirror) -> Registry {
    let own = Vec::from_iter(mirror.prefixes.iter().map(|prefix| {
        let location = format!("{}/{prefix}", target.host);
        let mut settings = Table::from_iter([("location".to_owned(), location.into())]);
        settings.extend((!target.is_https).then(|| ("insecure".to_owned(), true.into())));
        settings
    }));
    let location = |mirror: &Table| mirror.get("location").cloned();
    registry
        .mirrors
        .retain(|one| own.iter().all(|own| location(own) != location(one)));
    registry.mirrors.splice(0..0, own);
    registry
}

/// Adds a table without the cluster's mirror for each other port of `host`. Podman would otherwise apply the table of
/// `host` to those ports too. It would then append the port to the mirror's path, which gives an invalid reference.
fn add_other_ports(
    tables: &mut Vec<(String, Registry)>,
    machine: Option<&Machine>,
    target: &Target,
    host: &str,
) {
    let own = target.host.strip_prefix(&format!("{host}:"));
    let mut ports = BTreeSet::from_iter(own.and_then(|port| port.parse::<u16>().ok()));
    // Add further ports only if the machine's configuration is known. Otherwise a new table might unblock a registry
    // that the machine blocks.
    if let Some(machine) = machine.filter(|_| oci::canonical_host(host) != DOCKER_HUB) {
        ports.extend(machine.ports_of(host).chain(USUAL_PORTS));
    }
    let unknown = Machine::default();
    let machine = machine.unwrap_or(&unknown);
    for other in ports.into_iter().map(|port| format!("{host}:{port}")) {
        if !machine.registries.contains_key(&other) && tables.iter().all(|(own, _)| *own != other) {
            let registry = machine.inherited(&other);
            tables.push((other, registry));
        }
    }
}

/// Fails if two tables have the same location but different settings, because podman would then reject the whole file.
fn require_consistent(tables: &[(String, Registry)]) -> Result<(), String> {
    let mut seen = BTreeMap::new();
    for (host, registry) in tables {
        let settings = (registry.is_insecure, registry.is_blocked);
        let (first, expected) = seen.entry(&registry.location).or_insert((host, settings));
        if *expected != settings {
            return Err(format!(
                "the entries for {first} and {host} both lead to {}, but differ in `insecure` or \
                 `blocked`; podman does not accept that in one file, so give both entries the same \
                 settings",
                registry.location
            ));
        }
    }
    Ok(())
}

/// Returns the files for podman. `directory` may hold a machine's existing configuration.
pub(super) fn generate(
    directory: &Path,
    target: &Target,
    mirrors: &[Mirror],
) -> Result<Generated, String> {
    if target.host.starts_with('[') {
        return Err(format!(
            "podman does not accept an IPv6 address such as {} for a mirror; give the cluster a DNS \
             name, and pass that name with --url",
            target.host
        ));
    }
    let (machine, mut generated) = (Machine::read(directory), Generated::default());
    if let Some(file) = machine.as_ref().err().filter(|file| file.exists()) {
        generated.warnings.push(format!(
            "failed to read or parse {}, so the machine's mirrors and other settings are not kept; correct that file, \
             and run this command again",
            file.display()
        ));
    }
    let machine = machine.ok();
    let mut tables = Vec::new();
    // Podman rewrites `index.docker.io` to `docker.io` before it looks for a table.
    for mirror in mirrors.iter().filter(|one| one.host != "index.docker.io") {
        let host = &mirror.host;
        if is_loopback(host) {
            generated.warnings.push(format!(
                "podman pulls from {host} directly, because a mirror entry for {host} would also \
                 capture the registries on other ports of that host; give the upstream a --namespace with a port"
            ));
            continue;
        }
        let registry = match &machine {
            Some(machine) => machine.inherited(host),
            // The machine's configuration is unknown, so block direct access. Otherwise this table might unblock a
            // registry that the machine blocks.
            None => Registry {
                location: host.clone(),
                is_blocked: true,
                ..Registry::default()
            },
        };
        generated.can_fall_back |= !registry.is_blocked;
        generated
            .warnings
            .extend(machine.iter().flat_map(|one| one.overrides(host)));
        tables.push((host.clone(), with_cluster(registry, target, mirror)));
    }
    let portless = tables.iter().map(|(host, _)| host.clone());
    let portless = Vec::from_iter(portless.filter(|host| !host.contains(':')));
    for host in &portless {
        add_other_ports(&mut tables, machine.as_ref(), target, host);
    }
    require_consistent(&tables)?;
    explain(&mut generated, machine.as_ref(), target, &portless);
    let entries = tables.into_iter().map(|(host, one)| entry(&host, one));
    generated.files.push(File {
        path: format!("{DROP_INS}/{OWN_FILE}"),
        content: Content::Entries(entries.collect()),
    });
    generated
        .files
        .extend(target.ca(format!("certs.d/{}/{CA_FILE}", target.host)));
    Ok(generated)
}

fn explain(
    generated: &mut Generated,
    machine: Option<&Machine>,
    target: &Target,
    portless: &[String],
) {
    if let Some(host) = portless
        .iter()
        .find(|host| oci::canonical_host(host) != DOCKER_HUB)
    {
        generated.notes.push(format!(
            "podman applies the entry for a host such as {host} to all of its ports. A pull from \
             another port fails with \"invalid reference format\", unless that port has its own \
             [[registry]] entry, such as one with location = \"{host}:8443\""
        ));
    }
    let Some(machine) = machine else {
        return generated.notes.push(
            "the generated file blocks direct access to the mirrored registries. This is a \
             precaution, because the file could otherwise unblock a registry that a machine's own \
             configuration blocks. To let podman fall back or push to a registry, set `blocked = \
             false` in that registry's entry"
                .to_owned(),
        );
    };
    if let Some((prefix, registry)) = machine
        .table_for(&target.host)
        .filter(|(_, one)| one.is_blocked)
    {
        generated.warnings.push(format!(
            "the entry for {prefix} in {} blocks the cluster, so podman cannot pull from it; add an \
             entry with location = \"{}\"",
            registry.file.display(),
            target.host
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podman_6_has_drop_ins_without_a_main_file() {
        let root = tempfile::tempdir().unwrap();
        for (folder, host) in [
            ("usr/share/containers/registries.conf.d", "packaged.test"),
            ("etc/containers/registries.rootful.conf.d", "site.test"),
        ] {
            let (folder, text) = (
                root.path().join(folder),
                format!("[[registry]]\nlocation = '{host}'"),
            );
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::write(folder.join(format!("{host}.conf")), text).unwrap();
        }
        let machine = Machine::read(&root.path().join("etc/containers")).unwrap();
        assert!(
            machine.mentions.contains("packaged.test") && machine.mentions.contains("site.test")
        );
    }
}
