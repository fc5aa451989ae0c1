//! Rejects deletes and tag moves that an immutability rule or an image set forbids.

use oci::{Digest, RepositoryName, Tag};

use super::{ApplyError, Refusal, Scope, review};
use crate::entry::Entry;
use crate::event::{CACHE_SUBJECT_PREFIX, SNAPSHOT_SUBJECT_PREFIX, SYNC_SUBJECT_PREFIX};
use crate::ids::RepositoryId;
use crate::keep::{Deleter, Reason, Reasons};
use crate::query;
use crate::response::Rejection;

/// Returns who is deleting in this log entry. Below feature level 6, commands do not carry their cause, so an automatic
/// delete is recognized by the prefix of the entry's `subject`.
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
            law: "a change was blocked for an unexpected reason: only an immutability rule or an \
                 image set should block a change",
        }
        .into()),
        None => Ok(()),
    }
}

/// Rejects the move if the tag is immutable. Image sets never prevent a tag from moving.
pub(super) fn check_move(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<(), Refusal> {
    refuse(Reasons::of(scope.state, name)?.protecting_tag(tag, Deleter::Person)?)
}

/// Rejects the change if an immutable tag needs the manifest. Call it before removing one of the manifest's blobs or
/// changing its media type.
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

/// Returns true if an image set protects this untagged manifest. In that case the function also restarts the period
/// that the manifest must wait before it is collected, so that the manifest does not block the garbage collection
/// queue.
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
