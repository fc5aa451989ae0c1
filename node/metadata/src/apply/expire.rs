//! Applies the deletes that retention rules request. The deleted tags and manifests can be restored, as after any other
//! delete.

use oci::{Digest, Tag};

use super::{ApplyError, Refusal, Scope, index, keep, manifest, tag};
use crate::command::ExpireTags;
use crate::ids::RepositoryId;
use crate::keep::{Deleter, Reasons};
use crate::record::DeleteReason;
use crate::response::{Rejection, Response};
use crate::{key, scan};

/// How many tags one command may delete.
pub const MAX_EXPIRED_PER_COMMAND: usize = 64;

pub(super) fn expire(scope: &mut Scope<'_, '_>, command: &ExpireTags) -> Result<Response, Refusal> {
    if command.tags.len() + command.untagged.len() > MAX_EXPIRED_PER_COMMAND {
        return Err(Rejection::OutOfBounds.into());
    }
    let repository = scope.known_repository(&command.repository)?;
    let reasons = Reasons::of(scope.state, &command.repository)?;
    let deleter = deleter(scope, command);
    let has_keeps = reasons.has_sets();
    for name in &command.tags {
        let record = tag::load(scope, repository, name)?.ok_or(Rejection::TagUnknown)?;
        if record.index > command.planned_at {
            return Err(Rejection::PreconditionFailed {
                current: Some(record.digest),
            }
            .into());
        }
        keep::refuse(reasons.protecting_tag(name, deleter)?)?;
    }
    for (digest, since) in &command.untagged {
        let stored =
            manifest::load_stored(scope, repository, digest)?.ok_or(Rejection::ManifestUnknown)?;
        if stored.record.unneeded_since != Some(*since) {
            return Err(Rejection::PreconditionFailed { current: None }.into());
        }
        keep::refuse(reasons.protecting_digest(*digest, deleter)?)?;
    }
    for (digest, _) in &command.untagged {
        delete_unneeded(scope, repository, (None, *digest), (command, has_keeps))?;
    }
    for name in &command.tags {
        if let Some(record) = tag::load(scope, repository, name)? {
            // Delete the manifest together with its last tag, so that restoring the manifest also restores the tag.
            delete_unneeded(
                scope,
                repository,
                (Some(name), record.digest),
                (command, has_keeps),
            )?;
            let left = tag::load(scope, repository, name)?;
            index::put_tag(scope, repository, name, left, None)?;
        }
    }
    Ok(Response::Done)
}

fn deleter(scope: &Scope<'_, '_>, command: &ExpireTags) -> Deleter {
    let cause = scope.entry.command.cause();
    cause.unwrap_or(Deleter::retention(command.overrides_owners))
}

/// Deletes a manifest and its children. A manifest is skipped if another tag, an index, a subject or an image set still
/// needs it, or if it was pushed after the command was planned.
///
/// Referrers are not deleted here. They are deleted later, once their subject can no longer be restored.
fn delete_unneeded(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    (expired, root): (Option<&Tag>, Digest),
    (command, has_keeps): (&ExpireTags, bool),
) -> Result<(), ApplyError> {
    let mut pending = vec![root];
    while let Some(digest) = pending.pop() {
        let Some(stored) = manifest::load_stored(scope, repository, &digest)? else {
            continue;
        };
        let has_subject = stored
            .record
            .subject
            .map(|subject| scope.exists(&key::manifest(repository, &subject)))
            .transpose()?;
        let own = expired.map(|tag| key::tag_of(repository, &digest, tag));
        let others = scan::page(
            scope.state,
            &key::tags_of(repository, &digest),
            None,
            1,
            |key, _| Ok((Some(key) != own.as_deref()).then_some(())),
        )?;
        if !others.is_empty()
            || has_subject == Some(true)
            || stored.record.pushed_at > command.planned_at
            || index::is_referenced(scope, repository, &digest)?
            || (has_keeps
                && Reasons::of(scope.state, &command.repository)?
                    .protecting_digest(digest, deleter(scope, command))?
                    .is_some())
        {
            continue;
        }
        pending.extend(&stored.references.manifests);
        let by = scope.entry.subject.clone();
        manifest::hide(
            scope,
            repository,
            &digest,
            stored,
            DeleteReason::Asked { by },
        )?;
    }
    Ok(())
}
