//! Reads archives that other tools wrote: `docker save`, OCI layouts, and the storage directories of zot and of
//! Docker's registry.
//!
//! The reader for each format produces a list of roots. A root is a manifest that the archive lists, with its
//! repository and tag. Incomplete images are skipped, and the other images are still imported.

mod closure;
mod distribution;
mod docker;
mod names;
mod oci_layout;
mod zot;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use airgap::Selection;
use oci::distribution::{DATABASE_MARKER, DATABASE_REFUSAL};
use oci::{Digest, MediaType, RepositoryName, Tag};

use self::oci_layout::Naming;
use crate::content::{Archive, Location};
use crate::encryption::Identities;
use crate::tree::Tree;
use crate::{ArchiveError, Result, layout};

const UNFOLLOWED_LINK: &str = "the path is a link that is broken or not followed; if its target exists, import a copy made with cp -aL";

/// An image or file that is left out of the import.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Skipped {
    /// The name of the image, or the path of the file that refers to it.
    pub name: String,
    /// The reason why it cannot be imported.
    pub reason: String,
}

/// The place in the archive where an image's manifests and blobs are stored.
#[derive(Clone)]
enum Store {
    /// The files are in an OCI layout under this path prefix.
    Layout(Arc<str>),
    /// The files are under this path prefix, in the directory structure of Docker's registry.
    Distribution(Arc<str>),
    /// The location of each file is recorded in [`Found::known`].
    Known,
}

struct Root {
    repository: RepositoryName,
    tag: Option<Tag>,
    digest: Digest,
    media_type: Option<MediaType>,
    store: Store,
    /// The time at which the tag was set, or 0 if it is unknown.
    unix_ms: u64,
}

#[derive(Default)]
struct Found {
    roots: Vec<Root>,
    known: BTreeMap<Digest, Location>,
    /// The location of the real content of each deduplicated blob. zot stores such a blob once, and replaces its
    /// duplicates with empty files.
    deduplicated: BTreeMap<Digest, Location>,
    /// The error of each blob whose file cannot be read.
    unreadable: BTreeMap<Digest, String>,
    skipped: Vec<Skipped>,
    warnings: Vec<String>,
    /// The reason why an import would give a wrong result, if there is one.
    harm: Option<String>,
}

impl Found {
    fn skip(&mut self, name: impl ToString, reason: impl ToString) {
        self.skipped.push(Skipped {
            name: name.to_string(),
            reason: reason.to_string(),
        });
    }
}

fn parse<T: serde::de::DeserializeOwned>(name: &str, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| {
        ArchiveError::Damaged(format!("{name:?}: {}", error.to_string().escape_debug()))
    })
}

/// Returns true if `selection` includes the repository. The name is not validated first, so that a selected repository
/// with an invalid name is reported rather than ignored.
fn is_selected(selection: &Selection, repository: &str) -> bool {
    let (patterns, name) = (&selection.repositories, repository.to_ascii_lowercase());
    patterns.is_empty()
        || patterns
            .iter()
            .any(|pattern| oci::glob_matches(pattern, &name))
}

/// Returns true if `selection` may include the repository `name`, or a repository whose name starts with `name/`.
fn may_select_below(selection: &Selection, name: &str) -> bool {
    let directory = format!("{}/", name.to_ascii_lowercase());
    let may_match = |pattern: &String| match pattern.split_once('*') {
        Some((literal, _)) => literal.starts_with(&directory) || directory.starts_with(literal),
        None => pattern.starts_with(&directory),
    };
    is_selected(selection, name) || selection.repositories.iter().any(may_match)
}

/// Reports the directories that could not be listed, unless they belong to a repository that is not selected.
fn skip_unlisted(tree: &Tree, selection: &Selection, found: &mut Found) {
    for (path, error) in &tree.unlisted {
        let is_wanted = match distribution::repository_of(path) {
            Some(name) => may_select_below(selection, name),
            // In zot's storage, a repository's own files are in the directory that has the repository's name.
            None => {
                let mut above = path.match_indices('/').map(|(at, _)| &path[..at]);
                may_select_below(selection, path) || above.any(|name| is_selected(selection, name))
            }
        };
        if is_wanted {
            found.skip(path, format!("the directory cannot be read: {error}"));
        }
    }
}

/// The list of the images found in an archive that another tool wrote.
pub struct Catalog {
    tree: Arc<Tree>,
    found: Found,
}

/// The images of a [`Catalog`], divided into those that can be imported and those that cannot.
pub struct Selected {
    /// An archive whose inventory lists only the complete images.
    pub archive: Archive,
    /// The images that cannot be imported, each with the reason.
    pub skipped: Vec<Skipped>,
    /// Warnings that the source may be incomplete, for example because a multi-platform index lacks some of its
    /// manifests.
    pub warnings: Vec<String>,
}

impl Catalog {
    /// Opens an archive, detects its format, and lists the images that match `selection`. If `repository` is given, it
    /// replaces the repository names in an OCI layout or a `docker save` archive.
    pub fn open(
        path: &Path,
        repository: Option<&RepositoryName>,
        selection: &Selection,
    ) -> Result<Catalog> {
        selection.validate()?;
        let unusable = |problem: &str| {
            Err(ArchiveError::Unusable(format!(
                "{}: {problem}",
                path.display()
            )))
        };
        let mut tree = Tree::open_partly(path, &[], &Identities::default())?;
        if tree.size(layout::INVENTORY).is_some() {
            return unusable("this is a signed snapshot; use `clusterctl snapshot import`");
        }
        if tree
            .entries()
            .any(|(name, _)| name.ends_with(DATABASE_MARKER))
        {
            return unusable(DATABASE_REFUSAL);
        }
        let mut found = Found::default();
        if tree.size(layout::INDEX).is_some() {
            let naming = repository.map_or(Naming::Default(None), Naming::Forced);
            oci_layout::read(&tree, "", naming, &mut found)?;
        }
        if tree.size(docker::MANIFEST).is_some() {
            if found.roots.is_empty() {
                found.skipped.clear();
            }
            docker::read(&tree, repository, &mut found)?;
        }
        if tree
            .size(layout::INDEX)
            .or(tree.size(docker::MANIFEST))
            .is_some()
        {
            found.warnings.extend(zot::nested_warning(&tree));
        } else {
            distribution::read(&tree, selection, &mut found);
            if found.roots.is_empty() && found.skipped.is_empty() {
                zot::follow_links(&mut tree, selection, &mut found);
            }
            zot::read(&tree, selection, &mut found);
            if repository.is_some() && !found.roots.is_empty() {
                return unusable(
                    "--repository cannot be used with a registry's storage directory, whose \
                     repositories already have names; rename them with --map instead",
                );
            }
        }
        skip_unlisted(&tree, selection, &mut found);
        if found.roots.is_empty() && found.skipped.is_empty() && selection.repositories.is_empty() {
            return unusable(
                "no images found; expected a `docker save` archive, an OCI layout, or the storage of Docker's registry or zot",
            );
        }
        found
            .roots
            .retain(|root| selection.has_repository(&root.repository));
        if found.roots.is_empty() && found.skipped.is_empty() {
            return unusable("no image matches --repos");
        }
        Ok(Catalog {
            tree: Arc::new(tree),
            found,
        })
    }

    /// Returns the reason why importing this archive may give a wrong result, which the user must accept first.
    pub fn harm(&self) -> Option<&str> {
        self.found.harm.as_deref()
    }

    /// Records that the file of a blob cannot be read, so that [`Catalog::select`] skips the images that need it.
    pub fn mark_unreadable(&mut self, digest: Digest, error: String) {
        self.found.unreadable.insert(digest, error);
    }

    /// Reads the manifests to determine which images are complete. Skips images that need a blob listed in `damaged`.
    pub fn select(&self, damaged: &BTreeSet<Digest>) -> Result<Selected> {
        closure::select(&self.tree, &self.found, damaged)
    }
}
