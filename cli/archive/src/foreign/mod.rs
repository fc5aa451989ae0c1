//! Archives of other tools: `docker save`, OCI layouts, and the storage of zot and of Docker's registry.
//!
//! Each kind yields roots: manifests with their names. An image that is incomplete is skipped, and the others go on.

mod closure;
mod distribution;
mod docker;
mod names;
mod oci_layout;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use airgap::Selection;
use oci::distribution::{DATABASE_MARKER, DATABASE_REFUSAL};
use oci::{Digest, MediaType, RepositoryName, Tag};

use crate::content::{Archive, Location};
use crate::encryption::Identities;
use crate::tree::Tree;
use crate::{ArchiveError, Result, layout};

/// Something that is not imported.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Skipped {
    /// The image, or the file that names it.
    pub name: String,
    /// Why.
    pub reason: String,
}

/// Where a root's manifests and blobs are.
#[derive(Clone)]
enum Store {
    /// Under this prefix, as in an OCI layout.
    Layout(Arc<str>),
    /// Under this prefix, as Docker's registry has them.
    Distribution(Arc<str>),
    /// In [`Found::known`].
    Known,
}

struct Root {
    repository: RepositoryName,
    tag: Option<Tag>,
    digest: Digest,
    media_type: Option<MediaType>,
    store: Store,
    /// When the tag was set; 0: unknown.
    unix_ms: u64,
}

#[derive(Default)]
struct Found {
    roots: Vec<Root>,
    known: BTreeMap<Digest, Location>,
    skipped: Vec<Skipped>,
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

/// An invalid name can match too, so that it is reported.
fn is_selected(selection: &Selection, repository: &str) -> bool {
    let (patterns, name) = (&selection.repositories, repository.to_ascii_lowercase());
    patterns.is_empty()
        || patterns
            .iter()
            .any(|pattern| oci::glob_matches(pattern, &name))
}

/// The images that an archive names.
pub struct Catalog {
    tree: Arc<Tree>,
    found: Found,
}

/// What can be imported of them.
pub struct Selected {
    /// The complete images.
    pub archive: Archive,
    /// The others.
    pub skipped: Vec<Skipped>,
    /// Indexes that lack platforms.
    pub warnings: Vec<String>,
}

impl Catalog {
    /// `repository` replaces the names in an OCI layout or a `docker save` archive.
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
        let tree = Tree::open(path, &[], &Identities::default())?;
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
            oci_layout::read(&tree, "", repository, &mut found)?;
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
            .is_none()
        {
            distribution::read(&tree, selection, &mut found);
            oci_layout::read_nested(&tree, selection, &mut found);
            if repository.is_some() && !found.roots.is_empty() {
                return unusable(
                    "a registry's storage names its repositories; rename them with --map instead of --repository",
                );
            }
        }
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

    /// Reads the manifests. Images that need a `damaged` blob are skipped.
    pub fn select(&self, damaged: &BTreeSet<Digest>) -> Result<Selected> {
        closure::select(&self.tree, &self.found, damaged)
    }
}
