//! The tags and manifests of a repository, for walking all of it.

use oci::{Digest, RepositoryName, Tag};

use super::{ReferencesRecord, TagRecord, repository};
use crate::codec::{self, Record};
use crate::key::{self, Reader, Table};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// Every tag that starts with `prefix` and where it points, in order.
pub fn tags_with_prefix(
    view: &dyn MetadataView,
    name: &RepositoryName,
    prefix: &str,
) -> Result<Vec<(Tag, Digest)>, ViewError> {
    let Some(repository) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    scan::page(
        view,
        &key::tag_text(repository, prefix),
        None,
        usize::MAX,
        |key, value| {
            let mut parts = Reader::new(Table::Tag, key)?;
            parts.number()?;
            Ok(Some((
                codec::tag(parts.text()?)?,
                TagRecord::decode(key, value)?.digest,
            )))
        },
    )
}

/// Every manifest of a repository, or only the referrers of `subject`.
pub fn manifest_digests(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: Option<&Digest>,
) -> Result<Vec<Digest>, ViewError> {
    let Some(repository) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    let prefix = match subject {
        Some(subject) => key::referrers(repository, subject),
        None => key::of_repository(Table::Manifest, repository),
    };
    scan::page(view, &prefix, None, usize::MAX, |key, _| {
        let digest = key.get(prefix.len()..).and_then(Digest::from_key);
        Ok(Some(digest.ok_or(codec::CodecError::Key)?))
    })
}

/// What a manifest names, also while it is deleted and can be restored.
pub fn references(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<ReferencesRecord>, ViewError> {
    match repository(view, name)? {
        Some(repository) => scan::load(view, &key::references(repository, digest)),
        None => Ok(None),
    }
}

/// Whether a repository for which `is_wanted` holds links the blob.
pub fn is_linked_by(
    view: &dyn MetadataView,
    digest: &Digest,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<bool, ViewError> {
    let found = scan::page(view, &key::links_of(digest), None, 1, |key, _| {
        let mut parts = Reader::new(Table::LinkedBy, key)?;
        parts.digest()?;
        let name = super::repository_name(view, crate::ids::RepositoryId(parts.number()?))?;
        Ok(name.filter(&is_wanted))
    })?;
    Ok(!found.is_empty())
}
