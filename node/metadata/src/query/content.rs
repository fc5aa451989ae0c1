//! Queries that walk all tags and manifests of a repository.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName, Tag};

use super::{ReferencesRecord, TagRecord, repository};
use crate::codec::{self, Record};
use crate::key::{self, Reader, Table};
use crate::record::TagChange;
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// Returns every tag that starts with `prefix`, with its digest, in name order.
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

/// Returns the tags whose last change was a delete by the principal `subject`, each with the digest that it last
/// pointed to.
pub fn tags_deleted_by(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: &str,
) -> Result<Vec<(Tag, Digest)>, ViewError> {
    let mut deleted = Vec::new();
    tag_histories(view, name, |tag, changes| {
        if let [last, before, ..] = changes
            && last.digest.is_none()
            && last.subject == subject
        {
            deleted.extend(before.digest.map(|digest| (tag, digest)));
        }
    })?;
    Ok(deleted)
}

/// Visits the history of every tag that a repository has or had, each newest first.
pub fn tag_histories(
    view: &dyn MetadataView,
    name: &RepositoryName,
    mut visit: impl FnMut(Tag, &[TagChange]),
) -> Result<(), ViewError> {
    let Some(repository) = repository(view, name)? else {
        return Ok(());
    };
    let (mut current, mut changes) = (None::<Tag>, Vec::new());
    scan::visit(
        view,
        &key::of_repository(Table::TagHistory, repository),
        None,
        &mut |key, value| {
            let mut parts = Reader::new(Table::TagHistory, key)?;
            parts.number()?;
            let tag = codec::tag(parts.counted_text()?)?;
            if let Some(finished) = current.take_if(|last| *last != tag) {
                visit(finished, &std::mem::take(&mut changes));
            }
            current = Some(tag);
            changes.push(TagChange::decode(key, value)?);
            Ok(std::ops::ControlFlow::Continue(()))
        },
    )?;
    current.into_iter().for_each(|last| visit(last, &changes));
    Ok(())
}

/// Returns the digests of all manifests in a repository, or only of the referrers of `subject` if it is given.
pub fn manifest_digests(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: Option<&Digest>,
) -> Result<Vec<Digest>, ViewError> {
    digests(view, name, subject, usize::MAX)
}

/// Returns the digests of up to `limit` referrers of `subject`, without decoding their records.
pub fn referrer_digests(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: &Digest,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    digests(view, name, Some(subject), limit)
}

fn digests(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: Option<&Digest>,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    let Some(repository) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    let prefix = match subject {
        Some(subject) => key::referrers(repository, subject),
        None => key::of_repository(Table::Manifest, repository),
    };
    scan::page(view, &prefix, None, limit, |key, _| {
        let digest = key.get(prefix.len()..).and_then(Digest::from_key);
        Ok(Some(digest.ok_or(codec::CodecError::Key)?))
    })
}

/// Returns the blobs and child manifests that a manifest references. It also works for a deleted manifest that can
/// still be restored.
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

/// Returns true if the blob is linked by a repository that matches `is_wanted`.
pub fn is_linked_by(
    view: &dyn MetadataView,
    digest: &Digest,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<bool, ViewError> {
    Ok(linked_by(view, digest, is_wanted)?.is_some())
}

/// Returns the first repository that links the blob and matches `is_wanted`.
pub fn linked_by(
    view: &dyn MetadataView,
    digest: &Digest,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<Option<RepositoryName>, ViewError> {
    let mut found = scan::page(view, &key::links_of(digest), None, 1, |key, _| {
        let mut parts = Reader::new(Table::LinkedBy, key)?;
        parts.digest()?;
        let name = super::repository_name(view, crate::ids::RepositoryId(parts.number()?))?;
        Ok(name.filter(&is_wanted))
    })?;
    Ok(found.pop())
}

/// Returns up to `limit` live manifests of the repository that reference the blob or manifest `digest`.
pub fn referencing(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    let Some(repository) = repository(view, name)? else {
        return Ok(Vec::new());
    };
    let prefix = key::edges_of(digest, repository);
    scan::page(view, &prefix, None, limit, |key, _| {
        let digest = key.get(prefix.len()..).and_then(Digest::from_key);
        Ok(Some(digest.ok_or(codec::CodecError::Key)?))
    })
}

/// Returns the indexes that list any of the manifests, directly or through other indexes.
pub fn indexes_above(
    view: &dyn MetadataView,
    name: &RepositoryName,
    manifests: impl IntoIterator<Item = Digest>,
) -> Result<BTreeSet<Digest>, ViewError> {
    let (mut pending, mut found) = (Vec::from_iter(manifests), BTreeSet::new());
    while let Some(child) = pending.pop() {
        let indexes = referencing(view, name, &child, usize::MAX)?;
        pending.extend(indexes.into_iter().filter(|index| found.insert(*index)));
    }
    Ok(found)
}

/// Returns true if the manifest is recorded as purged from the repository, which means that it can no longer be
/// restored. That record expires after 24 hours.
pub fn was_purged(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<bool, ViewError> {
    repository(view, name)?.map_or(Ok(false), |repository| {
        scan::exists(view, &key::purged_manifest(digest, repository))
    })
}

/// Returns the deleted manifests that a deleted index needs, in the order in which they can be restored.
pub fn deleted_children(
    view: &dyn MetadataView,
    name: &RepositoryName,
    root: Digest,
) -> Result<Vec<Digest>, ViewError> {
    let (mut ordered, mut seen, mut pending) = (Vec::new(), BTreeSet::new(), vec![(root, false)]);
    while let Some((digest, is_expanded)) = pending.pop() {
        if is_expanded {
            ordered.push(digest);
        } else if seen.insert(digest) && super::deleted_manifest(view, name, &digest)?.is_some() {
            pending.push((digest, true));
            let children = references(view, name, &digest)?
                .unwrap_or_default()
                .manifests;
            pending.extend(children.into_iter().map(|child| (child, false)));
        }
    }
    ordered.pop();
    Ok(ordered)
}
