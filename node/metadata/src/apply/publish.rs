//! Applies the `Publish` command, which makes changes to many manifests and tags visible at the same time.

use oci::Reference;

use super::{Refusal, Scope, index, keep, manifest, resource, restore, review, tag};
use crate::command::{DeleteManifest, Publish, TagUpdates};
use crate::ids::{LogIndex, RepositoryId};
use crate::keep::Reasons;
use crate::key;
use crate::policy::Releases;

use crate::resource::Kind as _;
use crate::response::{Rejection, Response};

pub(super) fn publish(scope: &mut Scope<'_, '_>, command: &Publish) -> Result<Response, Refusal> {
    scope.all_or_nothing(|scope| run(scope, command))
}

fn run(scope: &mut Scope<'_, '_>, command: &Publish) -> Result<(), Refusal> {
    if command.manifests.len() as u64 > RepositoryId::PER_ENTRY {
        return Err(Rejection::OutOfBounds.into());
    }
    if let Some(record) = &command.record {
        let current = crate::resource::revision(scope.state)?;
        // An import depends on the trusted keys, so it is rejected if any resource has changed since it was planned. A
        // release depends only on its own record and tags.
        if current > command.planned_at && record.kind != Releases::NAME {
            return Err(Rejection::StaleResource { current }.into());
        }
        resource::put(scope, record)?;
    }
    let names = command.restored.iter().map(|one| &one.repository).collect();
    super::quota::check_total(scope, names, |scope| {
        command
            .restored
            .iter()
            .try_for_each(|one| restore::without_tags(scope, one))
    })?;
    for put in &command.manifests {
        review::link_stored(
            scope,
            &put.repository,
            put.facts.blobs.iter().map(|blob| &blob.digest),
        )?;
        manifest::put(scope, put)?;
    }
    let mut repositories = command.repositories.iter();
    repositories.try_for_each(|updates| update_tags(scope, updates, command.planned_at))?;
    command
        .removed
        .iter()
        .try_for_each(|one| remove(scope, one, command))
}

fn remove(
    scope: &mut Scope<'_, '_>,
    command: &DeleteManifest,
    publish: &Publish,
) -> Result<(), Refusal> {
    let (repository, digest) = (
        scope.known_repository(&command.repository)?,
        &command.digest,
    );
    let planned_at = publish.planned_at;
    for name in manifest::tags_of(scope, repository, digest)? {
        let record = tag::load(scope, repository, &name)?;
        if !publish.removes_tags || record.is_some_and(|record| record.index > planned_at) {
            return Err(Rejection::PreconditionFailed { current: None }.into());
        }
    }
    if manifest::load_stored(scope, repository, digest)?
        .is_none_or(|stored| stored.record.pushed_at > planned_at)
        || index::is_referenced(scope, repository, digest)?
    {
        return Err(Rejection::PreconditionFailed { current: None }.into());
    }
    manifest::delete(scope, command).map(drop)
}

fn update_tags(
    scope: &mut Scope<'_, '_>,
    updates: &TagUpdates,
    planned_at: LogIndex,
) -> Result<(), Refusal> {
    let repository = scope.known_repository(&updates.repository)?;
    for update in &updates.tags {
        let before = tag::load(scope, repository, &update.tag)?;
        if before.is_some() != update.exists
            || before.is_some_and(|before| before.index > planned_at)
        {
            let current = before.map(|before| before.digest);
            return Err(Rejection::PreconditionFailed { current }.into());
        }
        if let Some(digest) = &update.digest
            && !scope.exists(&key::manifest(repository, digest))?
        {
            return Err(Rejection::ReferencesUnknown(vec![*digest]).into());
        }
        if before.is_some_and(|before| Some(before.digest) != update.digest) {
            keep::check_move(scope, &updates.repository, &update.tag)?;
        }
        if update.digest.is_none() {
            let reasons = Reasons::of(scope.state, &updates.repository)?;
            let deleter = keep::deleter(scope.entry);
            // Check only image sets here. Immutability was checked above, and does not apply to a tag that does not
            // exist.
            let sets = reasons.sets_naming(&Reference::Tag(update.tag.clone()))?;
            keep::refuse(sets.into_iter().find(|set| set.stops(deleter)))?;
        }
        index::put_tag(scope, repository, &update.tag, before, update.digest)?;
        index::date_tag(scope, repository, &update.tag, update.source_time)?;
    }
    Ok(())
}
