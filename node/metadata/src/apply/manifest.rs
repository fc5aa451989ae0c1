//! Manifests: put and delete, with their edges, referrers and tags.

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, Tag};

use super::{ApplyError, Refusal, Scope, index, keep, quota, restore, review, rules, tag};
use crate::command::{DeleteManifest, ManifestReference, Precondition, PutManifest};
use crate::feature_level::{self, ATTACHMENT_TAGS_LEVEL, GUARDS_LEVEL};
use crate::ids::RepositoryId;
use crate::keep::find_tag_above;
use crate::key::{self, Reader, Table};
use crate::placement::Topology;
use crate::record::{
    BlobRecord, DeleteReason, DeletedManifestRecord, LinkRecord, ManifestRecord, ReferencesRecord,
    Referrer, TagRecord,
};
use crate::response::{Rejection, Response};
use crate::view::ViewError;
use crate::{policy, scan};

pub(super) fn put(scope: &mut Scope<'_, '_>, command: &PutManifest) -> Result<Response, Refusal> {
    let topology = scope.topology()?;
    let known = scope.repository(&command.repository)?;
    check_references(scope, known, command, &topology)?;
    let tags = check_tags(scope, known, command)?;
    let old = known.map(|known| load_stored(scope, known, &command.digest));
    let old = old.transpose()?.flatten();
    if let Some(old) = &old
        && old.record.media_type != command.media_type
    {
        check_new_media_type(scope, command)?;
    }
    let blobs = command.facts.blobs.iter();
    quota::check(
        scope,
        &command.repository,
        blobs.map(|blob| (blob.digest, blob.size_bytes)),
    )?;

    let repository = match known {
        Some(known) => known,
        None => scope.repository_or_new(&command.repository)?,
    };
    rules::count_blobs_of(scope, repository, command, &topology.rules)?;
    store(scope, repository, command, old)?;
    for (tag, before) in tags {
        index::put_tag(scope, repository, tag, before, Some(command.digest))?;
        index::date_tag(scope, repository, tag, command.source_time)?;
    }
    review::manifest_pushed(scope, repository, &command.digest)?;
    Ok(Response::ManifestPut)
}

/// What is unknown is reported whole; then the first wrong size; then the first blob with too few copies, which
/// is the only reason that passes by itself.
fn check_references(
    scope: &Scope<'_, '_>,
    repository: Option<RepositoryId>,
    command: &PutManifest,
    topology: &Topology,
) -> Result<(), Refusal> {
    let facts = &command.facts;
    let rule = topology.rule_of(&command.repository);
    let mut unknown = Vec::new();
    let mut wrong_size = None;
    let mut too_few = None;
    for reference in &facts.blobs {
        let Some((link, blob)) = linked_blob(scope, repository, &reference.digest)? else {
            unknown.push(reference.digest);
            continue;
        };
        wrong_size = wrong_size.or(size_mismatch(reference, blob.size_bytes));
        let copies = topology.for_manifest(rule, &blob.holders, link.unreferenced_since.is_none());
        too_few = too_few.or(copies.check().err());
    }
    // Tagging a filtered index pushes it again.
    let stored = child(
        scope,
        repository.filter(|_| facts.is_index),
        &command.digest,
    )?;
    let left_out = BTreeSet::from_iter(
        stored
            .iter()
            .flat_map(|stored| &stored.left_out)
            .chain(&command.left_out),
    );
    for reference in &facts.manifests {
        match child(scope, repository, &reference.digest)? {
            Some(child) => wrong_size = wrong_size.or(size_mismatch(reference, child.size_bytes)),
            // Its edge is stored all the same: it is there when the child comes, as after the child was deleted.
            None if command.allows_missing_manifests || left_out.contains(&reference.digest) => {}
            None => unknown.push(reference.digest),
        }
    }
    if !unknown.is_empty() {
        return Err(Rejection::ReferencesUnknown(unknown).into());
    }
    wrong_size
        .or(too_few)
        .map_or(Ok(()), |rejection| Err(rejection.into()))
}

fn linked_blob(
    scope: &Scope<'_, '_>,
    repository: Option<RepositoryId>,
    digest: &Digest,
) -> Result<Option<(LinkRecord, BlobRecord)>, ApplyError> {
    let Some(repository) = repository else {
        return Ok(None);
    };
    let Some(link) = scope.load(&key::link(repository, digest))? else {
        return Ok(None);
    };
    let blob = scope.load_promised(
        &key::blob(digest),
        "a repository links a blob that has no record",
    )?;
    Ok(Some((link, blob)))
}

fn child(
    scope: &Scope<'_, '_>,
    repository: Option<RepositoryId>,
    digest: &Digest,
) -> Result<Option<ManifestRecord>, ApplyError> {
    match repository {
        Some(repository) => scope.load(&key::manifest(repository, digest)),
        None => Ok(None),
    }
}

fn size_mismatch(reference: &ManifestReference, actual_bytes: u64) -> Option<Rejection> {
    let claimed_bytes = reference.size_bytes;
    (claimed_bytes != actual_bytes).then_some(Rejection::SizeMismatch {
        digest: reference.digest,
        claimed_bytes,
        actual_bytes,
    })
}

/// The tags to move with where they point now, once the precondition holds for all of them.
fn check_tags<'c>(
    scope: &Scope<'_, '_>,
    repository: Option<RepositoryId>,
    command: &'c PutManifest,
) -> Result<BTreeMap<&'c Tag, Option<TagRecord>>, Refusal> {
    let mut tags = BTreeMap::new();
    for tag in &command.tags {
        let before = match repository {
            Some(repository) => tag::load(scope, repository, tag)?,
            None => None,
        };
        let moves = before.is_some_and(|before| before.digest != command.digest);
        if moves {
            keep::check_move(scope, &command.repository, tag)?;
        }
        if moves
            && matches!(command.precondition, Precondition::CreateOnly(_))
            && !policy::may_move_on_create(scope.state, tag)?
        {
            return Err(Rejection::OverwriteDenied(tag.clone()).into());
        }
        tag::check(&command.precondition, before.map(|before| before.digest))?;
        tags.insert(tag, before);
    }
    Ok(tags)
}

/// Another media type changes what the manifest's tags serve, and those of its indexes, so it counts as moving them.
fn check_new_media_type(scope: &Scope<'_, '_>, command: &PutManifest) -> Result<(), Refusal> {
    if !feature_level::is_active(scope.state, GUARDS_LEVEL)? {
        return Ok(());
    }
    keep::check_change(scope, &command.repository, command.digest)?;
    if !matches!(command.precondition, Precondition::CreateOnly(_)) {
        return Ok(());
    }
    let moves_attachments = feature_level::is_active(scope.state, ATTACHMENT_TAGS_LEVEL)?;
    let tag = find_tag_above(scope.state, &command.repository, command.digest, |tag| {
        (!moves_attachments || tag.attachment().is_none()).then_some(tag)
    })?;
    tag.map_or(Ok(()), |tag| Err(Rejection::OverwriteDenied(tag).into()))
}

/// Everything stored of a manifest but its body and tags.
#[derive(PartialEq)]
pub(super) struct Stored {
    pub(super) record: ManifestRecord,
    pub(super) references: ReferencesRecord,
    pub(super) referrer: Option<Referrer>,
}

fn describe(scope: &Scope<'_, '_>, command: &PutManifest) -> Stored {
    let facts = &command.facts;
    let digests = |references: &[ManifestReference]| references.iter().map(|r| r.digest).collect();
    let size_bytes = command.body.len() as u64;
    Stored {
        record: ManifestRecord {
            media_type: command.media_type.clone(),
            size_bytes,
            subject: facts.subject,
            is_index: facts.is_index,
            pushed_at: scope.at,
            unneeded_since: None,
            allows_missing_manifests: command.allows_missing_manifests
                || !command.left_out.is_empty(),
            left_out: command.left_out.clone(),
            lost_subject: false,
        },
        references: ReferencesRecord {
            blobs: digests(&facts.blobs),
            manifests: digests(&facts.manifests),
        },
        referrer: facts.subject.is_some().then(|| Referrer {
            digest: command.digest,
            media_type: command.media_type.clone(),
            size_bytes,
            artifact_type: facts.artifact_type.clone(),
            annotations: facts.annotations.clone(),
        }),
    }
}

pub(super) fn load_stored(
    scope: &Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
) -> Result<Option<Stored>, ApplyError> {
    let Some(record) = scope.load::<ManifestRecord>(&key::manifest(repository, digest))? else {
        return Ok(None);
    };
    let references = scope.load_promised(
        &key::references(repository, digest),
        "a manifest has no record of its references",
    )?;
    let referrer = match &record.subject {
        Some(subject) => scope.load(&key::referrer(repository, subject, digest))?,
        None => None,
    };
    Ok(Some(Stored {
        record,
        references,
        referrer,
    }))
}

/// The same push again changes nothing. The same bytes with another media type, or read differently by a newer
/// parser, replace what was derived from them; body and tags stay. A push of a deleted manifest makes it a new one.
fn store(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    command: &PutManifest,
    old: Option<Stored>,
) -> Result<(), ApplyError> {
    let digest = &command.digest;
    let mut stored = describe(scope, command);
    if let Some(old) = old {
        stored.record.pushed_at = old.record.pushed_at;
        stored.record.unneeded_since = old.record.unneeded_since;
        stored.record.lost_subject = old.record.lost_subject;
        if command.left_out.is_empty() && !old.record.left_out.is_empty() {
            stored.record.left_out.clone_from(&old.record.left_out);
            stored.record.allows_missing_manifests = true;
        }
        if stored == old {
            return Ok(());
        }
        detach(scope, repository, digest, &old)?;
        return attach(scope, repository, digest, &stored);
    }
    match restore::load(scope, repository, digest)? {
        Some(deleted) => {
            let old = restore::references(scope, repository, digest)?;
            attach(scope, repository, digest, &stored)?;
            // After the new edges, so that what both name is needed all the time.
            restore::forget(scope, repository, digest, &deleted, &old)
        }
        None => {
            scope.state.put(
                key::manifest_body(repository, digest),
                command.body.to_vec(),
            );
            attach(scope, repository, digest, &stored)?;
            review::subject_changed(scope, repository, digest)
        }
    }
}

fn attach(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
    stored: &Stored,
) -> Result<(), ApplyError> {
    index::put_manifest(scope, repository, digest, None, Some(&stored.record))?;
    scope.save(key::references(repository, digest), &stored.references);
    for (named, kind) in stored.references.edges() {
        scope.save_edge(key::edge(&named, repository, digest), kind);
        review::edge_added(scope, repository, &named)?;
    }
    put_referrer(scope, repository, digest, stored);
    quota::recount(scope, repository, &stored.references.blobs)
}

pub(super) fn put_referrer(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
    stored: &Stored,
) {
    if let (Some(subject), Some(referrer)) = (&stored.record.subject, &stored.referrer) {
        scope.save(key::referrer(repository, subject, digest), referrer);
    }
}

fn detach(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
    stored: &Stored,
) -> Result<(), ApplyError> {
    index::put_manifest(scope, repository, digest, Some(&stored.record), None)?;
    scope.delete(key::references(repository, digest));
    for named in stored.references.all() {
        scope.delete(key::edge(named, repository, digest));
        review::edge_removed(scope, repository, named)?;
    }
    if let Some(subject) = &stored.record.subject {
        scope.delete(key::referrer(repository, subject, digest));
    }
    quota::recount(scope, repository, &stored.references.blobs)
}

pub(super) fn delete(
    scope: &mut Scope<'_, '_>,
    command: &DeleteManifest,
) -> Result<Response, Refusal> {
    let repository = scope.known_repository(&command.repository)?;
    let stored =
        load_stored(scope, repository, &command.digest)?.ok_or(Rejection::ManifestUnknown)?;
    keep::check_manifest(scope, &command.repository, command.digest)?;
    let by = scope.entry.subject.clone();
    let reason = DeleteReason::Asked { by };
    hide(scope, repository, &command.digest, stored, reason)?;
    Ok(Response::Done)
}

/// Deletes the manifest so that it can be restored: its record moves, its edges become deleted edges, which keep
/// everything it names needed; body and references stay where they are. No referrer and no child loses its need.
pub(super) fn hide(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
    stored: Stored,
    reason: DeleteReason,
) -> Result<(), ApplyError> {
    let tags = tags_of(scope, repository, digest)?;
    index::put_manifest(scope, repository, digest, Some(&stored.record), None)?;
    for (named, kind) in stored.references.edges() {
        scope.delete(key::edge(&named, repository, digest));
        scope.save_edge(key::deleted_edge(&named, repository, digest), kind);
    }
    if let Some(subject) = &stored.record.subject {
        scope.delete(key::referrer(repository, subject, digest));
    }
    quota::recount(scope, repository, &stored.references.blobs)?;
    for tag in &tags {
        let before: TagRecord = scope.load_promised(
            &key::tag(repository, tag),
            "a tag is listed for a manifest, but the tag does not exist",
        )?;
        index::put_tag(scope, repository, tag, Some(before), None)?;
    }
    let deleted = DeletedManifestRecord {
        manifest: ManifestRecord {
            unneeded_since: None,
            // Whoever restores it wants it as it is.
            lost_subject: false,
            ..stored.record
        },
        referrer: stored.referrer,
        tags,
        deleted_at: scope.now,
        deleted_index: scope.at,
        reason,
    };
    index::put_deleted_manifest(scope, repository, digest, None, Some(&deleted))
}

pub(super) fn tags_of(
    scope: &Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
) -> Result<Vec<Tag>, ViewError> {
    scan::page(
        scope.state,
        &key::tags_of(repository, digest),
        None,
        usize::MAX,
        |key, _| {
            let mut parts = Reader::new(Table::TagOf, key)?;
            let (_repository, _digest) = (parts.number()?, parts.digest()?);
            Ok(Some(crate::codec::tag(parts.text()?)?))
        },
    )
}
