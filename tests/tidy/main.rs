//! The house rules, checked by an ordinary test.
//!
//! Cargo and clippy hold most rules of `node/docs/architecture.md`; this target holds the rest: who may import
//! whom, how long files and functions may be, and what may not stand outside tests. Every rule is a function from
//! source to violations, so each has a self-test with a snippet that breaks it beside one that does not.

mod behaviours;
mod failpoints;
mod faults;
mod functions;
mod globs;
mod imports;
mod kinds;
mod layers;
mod modules;
mod paths;
mod tokens;
mod words;
mod workspace;

use std::collections::BTreeSet;

use workspace::Workspace;

/// The most lines a file may have.
const MAX_FILE_LINES: usize = 500;

/// Fails with every violation at once, so that one run shows all there is to do.
#[track_caller]
fn require_none(rule: &str, violations: Vec<String>) {
    assert!(
        violations.is_empty(),
        "{rule}: {} violation(s)\n{}",
        violations.len(),
        violations.join("\n")
    );
}

#[test]
fn crates_import_only_downwards() {
    let workspace = Workspace::read();
    let violations = workspace.packages.iter().flat_map(|package| {
        let found = imports::violations(&package.name, &package.manifest, &workspace.dependencies);
        found
            .into_iter()
            .map(|violation| format!("  {}: {violation}", package.name))
    });
    require_none("import table", violations.collect());
}

#[test]
fn every_crate_takes_the_lints_of_the_workspace() {
    let packages = Workspace::read().packages;
    let without = packages.iter().filter(|package| {
        package.name != layers::ENTROPY && !imports::has_workspace_lints(&package.manifest)
    });
    require_none(
        "workspace lints",
        without
            .map(|package| format!("  {}", package.name))
            .collect(),
    );
}

#[test]
fn the_state_machine_has_its_own_lints() {
    let path = workspace::root().join("node/metadata/clippy.toml");
    let text = std::fs::read_to_string(&path).expect("node/metadata/clippy.toml must exist");
    require_none("node/metadata/clippy.toml", imports::missing_bans(&text));
}

/// One test applies every rule that needs parsed source, because each test runs in its own process and parsing is slow.
#[test]
fn rust_files_follow_the_rules() {
    let packages = Workspace::read().packages;
    let crates = Vec::from_iter(packages.iter().map(|package| package.name.clone()));
    let (mut violations, mut points, mut kinds) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for package in &packages {
        let is_product = !layers::TEST_PACKAGES.contains(&package.name.as_str());
        let tree = modules::tree(package);
        violations.extend(tree.orphans);
        for file in tree.files {
            let place = workspace::relative(&file.path);
            let mut found = functions::too_long(&file.tokens);
            found.extend(file_length(&file.text));
            found.extend(globs::across_crates(&file.tokens, &crates));
            // The import table already keeps the HTTP server from naming the gRPC server.
            if place.starts_with("node/src/grpc/") {
                found.extend(globs::naming(&file.tokens, "http"));
            }
            if is_product {
                points.extend(failpoints::in_code(&file.text));
            }
            if is_product && !file.is_test {
                found.extend(words::notes(&file.text));
                found.extend(words::in_macros(&file.tokens));
                kinds.extend(kinds::in_code(&file.tokens));
            }
            violations.extend(found.iter().map(|found| format!("  {place}:{found}")));
        }
    }
    let path = workspace::root().join("node/docs/failpoints.md");
    let text = std::fs::read_to_string(&path).expect("node/docs/failpoints.md must exist");
    violations.extend(failpoints::differences(
        &points,
        &failpoints::in_document(&text),
    ));
    violations.extend(kinds::violations(&kinds));
    require_none("Rust files", violations);
}

fn file_length(text: &str) -> Option<String> {
    let lines = text.lines().count();
    (lines > MAX_FILE_LINES).then(|| format!("{lines}: more than {MAX_FILE_LINES} lines"))
}

#[test]
fn nothing_names_a_machine() {
    let violations = workspace::text_files().into_iter().flat_map(|path| {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let place = workspace::relative(&path);
        paths::of_machines(&text)
            .into_iter()
            .map(move |violation| format!("  {place}:{violation}"))
    });
    require_none("machine paths", violations.collect());
}

#[test]
fn every_behaviour_names_a_test_that_exists() {
    let table = workspace::root().join("node/docs/behaviours.md");
    let text = std::fs::read_to_string(table).expect("node/docs/behaviours.md must exist");
    require_none("behaviours", behaviours::violations(&text, &known_tests()));
}

#[test]
fn every_fault_names_a_test_that_exists() {
    let read = |path| std::fs::read_to_string(workspace::root().join(path)).expect(path);
    let tests = faults::Tests {
        known: known_tests(),
        kinds: faults::kinds(&read("tests/faults/nemesis/mod.rs")),
    };
    let table = read("tests/faults/README.md");
    require_none("faults", faults::violations(&table, &tests));
}

/// The tests of all kinds.
fn known_tests() -> behaviours::Known {
    let mut known = behaviours::Known::default();
    for path in workspace::text_files() {
        let is_test = path.starts_with(workspace::root().join("tests"));
        let is_code = path.extension().is_some_and(|end| end == "rs") || is_test;
        if is_code {
            known.read(&std::fs::read_to_string(&path).unwrap_or_default());
        }
    }
    known
}

#[test]
fn self_test_of_lengths() {
    assert_eq!(file_length(&"x\n".repeat(MAX_FILE_LINES)), None);
    assert!(file_length(&"x\n".repeat(MAX_FILE_LINES + 1)).is_some());
}
