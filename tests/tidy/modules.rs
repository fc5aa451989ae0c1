//! The module tree of a package: which files are compiled, and which of them for tests only.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::TokenStream;
use syn::{Attribute, Expr, Item, Lit, Meta};
use toml::Value;

use crate::tokens::Tokens;
use crate::workspace::{self, Package};

/// A Rust file that some target reaches.
pub(crate) struct File {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    pub(crate) tokens: Tokens,
    /// Compiled for tests only.
    pub(crate) is_test: bool,
}

/// What the targets of a package reach, and what lies beside it unreached.
pub(crate) struct Tree {
    pub(crate) files: Vec<File>,
    /// Violations: files without a `mod`, and `mod`s without a file.
    pub(crate) orphans: Vec<String>,
}

/// Follows every `mod` from every target of a package.
pub(crate) fn tree(package: &Package) -> Tree {
    let mut tree = Tree {
        files: Vec::new(),
        orphans: Vec::new(),
    };
    for (path, is_test) in targets(package) {
        follow(path, true, is_test, &mut tree);
    }
    let reached: BTreeSet<PathBuf> = tree.files.iter().map(|file| file.path.clone()).collect();
    // Another package may be nested here; its files are its own.
    let own = |directory: &Path| !directory.join("Cargo.toml").exists();
    for path in workspace::files_below(&package.directory, &own) {
        if path.extension().is_some_and(|extension| extension == "rs") && !reached.contains(&path) {
            tree.orphans.push(format!(
                "  {}: no mod leads here",
                workspace::relative(&path)
            ));
        }
    }
    tree
}

/// The root files of a package: those cargo finds by itself and those the manifest names.
fn targets(package: &Package) -> Vec<(PathBuf, bool)> {
    let by_convention =
        ["src/lib.rs", "src/main.rs", "build.rs"].map(|path| (package.directory.join(path), false));
    let mut targets: Vec<_> = by_convention
        .into_iter()
        .filter(|(path, _)| path.exists())
        .collect();
    let library = package
        .manifest
        .get("lib")
        .and_then(|lib| lib.get("path")?.as_str());
    targets.extend(library.map(|path| (package.directory.join(path), false)));
    for (table, is_test) in [
        ("bin", false),
        ("example", false),
        ("test", true),
        ("bench", true),
    ] {
        let listed = package
            .manifest
            .get(table)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let paths = listed.filter_map(|target| target.get("path")?.as_str());
        targets.extend(paths.map(|path| (package.directory.join(path), is_test)));
    }
    for (directory, is_test) in [
        ("src/bin", false),
        ("examples", false),
        ("tests", true),
        ("benches", true),
    ] {
        let directory = package.directory.join(directory);
        if directory.is_dir() {
            targets.extend(
                workspace::files_below(&directory, &|_| false)
                    .into_iter()
                    .map(|path| (path, is_test)),
            );
        }
    }
    targets.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "rs"));
    targets.sort();
    targets.dedup_by(|one, two| one.0 == two.0);
    targets
}

fn follow(path: PathBuf, is_root: bool, is_test: bool, tree: &mut Tree) {
    if tree.files.iter().any(|file| file.path == path) {
        return;
    }
    let Ok(text) = fs::read_to_string(&path) else {
        tree.orphans.push(format!(
            "  {}: a mod leads here and there is no file",
            workspace::relative(&path)
        ));
        return;
    };
    let directory = path.parent().unwrap_or(Path::new("")).to_owned();
    let owns_directory = is_root || path.file_name().is_some_and(|name| name == "mod.rs");
    let below = if owns_directory {
        directory.clone()
    } else {
        directory.join(path.file_stem().unwrap_or_default())
    };
    let parsed = text.parse::<TokenStream>().map_err(syn::Error::from);
    let (syntax, stream) = parsed
        .and_then(|stream| Ok((syn::parse2::<syn::File>(stream.clone())?, stream)))
        .unwrap_or_else(|error| {
            panic!("{}:{}: {error}", path.display(), error.span().start().line)
        });
    tree.files.push(File {
        path,
        text,
        tokens: Tokens::new(stream),
        is_test,
    });
    let is_test = is_test || syntax.attrs.iter().any(is_cfg_test);
    follow_items(&syntax.items, &directory, &below, is_test, tree);
}

/// Follows the modules among `items`. A `#[path]` is relative to `directory`, and a module's name to `below`.
fn follow_items(items: &[Item], directory: &Path, below: &Path, is_test: bool, tree: &mut Tree) {
    for item in items {
        let Item::Mod(module) = item else { continue };
        let is_test = is_test || module.attrs.iter().any(is_cfg_test);
        let base = below.join(module.ident.to_string());
        if let Some((_, items)) = &module.content {
            follow_items(items, directory, &base, is_test, tree);
            continue;
        }
        let path = match module.attrs.iter().find_map(path_attribute) {
            Some(path) => directory.join(path),
            None if base.join("mod.rs").exists() => base.join("mod.rs"),
            None => base.with_extension("rs"),
        };
        follow(path, false, is_test, tree);
    }
}

/// Returns true for `cfg(test)` and its combinations, but not for `cfg(not(test))`.
fn is_cfg_test(attribute: &Attribute) -> bool {
    let Meta::List(list) = &attribute.meta else {
        return false;
    };
    let words = Tokens::new(list.tokens.clone()).find(|word, _| Some(word.to_string()));
    list.path.is_ident("cfg") && words.contains(&"test".into()) && !words.contains(&"not".into())
}

fn path_attribute(attribute: &Attribute) -> Option<String> {
    if let Meta::NameValue(pair) = &attribute.meta
        && pair.path.is_ident("path")
        && let Expr::Lit(value) = &pair.value
        && let Lit::Str(path) = &value.lit
    {
        return Some(path.value());
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn self_test_of_the_tree() {
        let directory = tempfile::tempdir().unwrap();
        let files = [
            (
                "src/lib.rs",
                "mod a; mod gone; mod b { mod e { pub(crate) mod c; } } #[cfg(test)] mod tests; // mod h;",
            ),
            (
                "src/a.rs",
                "#[path = \"x/g.rs\"] mod g; #[cfg(not(test))] mod deep;",
            ),
            ("src/x/g.rs", ""),
            ("src/a/deep.rs", ""),
            ("src/b/e/c/mod.rs", ""),
            ("src/tests.rs", "mod more;"),
            ("src/tests/more.rs", ""),
            ("src/lost.rs", ""),
            ("other/lib.rs", ""),
            ("it/main.rs", "mod case;"),
            ("it/case.rs", ""),
            ("nested/Cargo.toml", ""),
            ("nested/src/lib.rs", ""),
        ];
        for (path, text) in files {
            let path = directory.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let manifest =
            "[lib]\npath = \"other/lib.rs\"\n[[test]]\nname = \"it\"\npath = \"it/main.rs\""
                .parse()
                .unwrap();
        let package = Package {
            name: "p".to_owned(),
            directory: directory.path().to_owned(),
            manifest,
        };
        let tree = tree(&package);
        let of_tests = |wanted: bool| {
            let files = tree.files.iter().filter(|file| file.is_test == wanted);
            let paths = files.map(|file| file.path.strip_prefix(directory.path()).unwrap());
            paths.map(Path::to_owned).collect::<BTreeSet<_>>()
        };
        let product = [
            "other/lib.rs",
            "src/a.rs",
            "src/a/deep.rs",
            "src/b/e/c/mod.rs",
            "src/lib.rs",
            "src/x/g.rs",
        ];
        assert_eq!(of_tests(false), product.map(PathBuf::from).into());
        let tests = [
            "it/case.rs",
            "it/main.rs",
            "src/tests.rs",
            "src/tests/more.rs",
        ];
        assert_eq!(of_tests(true), tests.map(PathBuf::from).into());
        assert_eq!(tree.orphans.len(), 2, "{:?}", tree.orphans);
        assert!(
            tree.orphans[0].contains("gone.rs") && tree.orphans[1].contains("lost.rs"),
            "{:?}",
            tree.orphans
        );
    }
}
