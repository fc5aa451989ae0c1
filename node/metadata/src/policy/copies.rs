//! Finds all repositories that contain a manifest. No table maps a manifest to its repositories, so the search picks
//! one of the manifest's blobs or children, and looks up the references to that blob or child.

use oci::{Digest, RepositoryName};

use crate::ids::RepositoryId;
use crate::key::{self, Reader, Table};
use crate::view::{MetadataView, ViewError};
use crate::{query, scan};

/// Returns the repositories that contain the manifest, sorted by name. This is slow unless the repository `hint` has
/// the manifest, either live or deleted.
pub fn repositories_with(
    view: &dyn MetadataView,
    digest: &Digest,
    hint: &RepositoryName,
) -> Result<Vec<RepositoryName>, ViewError> {
    let references = query::references(view, hint, digest)?.unwrap_or_default();
    let mut found = Vec::new();
    if let Some(named) = references.all().next() {
        let edges = key::of_digest(Table::Edge, named);
        found = scan::page(view, &edges, None, usize::MAX, |key, _| {
            let mut parts = Reader::new(Table::Edge, key)?;
            parts.digest()?;
            let repository = RepositoryId(parts.number()?);
            if parts.digest()? == *digest {
                query::repository_name(view, repository)
            } else {
                Ok(None)
            }
        })?;
        found.sort();
    } else {
        for name in query::repositories(view, None, usize::MAX)? {
            if query::manifest(view, &name, digest)?.is_some() {
                found.push(name);
            }
        }
    }
    Ok(found)
}
