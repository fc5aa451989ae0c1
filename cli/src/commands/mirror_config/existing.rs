//! Reads a machine's existing client configuration. Once the generated files are installed, the client ignores some of
//! the existing settings, so those settings must be copied into the generated files.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use toml::{Table, Value};
use toml_writer::{ToTomlKey as _, ToTomlValue as _, TomlStringBuilder};

use super::files::CA_FILE;

/// Returns a file's text, or `None` if the file cannot be read.
pub(super) fn text(path: &Path) -> Option<String> {
    input::text(&std::fs::read(path).ok()?).ok()
}

/// Parses TOML within the limits for untrusted input.
pub(super) fn parse(text: &str) -> Option<Table> {
    input::Limits::SMALL.check_toml(text).ok()?;
    text.parse().ok()
}

/// Looks up a key without regard to letter case, as the clients' TOML parsers do.
pub(super) fn get<'t>(table: &'t Table, key: &str) -> Option<&'t Value> {
    let found = table.iter().find(|(own, _)| own.eq_ignore_ascii_case(key));
    found.map(|(_, value)| value)
}

/// Returns the items of a list. A single value counts as a list of one item.
pub(super) fn items(value: Option<&Value>) -> Vec<Value> {
    match value {
        Some(Value::Array(items)) => items.clone(),
        other => Vec::from_iter(other.cloned()),
    }
}

/// Returns the sorted names of a directory's entries. Returns an empty list if the directory cannot be read.
pub(super) fn names_in(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.flat_map(|entry| entry.file_name().into_string()));
    names.sort();
    names
}

/// Returns the `ca` and `client` settings for the certificate files in `directory`, apart from the cluster's CA. Each
/// file's name is prefixed with `path`.
pub(super) fn certificates(directory: &Path, path: &str) -> Table {
    let (names, mut settings) = (names_in(directory), Table::new());
    let file = |name: &str| Value::from(format!("{path}{name}"));
    for name in names.iter().filter(|name| *name != CA_FILE) {
        if name.ends_with(".crt") {
            append(&mut settings, "ca", [file(name)]);
        } else if let Some(stem) = name.strip_suffix(".cert") {
            let key = format!("{stem}.key");
            let client = if names.contains(&key) {
                Value::Array(vec![file(name), file(&key)])
            } else {
                file(name)
            };
            append(&mut settings, "client", [client]);
        }
    }
    settings
}

/// Appends `values` to the list `settings[key]`, skipping any value that is already in the list.
pub(super) fn append(settings: &mut Table, key: &str, values: impl IntoIterator<Item = Value>) {
    let mut list = items(settings.get(key));
    for value in values {
        if !list.contains(&value) {
            list.push(value);
        }
    }
    match &list[..] {
        [] => {}
        [only @ Value::String(_)] => drop(settings.insert(key.to_owned(), only.clone())),
        _ => drop(settings.insert(key.to_owned(), list.into())),
    }
}

/// Writes a value as TOML on one line.
pub(super) fn inline(value: &Value) -> String {
    match value {
        Value::String(text) => TomlStringBuilder::new(text).as_basic().to_toml_value(),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(inline)).join(", ")),
        Value::Table(table) => format!("{{ {} }}", lines(table, "").join(", ")),
        other => other.to_string(),
    }
}

/// Writes each setting as a line `name = value` that starts with `indent`.
pub(super) fn lines(settings: &Table, indent: &str) -> Vec<String> {
    let line = |(name, value): (&String, &Value)| {
        format!("{indent}{} = {}", name.to_toml_key(), inline(value))
    };
    settings.iter().map(line).collect()
}

/// Returns the permission bits of the group and of other users who cannot read the file. Returns 0 if it does not exist.
pub(super) fn withheld_mode(path: &Path) -> u32 {
    let mode = |path: &Path| Some(path.metadata().ok()?.permissions().mode());
    let (Some(file), Some(directory)) = (mode(path), path.parent().and_then(mode)) else {
        return 0;
    };
    let is_withheld = |class: &u32| file & class & 0o444 == 0 || directory & class & 0o111 == 0;
    [0o070, 0o007].into_iter().filter(is_withheld).sum()
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(92), ..Config::default() })]

        #[test]
        fn any_setting_is_written_on_one_line_and_reads_back(name in "(?s:.|\x7f){0,8}", text in "(?s:.|\x7f){0,8}") {
            let nested = Table::from_iter([(name.clone(), Value::from(vec![text.clone()]))]);
            let settings = Table::from_iter([(name, Value::from(nested))]);
            let written = lines(&settings, "  ").concat();
            assert_eq!(written.lines().count(), 1);
            assert_eq!(written.parse::<Table>().unwrap(), settings);
        }
    }
}
