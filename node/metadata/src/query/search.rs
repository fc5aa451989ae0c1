//! Finds manifests and blobs by the first digits of their digests.

use oci::{Digest, DigestPrefix, RepositoryName};

use super::repository;
use crate::ids::RepositoryId;
use crate::key::{self, Reader, Table};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// The maximum number of digests that a search for one prefix returns. A prefix of twelve digits matches several
/// digests only if somebody has created such a collision on purpose.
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

/// Returns the blobs and child manifests that a live manifest of any repository references, and whose digests start with
/// `prefix`.
pub fn referenced_with_prefix(
    view: &dyn MetadataView,
    prefix: &DigestPrefix,
) -> Result<Vec<Digest>, ViewError> {
    let start = [key::table(Table::Edge), prefix.key()].concat();
    let (mut found, mut after) = (Vec::new(), None);
    for _ in 0..MATCHES_MAX {
        let next = scan::page(view, &start, after.as_deref(), 1, |key, _| {
            Ok(Some(Reader::new(Table::Edge, key)?.digest()?))
        })?;
        let Some(digest) = next.first().copied() else {
            break;
        };
        found.extend(Some(digest).filter(|digest| prefix.matches(digest)));
        // Skip the other references to this digest, because a base layer may be referenced by every image.
        after = Some(key::edges_of(&digest, RepositoryId(u64::MAX)));
    }
    Ok(found)
}
