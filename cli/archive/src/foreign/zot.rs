//! Finds the images in zot's storage, which has one OCI layout for each repository.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName};

use super::{Found, UNFOLLOWED_LINK, is_selected, oci_layout};
use crate::content::Location;
use crate::layout::{INDEX, MARKER};
use crate::tree::{Entry, Tree};

/// The databases that zot keeps in its root directory, unless its configuration turns them off.
const ROOT_FILES: [&str; 2] = ["cache.db", "meta.db"];
/// The root directory of zot's packages and container images, as a tar names it.
const DEFAULT_ROOT: &str = "var/lib/zot";

/// Reads the OCI layouts in subdirectories. The path of a layout below zot's root directory is its repository's name.
pub(super) fn read(tree: &Tree, selection: &airgap::Selection, found: &mut Found) {
    let layouts = layouts(tree);
    if layouts.is_empty() {
        return;
    }
    for directory in &layouts {
        let name = name_of(tree, directory);
        if !is_selected(selection, name) {
            continue;
        }
        match RepositoryName::parse(name) {
            Ok(repository) => {
                oci_layout::read(tree, &format!("{directory}/"), Some(&repository), found)
                    .unwrap_or_else(|error| found.skip(name, error))
            }
            Err(error) => found.skip(name, error),
        }
    }
    skip_links(tree, selection, found);
    find_deduplicated(tree, found);
    found.warnings.extend(naming_warning(tree, &layouts));
}

/// Reports the layouts in the subdirectories of a source that is a layout or a `docker save` archive itself.
pub(super) fn skip_all(tree: &Tree, found: &mut Found) {
    for directory in layouts(tree) {
        found.skip(
            directory,
            "this OCI layout lies inside another archive; import it separately",
        );
    }
}

/// Returns the directories that contain a layout. A layout that has lost its marker is recognised by its index.
fn layouts(tree: &Tree) -> BTreeSet<&str> {
    let with_blobs = BTreeSet::from_iter(
        tree.entries()
            .filter_map(|(path, _)| Some(blob_at(path)?.0)),
    );
    let directories = tree.entries().filter_map(|(path, _)| {
        let (directory, file) = path.rsplit_once('/')?;
        (file == MARKER || (file == INDEX && with_blobs.contains(directory))).then_some(directory)
    });
    directories
        .filter(|directory| !is_internal(name_of(tree, directory)))
        .collect()
}

/// Returns true for zot's own directories, such as `.sync` and `_trivy`.
fn is_internal(name: &str) -> bool {
    name.split('/')
        .any(|component| component.starts_with(['.', '_']))
}

/// Returns `path` without zot's root directory, which a tar may include.
fn name_of<'p>(tree: &Tree, path: &'p str) -> &'p str {
    let is_root = |directory: &str| {
        let has = |file: &&str| tree.size(&format!("{directory}/{file}")).is_some();
        directory == DEFAULT_ROOT || ROOT_FILES.iter().any(has)
    };
    let mut splits = path
        .rmatch_indices('/')
        .map(|(at, _)| (&path[..at], &path[at + 1..]));
    splits
        .find(|(directory, _)| is_root(directory))
        .map_or(path, |(_, name)| name)
}

/// Returns the layout's directory and the digest, if `path` is a blob's file.
fn blob_at(path: &str) -> Option<(&str, Digest)> {
    let (directory, rest) = path.rsplit_once("/blobs/")?;
    Some((directory, Digest::parse(&rest.replacen('/', ":", 1)).ok()?))
}

/// Reports the links that may stand for repositories. They remain in a tar, and in a directory if their target is gone.
fn skip_links(tree: &Tree, selection: &airgap::Selection, found: &mut Found) {
    for (path, entry) in tree.entries() {
        if matches!(entry, Entry::File { .. })
            || tree.size(path).is_some()
            || blob_at(path).is_some()
        {
            continue;
        }
        let (name, patterns) = (name_of(tree, path), &selection.repositories);
        let is_wanted = is_selected(selection, name)
            || patterns
                .iter()
                .any(|pattern| pattern.starts_with(&format!("{name}/")));
        if is_wanted && !is_internal(name) {
            found.skip(name, UNFOLLOWED_LINK);
        }
    }
}

/// In a bucket, zot keeps a shared blob in one repository, and leaves an empty file in the others. The repository with
/// the content need not be selected.
fn find_deduplicated(tree: &Tree, found: &mut Found) {
    let blobs = || {
        let paths = tree.entries().map(|(path, _)| path);
        paths.filter_map(|path| Some((path, blob_at(path)?.1, tree.size(path)?)))
    };
    let empty = BTreeSet::from_iter(
        blobs()
            .filter(|(.., size)| *size == 0)
            .map(|(_, digest, _)| digest),
    );
    for (path, digest, size) in blobs() {
        if size > 0 && empty.contains(&digest) {
            found
                .deduplicated
                .insert(digest, Location::File(path.into()));
        }
    }
}

/// Shows the names if all repositories of a tar lie in one directory, which may be zot's root or a namespace.
fn naming_warning(tree: &Tree, layouts: &BTreeSet<&str>) -> Option<String> {
    let first = layouts.first()?;
    let (top, _) = first.split_once('/')?;
    let has_root =
        name_of(tree, first) != *first || ROOT_FILES.iter().any(|file| tree.size(file).is_some());
    let is_shared = layouts
        .iter()
        .all(|path| path.split('/').next() == Some(top));
    (!tree.is_directory() && !has_root && is_shared).then(|| {
        format!(
            "the repositories are named after their paths in the tar, such as {first}; if {top} is not \
             a part of their names, make the tar from inside zot's root directory"
        )
    })
}
