//! Refuses the deletes and moves that a protection stops.

use oci::{Digest, RepositoryName, Tag};

use super::{ApplyError, Refusal, Scope, review};
use crate::entry::Entry;
use crate::event::{CACHE_SUBJECT_PREFIX, SNAPSHOT_SUBJECT_PREFIX, SYNC_SUBJECT_PREFIX};
use crate::ids::RepositoryId;
use crate::keep::{Deleter, Reason, Reasons};
use crate::query;
use crate::response::Rejection;

/// Below feature level 6, only the subject of an entry shows that no person asked for it.
pub(super) fn deleter(entry: &Entry) -> Deleter {
    let has_prefix = |prefix| entry.subject.starts_with(prefix);
    match entry.command.cause() {
        Some(deleter) => deleter,
        None if has_prefix(CACHE_SUBJECT_PREFIX) => Deleter::Eviction,
        None if has_prefix(SNAPSHOT_SUBJECT_PREFIX) || has_prefix(SYNC_SUBJECT_PREFIX) => {
            Deleter::Pruning
        }
        None => Deleter::Person,
    }
}

pub(super) fn refuse(protection: Option<Reason>) -> Result<(), Refusal> {
    match protection {
        Some(Reason::Immutable { rule, tag, .. }) => Err(Rejection::Immutable { tag, rule }.into()),
        Some(Reason::Set { name, .. }) => Err(Rejection::Kept(name).into()),
        Some(_) => Err(ApplyError::Broken {
            law: "a protection is a rule or a set",
        }
        .into()),
        None => Ok(()),
    }
}

/// Sets let a tag move, whoever asks.
pub(super) fn check_move(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<(), Refusal> {
    refuse(Reasons::of(scope.state, name)?.protecting_tag(tag, Deleter::Person)?)
}

/// Before a manifest loses a blob, or gets another media type.
pub(super) fn check_change(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    digest: Digest,
) -> Result<(), Refusal> {
    refuse(Reasons::of(scope.state, name)?.protecting_manifest(digest, Deleter::Person)?)
}

pub(super) fn check_tag(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<(), Refusal> {
    refuse(Reasons::of(scope.state, name)?.protecting_tag(tag, deleter(scope.entry))?)
}

pub(super) fn check_manifest(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    digest: Digest,
) -> Result<(), Refusal> {
    refuse(Reasons::of(scope.state, name)?.protecting_manifest(digest, deleter(scope.entry))?)
}

/// Starts the time of an untagged manifest again if a set keeps it, so that it does not block the work list.
pub(super) fn postpones(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: Digest,
) -> Result<bool, ApplyError> {
    let Some(name) = query::repository_name(scope.state, repository)? else {
        return Ok(false);
    };
    let reason =
        Reasons::of(scope.state, &name)?.protecting_manifest(digest, Deleter::Collection)?;
    if reason.is_some() {
        review::manifest_pushed(scope, repository, &digest)?;
    }
    Ok(reason.is_some())
}
