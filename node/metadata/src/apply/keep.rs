//! What image sets name is safe from pruning and cache eviction. People may still delete it.

use oci::{Digest, RepositoryName, Tag};

use super::{ApplyError, Refusal, Scope, review};
use crate::event::{CACHE_SUBJECT_PREFIX, SNAPSHOT_SUBJECT_PREFIX, SYNC_SUBJECT_PREFIX};
use crate::ids::RepositoryId;
use crate::imageset::Keepers;
use crate::query;
use crate::response::Rejection;

fn is_automatic(scope: &Scope<'_, '_>) -> bool {
    [
        CACHE_SUBJECT_PREFIX,
        SNAPSHOT_SUBJECT_PREFIX,
        SYNC_SUBJECT_PREFIX,
    ]
    .iter()
    .any(|prefix| scope.entry.subject.starts_with(prefix))
}

pub(super) fn refuse(keeper: Option<String>) -> Result<(), Refusal> {
    keeper.map_or(Ok(()), |set| Err(Rejection::Kept(set).into()))
}

pub(super) fn check_tag(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<(), Refusal> {
    if !is_automatic(scope) {
        return Ok(());
    }
    refuse(Keepers::of(scope.state, name)?.tag(tag)?)
}

pub(super) fn check_manifest(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    digest: Digest,
) -> Result<(), Refusal> {
    if !is_automatic(scope) {
        return Ok(());
    }
    let is_eviction = scope.entry.subject.starts_with(CACHE_SUBJECT_PREFIX);
    refuse(
        Keepers::of(scope.state, name)?
            .with_attachments(is_eviction)
            .manifest(digest)?,
    )
}

/// Starts the time of an untagged manifest again if a set keeps it, so that it does not block the work list.
pub(super) fn postpones(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: Digest,
) -> Result<bool, ApplyError> {
    let name = query::repository_name(scope.state, repository)?;
    let keeper = name
        .map(|name| Keepers::of(scope.state, &name)?.digest(digest))
        .transpose()?
        .flatten();
    if keeper.is_some() {
        review::manifest_pushed(scope, repository, &digest)?;
    }
    Ok(keeper.is_some())
}
