//! Finds the images in zot's storage, which has one OCI layout for each repository.

use std::collections::BTreeSet;

use airgap::Selection;
use oci::{Digest, RepositoryName};

use super::oci_layout::Naming;
use super::{Found, UNFOLLOWED_LINK, is_selected, may_select_below, oci_layout};
use crate::content::Location;
use crate::layout::{INDEX, MARKER};
use crate::tree::{Entry, Tree};

/// The databases that zot keeps in its root directory, unless its configuration turns them off.
const ROOT_FILES: [&str; 2] = ["cache.db", "meta.db"];
/// The directories in which zot's packages and container images store their data. They have no leading slash, like the
/// paths in a tar file.
const DEFAULT_ROOTS: [&str; 2] = ["var/lib/zot/", "var/lib/registry/"];
/// The maximum number of symbolic links that are followed to reach one repository.
const LINK_DEPTH_MAX: usize = 8;

/// Follows the symbolic links to the directories of selected repositories, and adds the files in those directories to
/// `tree`.
pub(super) fn follow_links(tree: &mut Tree, selection: &Selection, found: &mut Found) {
    // Each round follows the links that the previous round has found.
    for _ in 0..LINK_DEPTH_MAX {
        let mut has_followed = false;
        for name in Vec::from_iter(links(tree, "", selection).map(str::to_owned)) {
            match tree.follow_directory_link(&name) {
                Ok(is_followed) => has_followed |= is_followed,
                Err(error) => found.skip(name, error),
            }
        }
        if !has_followed {
            return;
        }
    }
}

/// Reads the OCI layouts in subdirectories. The path of a layout below zot's root directory is its repository's name,
/// unless the layout names its images.
pub(super) fn read(tree: &Tree, selection: &Selection, found: &mut Found) {
    let layouts = layouts(tree);
    if layouts.is_empty() {
        return;
    }
    let root = root_in_tar(tree, &layouts);
    let mut warning = naming_warning(tree, &layouts).filter(|_| root.is_none());
    let root = root.unwrap_or_default();
    for directory in &layouts {
        let name = &directory[root.len()..];
        if is_internal(name) {
            continue;
        }
        let (by_path, mut own) = (RepositoryName::parse(name), Found::default());
        let naming = Naming::Default(by_path.as_ref().ok());
        let read = oci_layout::read(tree, &format!("{directory}/"), naming, &mut own);
        let has_names = own
            .roots
            .iter()
            .any(|root| root.repository.as_str() != name);
        if !has_names {
            found.warnings.extend(warning.take());
        }
        match (read, by_path) {
            _ if !has_names && !is_selected(selection, name) => {}
            (Err(error), _) => found.skip(name, error),
            (_, Err(error)) if !has_names => found.skip(name, error),
            _ => {
                found.roots.extend(own.roots);
                found.skipped.extend(own.skipped);
            }
        }
    }
    for name in links(tree, root, selection) {
        found.skip(name, UNFOLLOWED_LINK);
    }
    find_deduplicated(tree, found);
}

/// Returns a warning if the source has OCI layouts in subdirectories, because those are not imported. This is for a
/// source that is itself an OCI layout or a `docker save` tar.
pub(super) fn nested_warning(tree: &Tree) -> Option<String> {
    let first = layouts(tree)
        .into_iter()
        .find(|directory| !is_internal(directory))?;
    Some(format!(
        "the OCI layouts in subdirectories, such as {first}, are not imported; import them separately"
    ))
}

/// Returns the directories that contain an OCI layout. If a layout's `oci-layout` file is missing, the layout is
/// recognised by its `index.json` and its blobs.
fn layouts(tree: &Tree) -> BTreeSet<&str> {
    let with_blobs = std::cell::LazyCell::new(|| {
        BTreeSet::from_iter(
            tree.entries()
                .filter_map(|(path, _)| Some(blob_at(path)?.0)),
        )
    });
    let directories = tree.entries().filter_map(|(path, _)| {
        let (directory, file) = path.rsplit_once('/')?;
        (file == MARKER || (file == INDEX && with_blobs.contains(directory))).then_some(directory)
    });
    directories.collect()
}

/// Returns true for zot's own directories, such as `.sync` and `_trivy`.
fn is_internal(name: &str) -> bool {
    name.split('/')
        .any(|component| component.starts_with(['.', '_']))
}

/// Returns the path of zot's root directory within a tar file. The path is empty or ends with a slash. Returns `None`
/// if the source is not a tar file, or if no common parent directory of the layouts looks like zot's root.
fn root_in_tar<'t>(tree: &Tree, layouts: &BTreeSet<&'t str>) -> Option<&'t str> {
    let first = layouts.first().filter(|_| !tree.is_directory())?;
    let is_root = |directory: &&str| {
        let has = |file: &&str| tree.size(&format!("{directory}{file}")).is_some();
        (DEFAULT_ROOTS.contains(directory) || ROOT_FILES.iter().any(has))
            && layouts.iter().all(|layout| layout.starts_with(directory))
    };
    let above = first.match_indices('/').map(|(at, _)| &first[..=at]);
    [""].into_iter().chain(above).find(is_root)
}

/// Returns the paths, relative to `root`, of the links that may lead to selected repositories.
fn links<'t>(
    tree: &'t Tree,
    root: &'t str,
    selection: &'t Selection,
) -> impl Iterator<Item = &'t str> {
    let links = tree.entries().filter(|(path, entry)| {
        !matches!(entry, Entry::File { .. })
            && blob_at(path).is_none()
            && tree.may_link_to_directory(path)
    });
    let names = links.filter_map(move |(path, _)| path.strip_prefix(root));
    names.filter(|name| !is_internal(name) && may_select_below(selection, name))
}

/// If `path` is the path of a blob in an OCI layout, returns the layout's directory and the blob's digest.
fn blob_at(path: &str) -> Option<(&str, Digest)> {
    let (directory, rest) = path.rsplit_once("/blobs/")?;
    Some((directory, Digest::parse(&rest.replacen('/', ":", 1)).ok()?))
}

/// Finds the content of deduplicated blobs. In a bucket, zot keeps a shared blob in one repository, and leaves an empty
/// file in the others. All repositories are searched, even those that `--repos` excludes.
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

/// Returns a warning if all repositories of a tar are in one top-level directory. That directory becomes part of the
/// repository names. If the directory is zot's root, those names are wrong.
fn naming_warning(tree: &Tree, layouts: &BTreeSet<&str>) -> Option<String> {
    let first = layouts.iter().find(|path| !is_internal(path))?;
    let (top, _) = first.split_once('/')?;
    let is_shared = layouts
        .iter()
        .all(|path| path.split('/').next() == Some(top));
    (!tree.is_directory() && is_shared).then(|| {
        format!(
            "the repositories are named after their paths in the tar, such as {first}; if {top} is not \
             a part of their names, make the tar from inside zot's root directory"
        )
    })
}
