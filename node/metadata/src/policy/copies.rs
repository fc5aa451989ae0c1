//! Finds the copies of a manifest in other repositories. No table lists them, but they all name the same blobs.

use oci::{Digest, RepositoryName};

use crate::ids::RepositoryId;
use crate::key::{self, Reader, Table};
use crate::view::{MetadataView, ViewError};
use crate::{query, scan};

/// The repositories in which a manifest is live, in order. Slow unless `hint` has it, live or deleted.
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
