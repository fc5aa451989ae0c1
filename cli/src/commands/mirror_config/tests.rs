//! What the generated files keep of a machine's existing configuration.

use tempfile::TempDir;
use toml::{Table, Value};

use super::*;

const CLUSTER: &str = "https://cluster.example:5000";
const CLUSTER_AGAIN: &str = "https://cluster.example:5000/v2";

struct Machine(TempDir);

impl Machine {
    fn with(files: &[(&str, &str)]) -> Machine {
        let machine = Machine(tempfile::tempdir().unwrap());
        files
            .iter()
            .for_each(|(name, text)| machine.put(name, text));
        machine
    }

    fn put(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// Runs the command twice, checks that the second run changes nothing, and returns the warnings.
    fn configure(&self, client: Client, hosts: &[&str]) -> String {
        let target = Target::parse(CLUSTER, "PEM".to_owned()).unwrap();
        let mirrors = Vec::from_iter(hosts.iter().map(|host| Mirror {
            host: (*host).to_owned(),
            prefixes: vec![oci::host_prefix(host)],
            ..Mirror::default()
        }));
        let [first, second] = [(); 2].map(|()| {
            let generated = generate(client, self.0.path(), &target, &mirrors).unwrap();
            let paths = write(self.0.path(), &generated, &target).unwrap();
            let texts = Vec::from_iter(paths.iter().flat_map(std::fs::read_to_string));
            (texts, generated.warnings.join("\n"))
        });
        assert_eq!(first, second);
        first.1
    }

    /// Returns the servers of a hosts.toml that have `capability`, in containerd's order. The registry itself is "".
    fn servers(&self, name: &str, capability: &str) -> Vec<String> {
        let text = self.text(name);
        let file: Table = text.parse().unwrap();
        let tables = file["host"].as_table().unwrap().iter();
        let mut hosts =
            Vec::from_iter(tables.map(|(url, one)| (url.as_str(), one.as_table().unwrap())));
        hosts.sort_by_key(|(url, _)| text.find(&format!("[host.\"{url}\"]")));
        hosts.push((
            file.get("server").map_or("", |url| url.as_str().unwrap()),
            &file,
        ));
        hosts.retain(|(_, settings)| {
            let listed = settings.get("capabilities").and_then(Value::as_array);
            listed.is_none_or(|listed| listed.contains(&capability.into()))
        });
        hosts.into_iter().map(|(url, _)| url.to_owned()).collect()
    }

    fn podman_table(&self, prefix: &str) -> Option<Table> {
        let file: Table = self.text("registries.conf.d/argosy.conf").parse().unwrap();
        let tables = file.get("registry")?.as_array()?.iter();
        let mut tables = tables.map(|one| one.as_table().unwrap().clone());
        tables.find(|one| one.get("prefix").unwrap_or(&one["location"]).as_str() == Some(prefix))
    }

    fn is_blocked(&self, prefix: &str) -> bool {
        self.podman_table(prefix).unwrap().contains_key("blocked")
    }
}

#[test]
fn docker_29_asks_the_cluster_for_referrers_and_still_reaches_the_origin() {
    let machine = Machine::with(&[]);
    assert_eq!(machine.configure(Client::Docker, &["docker.io"]), "");
    let file = "certs.d/docker.io/hosts.toml";
    let origin = "https://registry-1.docker.io";
    for capability in ["resolve", "pull"] {
        assert_eq!(machine.servers(file, capability)[..2], [CLUSTER, origin]);
    }
    assert_eq!(machine.servers(file, "referrers"), [CLUSTER_AGAIN, ""]);
    assert_eq!(machine.servers(file, "push")[0], origin);
    assert!(
        !machine.text(file).contains("referrers"),
        "Docker 28 would discard the file"
    );
}

#[test]
fn an_edited_file_of_an_earlier_version_keeps_its_settings_and_its_block() {
    let file = "certs.d/a.io/hosts.toml";
    let edited = |top: &str| {
        format!(
            "# Written by clusterctl mirror-config.\n# For {CLUSTER} 0\n{top}\n[host.\"{CLUSTER}\"]\n  \
             capabilities = [\"pull\", \"resolve\"]\n  client = \"me.pem\"\n"
        )
    };
    let machine = Machine::with(&[(file, &edited(""))]);
    assert_eq!(machine.configure(Client::Docker, &["a.io"]), "");
    assert_eq!(machine.servers(file, "referrers"), [CLUSTER_AGAIN, ""]);
    assert_eq!(machine.servers(file, "push")[0], "https://a.io");
    assert_eq!(machine.text(file).matches("me.pem").count(), 2);

    for (server, warns) in [(CLUSTER, false), ("https://proxy", true)] {
        machine.put(file, &edited(&format!("server = \"{server}\"\n")));
        let warnings = machine.configure(Client::Docker, &["a.io"]);
        assert_eq!(warnings.contains("Docker 29.1"), warns);
        assert_eq!(machine.servers(file, "pull"), [CLUSTER, server]);
    }
}

#[test]
fn certificates_and_dockers_settings_are_repeated() {
    let daemon = r#"{"insecure-registries": ["b.io:5000", "10.0.0.0/8"], "registry-mirrors": ["https://other"]}"#;
    let machine = Machine::with(&[
        ("daemon.json", daemon),
        ("certs.d/a.io/ca.crt", ""),
        ("certs.d/a.io/me.cert", ""),
        ("certs.d/a.io/me.key", ""),
        ("certs.d/cluster.example:5000/own.crt", ""),
    ]);
    let hosts = ["a.io", "b.io:5000", "10.1.1.1", "docker.io"];
    let target = Target::parse(CLUSTER, "PEM".to_owned()).unwrap();
    let mirrors = hosts.map(|host| Mirror {
        host: host.to_owned(),
        ..Mirror::default()
    });
    let generated = generate(Client::Docker, machine.0.path(), &target, &mirrors[1..]).unwrap();
    write(machine.0.path(), &generated, &target).unwrap();
    for host in ["b.io:5000", "10.1.1.1"] {
        let file: Table = machine
            .text(&format!("certs.d/{host}/hosts.toml"))
            .parse()
            .unwrap();
        let url = format!("http://{host}");
        assert_eq!(file["server"].as_str(), Some(url.as_str()));
        assert_eq!(file["host"][&url]["skip_verify"], true.into());
    }
    let hub = machine.servers("certs.d/docker.io/hosts.toml", "pull");
    assert_eq!(
        hub[..3],
        [CLUSTER, "https://other", "https://registry-1.docker.io"]
    );

    machine.put("daemon.json", "{}");
    machine.configure(Client::Docker, &hosts[..1]);
    let file: Value = machine
        .text("certs.d/a.io/hosts.toml")
        .parse::<Table>()
        .unwrap()
        .into();
    for settings in [&file, &file["host"]["https://a.io"]] {
        assert_eq!(settings["ca"], "ca.crt".into());
        assert_eq!(settings["client"], vec![vec!["me.cert", "me.key"]].into());
    }
    let both = vec!["argosy-ca.crt", "../cluster.example:5000/own.crt"];
    assert_eq!(file["host"][CLUSTER]["ca"], both.into());
}

#[test]
fn the_default_directory_keeps_its_mirrors_and_its_block() {
    let mirrors = "[host.'https://z']\ncapabilities = ['pull']\nca = 'z.crt'\n[host.'https://a']\ncapabilities = ['pull']\n[host.'https://a'.header]\nx-key = 'k'\n";
    let machine = Machine::with(&[("_default/hosts.toml", mirrors), ("own.io/ca.crt", "")]);
    machine.configure(Client::Containerd, &["a.io"]);
    let pulls = machine.servers("a.io/hosts.toml", "pull");
    assert_eq!(pulls, [CLUSTER, "https://z", "https://a", ""]);
    let file: Table = machine.text("a.io/hosts.toml").parse().unwrap();
    assert_eq!(file["host"]["https://z"]["ca"], "../_default/z.crt".into());
    assert_eq!(file["host"]["https://a"]["header"]["x-key"], "k".into());

    machine.put(
        "_default/hosts.toml",
        "\u{feff}server = 'https://proxy'\r\n",
    );
    machine.configure(Client::Containerd, &["a.io", "own.io"]);
    let blocked = [CLUSTER, "https://proxy", CLUSTER];
    assert_eq!(machine.servers("a.io/hosts.toml", "pull"), blocked);
    assert_eq!(machine.servers("own.io/hosts.toml", "pull"), [CLUSTER, ""]);
    machine.put("a.io/ca.crt", "");
    machine.configure(Client::Containerd, &["a.io"]);
    assert_eq!(machine.servers("a.io/hosts.toml", "pull"), blocked);
}

#[test]
fn a_directory_that_takes_precedence_is_named() {
    let machine = Machine::with(&[("a.io_5000_/hosts.toml", "")]);
    assert!(
        machine
            .configure(Client::Containerd, &["a.io:5000"])
            .contains("a.io_5000_")
    );
}

#[test]
fn podman_is_blocked_unless_its_own_files_show_otherwise() {
    let (machine, hosts) = (
        Machine::with(&[]),
        ["a.io", "a.io:8", "eu.b.io", "c.io", "d.io", "e.io"],
    );
    let blocked = || {
        machine.configure(Client::Podman, &hosts);
        hosts.map(|host| machine.is_blocked(host))
    };
    assert_eq!(blocked(), [true; 6]);
    machine.put(
        "registries.conf",
        "[registries.block]\nregistries = ['c.io', 'e.io']\n",
    );
    machine.put(
        "registries.conf.d/1.conf",
        "[[registry]]\nprefix = '*.b.io'\nblocked = true\n[[registry]]\nlocation = 'a.io'\nBlocked = true\n",
    );
    machine.put(
        "registries.conf.d/2.conf",
        "[[registry]]\nlocation = 'e.io'\n",
    );
    assert_eq!(blocked(), [true, true, true, true, false, false]);
    machine.put("registries.conf.d/3.conf", "[[broken");
    assert_eq!(blocked(), [true; 6]);
}

#[test]
fn a_file_of_podman_that_cannot_be_read_is_named() {
    let warnings =
        Machine::with(&[("registries.conf", "[[registry]")]).configure(Client::Podman, &["a.io"]);
    assert!(
        warnings.contains("registries.conf, so the machine's mirrors"),
        "{warnings}"
    );
    assert_eq!(Machine::with(&[]).configure(Client::Podman, &["a.io"]), "");
}

#[test]
fn podman_keeps_the_settings_of_the_entry_that_is_replaced() {
    let earlier = "[[registry]]\nprefix = 'a.io'\nlocation = 'proxy/a'\ninsecure = true\nmirror-by-digest-only = true\n[[registry.mirror]]\nlocation = 'old'\n";
    let machine = Machine::with(&[("registries.conf", earlier)]);
    assert_eq!(machine.configure(Client::Podman, &["a.io"]), "");
    let wanted = "prefix = 'a.io'\nlocation = 'proxy/a'\ninsecure = true\nmirror = [{ location = 'cluster.example:5000/a.io' }, { location = 'old', pull-from-mirror = 'digest-only' }]";
    assert_eq!(machine.podman_table("a.io"), Some(wanted.parse().unwrap()));
}

#[test]
fn podman_still_reaches_other_ports() {
    let machine = Machine::with(&[]);
    machine.configure(Client::Podman, &["cluster.example"]);
    assert!(machine.is_blocked("cluster.example") && !machine.is_blocked("cluster.example:5000"));

    let machine = Machine::with(&[("registries.conf", ""), ("certs.d/a.io:8443/ca.crt", "")]);
    let warnings = machine.configure(Client::Podman, &["a.io", "localhost"]);
    for other in ["a.io:5000", "a.io:8443"] {
        assert!(!machine.podman_table(other).unwrap().contains_key("mirror"));
    }
    assert!(warnings.contains("localhost") && machine.podman_table("localhost").is_none());
}

#[test]
fn every_entry_that_overrides_podmans_is_named() {
    let entry = |location: &str| format!("[[registry]]\nlocation = '{location}'\n");
    let machine = Machine::with(&[
        ("registries.conf", &entry("b.io/team")),
        ("registries.conf.d/10-early.conf", &entry("c.io")),
        ("registries.conf.d/site.conf", &entry("a.io")),
    ]);
    let warnings = machine.configure(Client::Podman, &["a.io", "b.io", "c.io"]);
    assert!(warnings.contains("site.conf") && warnings.contains("b.io/team"));
    assert_eq!(warnings.lines().count(), 2);
}

#[test]
fn podman_gets_no_mirror_at_an_ipv6_address() {
    let machine = Machine::with(&[]);
    let target = Target::parse("https://[fd00::1]:5000", String::new()).unwrap();
    let refusal = generate(Client::Podman, machine.0.path(), &target, &[]).err();
    assert!(refusal.unwrap().contains("--url"));
    assert!(generate(Client::Containerd, machine.0.path(), &target, &[]).is_ok());
}
