//! Merges generated configuration into an existing file, preserving manual edits.

use oci::{Algorithm, Digest};
use serde_json::{Value, json};

use super::files::{Content, Entry, Target};

/// The first line of every generated TOML, YAML and PEM file. An existing file of these types is overwritten only if it
/// starts with this line.
const MARK: &str = "# Written by clusterctl mirror-config.";
/// The start of a generated file's second line. That line records the cluster's URL and a hash of the generated
/// content, which is used to detect manual edits.
const STAMP: &str = "# For ";

fn stamped(target: &Target, body: &str, hashed: &str) -> String {
    let hash = Digest::of(Algorithm::Sha256, hashed.as_bytes());
    format!("{MARK}\n{STAMP}{} {:.12}\n{body}", target.url(), hash.hex())
}

/// Normalises a line of TOML or YAML for comparison, by removing its comment, quotes and spaces.
fn bare(line: &str) -> String {
    line.split('#')
        .next()
        .unwrap_or_default()
        .replace(['"', '\'', ' '], "")
}

impl Entry {
    fn lines(&self) -> Vec<String> {
        let lines = self.before.lines().chain(self.key.lines());
        let lines = lines
            .chain(self.settings.iter().map(String::as_str))
            .chain(self.after.lines());
        let children = self.children.iter().flat_map(Entry::lines);
        lines.map(str::to_owned).chain(children).collect()
    }

    /// Adds this entry to the file's `lines`. If the file already has the entry, adds only the missing settings and
    /// nested tables.
    fn add_to(&self, lines: &mut Vec<String>) {
        let mut range = 0..lines.len();
        if !self.section.is_empty() {
            let start = lines
                .iter()
                .position(|line| !line.starts_with(' ') && bare(line) == self.section);
            let start = start.unwrap_or_else(|| {
                lines.push(self.section.to_owned());
                lines.len() - 1
            }) + 1;
            let length = lines[start..]
                .iter()
                .take_while(|line| line.starts_with(' ') || bare(line).is_empty());
            range = start..start + length.count();
        }
        let found = match &*self.key {
            "" => Some(0),
            key => range
                .clone()
                .find(|at| bare(&lines[*at]) == bare(key))
                .map(|at| at + 1),
        };
        let Some(start) = found else {
            // In YAML, the new entry must have the same indentation as its siblings.
            let indent = |line: &str| line.len() - line.trim_start().len();
            let first = lines[range.clone()]
                .iter()
                .find(|line| !bare(line).is_empty());
            let step = first
                .filter(|_| !self.section.is_empty())
                .map_or(2, |line| indent(line));
            let added = self
                .lines()
                .into_iter()
                .map(|line| " ".repeat(indent(&line) / 2 * step) + line.trim_start());
            lines.splice(range.end..range.end, added);
            return;
        };
        let name = |line: &String| bare(line).split('=').next().map(str::to_owned);
        let own = Vec::from_iter(
            lines[start..]
                .iter()
                .take_while(|line| !bare(line).starts_with('['))
                .map(name),
        );
        let lacking = self
            .settings
            .iter()
            .filter(|setting| !own.contains(&name(setting)));
        lines.splice(start..start, lacking.cloned());
        self.add_children(lines, start);
    }

    /// Adds the nested mirror tables that the entry lacks, in their order. The first is inserted before the existing
    /// mirrors, because one of those may be an outdated location of this cluster.
    fn add_children(&self, lines: &mut Vec<String>, start: usize) {
        let mut previous = start;
        for child in &self.children {
            let own = lines[start..].iter().map(|line| bare(line));
            let found = own
                .take_while(|line| !line.starts_with('[') || *line == bare(child.before).trim())
                .position(|line| line == bare(&child.key));
            if let Some(offset) = found {
                previous = start + offset;
                continue;
            }
            let settings = lines[previous..].iter().map(|line| bare(line));
            let settings = Vec::from_iter(settings.take_while(|line| !line.starts_with('[')));
            let last = settings.iter().rposition(|line| !line.is_empty());
            let at = previous + last.map_or(0, |last| last + 1);
            lines.splice(at..at, child.lines());
            previous = at + child.lines().len();
        }
    }
}

fn with_entries(existing: &str, entries: &[Entry]) -> String {
    let mut lines = Vec::from_iter(existing.lines().map(str::to_owned));
    entries.iter().for_each(|entry| entry.add_to(&mut lines));
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Returns the host of the first URL or mirror in `body`. In a file written by version 0.4.0, that is the cluster's
/// host.
fn first_host(body: &str) -> Option<&str> {
    let (_, rest) = body
        .split_once("://")
        .or_else(|| body.split_once("mirror]]\nlocation = \""))?;
    rest.split(['"', '/']).next()
}

/// Splits a generated file into the cluster's URL, the hash of the generated content, and the text after the stamp.
fn unstamped(existing: &str) -> (&str, &str, &str) {
    let rest = existing.split_once('\n').map_or("", |(_, rest)| rest);
    let (stamp, body) = rest
        .strip_prefix(STAMP)
        .and_then(|rest| rest.split_once('\n'))
        .unwrap_or(("", rest));
    let (url, hash) = stamp.split_once(' ').unwrap_or_default();
    (url, hash, body)
}

/// Returns true unless the file is exactly as this command generated it.
pub(super) fn is_edited(existing: &str) -> bool {
    let existing = existing.replace("\r\n", "\n");
    let (_, hash, body) = unstamped(&existing);
    let actual = Digest::of(Algorithm::Sha256, body.as_bytes());
    hash.is_empty() || !actual.hex().to_string().starts_with(hash)
}

fn merge(existing: &str, entries: &[Entry], target: &Target) -> String {
    let fresh = with_entries("", entries);
    if !is_edited(existing) {
        return stamped(target, &fresh, &fresh);
    }
    let (url, _, body) = unstamped(existing);
    let old = url.split("://").nth(1).or_else(|| first_host(body));
    let mut body = body.to_owned();
    if let Some(old) = old {
        for scheme in ["http", "https"] {
            for end in ["\"", "/v2\""] {
                body = body.replace(
                    &format!("\"{scheme}://{old}{end}"),
                    &format!("\"{}{end}", target.url()),
                );
            }
        }
        for end in ['"', '/'] {
            body = body.replace(&format!("\"{old}{end}"), &format!("\"{}{end}", target.host));
        }
    }
    stamped(target, &with_entries(&body, entries), &fresh)
}

/// Returns Docker's `daemon.json` with the cluster added as a mirror. The cluster is inserted first, because Docker
/// tries mirrors in order.
fn daemon(existing: Option<&str>, target: &Target) -> Result<String, String> {
    let existing = existing
        .filter(|text| !text.trim().is_empty())
        .unwrap_or("{}");
    let mut settings: Value = serde_json::from_str(existing)
        .map_err(|error| format!("the file is not valid JSON: {error}"))?;
    let insecure = (!target.is_https).then(|| ("insecure-registries", target.host.clone()));
    for (key, wanted) in [("registry-mirrors", target.url())]
        .into_iter()
        .chain(insecure)
    {
        let list = settings
            .as_object_mut()
            .and_then(|all| all.entry(key).or_insert(json!([])).as_array_mut());
        let list = list.ok_or_else(|| {
            format!(
                "the file cannot be updated, because it is not a JSON object or its `{key}` is \
                 not a list"
            )
        })?;
        if !list.iter().any(|one| {
            one.as_str()
                .is_some_and(|one| one.trim_end_matches('/') == wanted)
        }) {
            list.insert(0, wanted.into());
        }
    }
    Ok(format!("{settings:#}\n"))
}

fn is_flow_yaml(text: &str, entries: &[Entry]) -> bool {
    let is_flow = |line: &str| {
        bare(line).starts_with('{') || (!line.starts_with(' ') && bare(line).contains('{'))
    };
    entries.iter().any(|entry| !entry.section.is_empty()) && text.lines().any(is_flow)
}

/// Returns a file's new text, merged with its `existing` text. The caller must add the file's name to an error.
pub(super) fn text(
    existing: Option<&str>,
    content: &Content,
    target: &Target,
) -> Result<String, String> {
    let existing = existing.map(|text| text.replace("\r\n", "\n"));
    match (content, existing.as_deref()) {
        (Content::Daemon, existing) => daemon(existing, target),
        (_, Some(text)) if !text.starts_with(MARK) => Err(
            "the existing file was not written by this command, so it is not overwritten; write \
             to another directory with --to, and merge the files by hand"
                .to_owned(),
        ),
        (Content::Entries(entries), Some(text)) if is_flow_yaml(text, entries) => Err(
            "the file uses YAML mappings in braces, which this command cannot edit; write to \
             another directory with --to, and merge the files by hand"
                .to_owned(),
        ),
        (Content::Certificate(pem), _) => Ok(format!("{MARK}\n{pem}")),
        (Content::Entries(entries), existing) => {
            Ok(merge(existing.unwrap_or_default(), entries, target))
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::admin::Mirror;

    use super::super::files::{self, Client};
    use super::super::generate;
    use super::*;

    fn written(
        client: Client,
        existing: Option<&str>,
        url: &str,
        hosts: &[&str],
        is_blocked: bool,
    ) -> String {
        let mirrors = Vec::from_iter(hosts.iter().map(|host| Mirror {
            host: (*host).to_owned(),
            prefixes: vec![(*host).to_owned()],
            ..Mirror::default()
        }));
        let target = Target::parse(url, "PEM".to_owned()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        // Podman's registries count as blocked if the machine has no registries.conf.
        if is_blocked {
            let default = directory.path().join("_default");
            std::fs::create_dir(&default).unwrap();
            std::fs::write(
                default.join("hosts.toml"),
                format!("server = '{}'", target.url()),
            )
            .unwrap();
        } else {
            let own_ports = hosts.iter().flat_map(|host| {
                [443, 5000].map(|port| format!("[[registry]]\nlocation = '{host}:{port}'\n"))
            });
            std::fs::write(
                directory.path().join("registries.conf"),
                String::from_iter(own_ports),
            )
            .unwrap();
        }
        let files = generate(client, directory.path(), &target, &mirrors)
            .unwrap()
            .files;
        text(existing, &files[0].content, &target).unwrap()
    }

    #[test]
    fn a_file_that_nobody_has_edited_is_replaced() {
        for client in [Client::Containerd, Client::Podman, Client::K3s] {
            let old = written(client, None, "http://old", &["a.io", "b.io"], true);
            let fresh = written(client, None, "new:5000", &["a.io"], false);
            assert_eq!(
                written(client, Some(&old), "new:5000", &["a.io"], false),
                fresh
            );
        }
    }

    #[test]
    fn a_login_of_k3s_stays_through_new_registries_and_a_new_url() {
        let login = "    # For the nodes.\n    auth:\n      username: nodes\n";
        let edited = written(Client::K3s, None, "old:5000", &["a.io"], false) + login;
        let released = edited
            .replace(edited.lines().nth(1).unwrap(), "")
            .replace("\n\n", "\n");
        let wanted = written(Client::K3s, None, "new", &["a.io", "b.io"], false) + login;
        for existing in [edited.replace('\n', "\r\n"), released, wanted.clone()] {
            assert_eq!(
                written(
                    Client::K3s,
                    Some(&existing),
                    "new",
                    &["a.io", "b.io"],
                    false
                ),
                wanted
            );
        }
    }

    #[test]
    fn a_block_is_added_to_an_edited_file_unless_its_editor_has_decided() {
        let edited = written(Client::Podman, None, "own", &["a.io", "b.io"], false)
            .replace("\"b.io\"\n", "\"b.io\"\nblocked = false\n");
        let merged = written(
            Client::Podman,
            Some(&edited),
            "own",
            &["a.io", "b.io", "c.io"],
            true,
        );
        let parsed: toml::Table = merged.parse().unwrap();
        let blocks = parsed["registry"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| one["blocked"].as_bool());
        assert_eq!(Vec::from_iter(blocks.flatten()), [true, false, true]);

        let edited =
            written(Client::Containerd, None, "own", &["a.io"], false) + "  client = \"me.pem\"\n";
        let parsed: toml::Table =
            written(Client::Containerd, Some(&edited), "own", &["a.io"], true)
                .parse()
                .unwrap();
        assert_eq!(parsed["server"].as_str(), Some("https://own"));
        assert_eq!(
            parsed["host"]["https://own"]["client"].as_str(),
            Some("me.pem")
        );
    }

    #[test]
    fn an_edited_registry_gains_the_mirrors_that_it_lacks() {
        let wanted = written(Client::Podman, None, "own", &["a.io", "b.io"], false) + "# Mine.\n";
        let edited = wanted.replace("[[registry.mirror]]\nlocation = \"own/a.io\"\n", "");
        assert_ne!(edited, wanted);
        for existing in [&edited, &wanted] {
            let merged = written(
                Client::Podman,
                Some(existing),
                "own",
                &["a.io", "b.io"],
                false,
            );
            assert_eq!(merged, wanted);
        }
    }

    #[test]
    fn a_new_mirror_precedes_an_earlier_one() {
        let edited =
            written(Client::Podman, None, "own", &["a.io"], false).replace("own/a.io", "own/old");
        let merged = written(Client::Podman, Some(&edited), "own", &["a.io"], false);
        assert!(merged.find("own/a.io").unwrap() < merged.find("own/old").unwrap());
    }

    #[test]
    fn yaml_keeps_its_indentation() {
        let wide = |hosts| written(Client::K3s, None, "own", hosts, false).replace("  ", "    ");
        let merged = written(
            Client::K3s,
            Some(&wide(&["a.io"])),
            "own",
            &["a.io", "b.io"],
            false,
        );
        assert_eq!(merged, wide(&["a.io", "b.io"]));
    }

    #[test]
    fn yaml_in_braces_is_left_alone() {
        let target = Target::parse("own", "PEM".to_owned()).unwrap();
        let files = files::k3s(&target, &[]).files;
        for body in [
            "mirrors: {a.io: {}}",
            "{mirrors: {}}",
            "configs:\n  {own: {}}",
        ] {
            text(
                Some(&format!("{MARK}\n{body}\n")),
                &files[0].content,
                &target,
            )
            .unwrap_err();
        }
    }

    #[test]
    fn docker_keeps_its_other_settings() {
        let target = Target::parse("http://own", String::new()).unwrap();
        let once = daemon(
            Some(r#"{"debug": true, "registry-mirrors": ["https://other"]}"#),
            &target,
        )
        .unwrap();
        let wanted = json!({ "debug": true, "registry-mirrors": ["http://own", "https://other"], "insecure-registries": ["own"] });
        assert_eq!(serde_json::from_str::<Value>(&once).unwrap(), wanted);
        assert_eq!(daemon(Some(&once), &target).unwrap(), once);
        daemon(Some("[]"), &target).unwrap_err();
    }
}
