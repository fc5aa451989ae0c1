//! Finds manifests and blobs by the first digits of their digests.

use oci::{Digest, DigestPrefix, RepositoryName};

use super::repository;
use crate::key::{self, Reader, Table};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// The maximum number of digests that one prefix yields. Twelve digits match several digests only if somebody has
/// searched for such a collision on purpose.
const MATCHES_MAX: usize = 16;

/// Returns the live manifests of a repository whose digests start with `prefix`.
pub fn manifests_with_prefix(
    view: &dyn MetadataView,
    name: &RepositoryName,
    prefix: &DigestPrefix,
) -> Result<Vec<Digest>, ViewError> {
    let Some(id) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    let start = [key::of_repository(Table::Manifest, id), prefix.key()].concat();
    scan::page(view, &start, None, MATCHES_MAX, |key, _| {
        let mut parts = Reader::new(Table::Manifest, key)?;
        parts.number()?;
        Ok(Some(parts.digest()?).filter(|digest| prefix.matches(digest)))
    })
}
