//! Where garbage collection stands, and what it would do.

use oci::{Digest, RepositoryName};

use super::{Collected, blob, is_referenced, repository_name, time};
use crate::command::{CondemnedBlob, GcLimits, UnneededManifest, UnreferencedLink};
use crate::ids::{LogTime, RepositoryId};
use crate::key::{self, Reader, Table};
use crate::record::{
    DeletedManifestRecord, GcRecord, LinkRecord, ManifestRecord, PurgedManifestRecord, TotalsRecord,
};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// Deleted manifests looked at to tell until when they keep a blob. When more name it, it may stay longer than told.
const MANIFESTS_CHECKED: usize = 100;

/// Where garbage collection stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcStatus {
    /// The epoch that steps must carry.
    pub epoch: u64,
    /// Why it is paused; `None` while it runs.
    pub paused: Option<String>,
    /// What was ever collected.
    pub collected: Collected,
    /// How long each list has waited.
    pub heads: QueueHeads,
    /// Whether a step left something that waits for no time: referrers to review, histories of removed repositories.
    pub is_unfinished: bool,
    /// Deleted manifests that can be restored.
    pub deleted_manifests: u64,
    /// Their lengths.
    pub deleted_manifest_bytes: u64,
}

/// Since when the oldest item of each list has waited; `None` for an empty list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueHeads {
    /// Manifests that can be restored.
    pub deleted_manifests: Option<LogTime>,
    /// Links that no manifest needs.
    pub unreferenced_links: Option<LogTime>,
    /// Blobs that no repository links.
    pub unlinked_blobs: Option<LogTime>,
    /// Condemned blobs.
    pub condemned_blobs: Option<LogTime>,
    /// Repositories that had no content.
    pub empty_repositories: Option<LogTime>,
    /// Manifests that nothing needs.
    pub unneeded_manifests: Option<LogTime>,
    /// Deleted blobs that are remembered.
    pub deleted_blobs: Option<LogTime>,
    /// Purged manifests that are remembered.
    pub purged_manifests: Option<LogTime>,
}

/// Where garbage collection stands.
///
/// # Errors
/// [`ViewError`].
pub fn gc(view: &dyn MetadataView) -> Result<GcStatus, ViewError> {
    let gc: GcRecord = scan::load(view, &key::single(Table::Gc))?.unwrap_or_default();
    let totals: TotalsRecord = scan::load(view, &key::single(Table::Totals))?.unwrap_or_default();
    let head = |table: Table| -> Result<Option<LogTime>, ViewError> {
        match scan::first_key(view, &key::table(table))? {
            Some(key) => Ok(Some(LogTime(Reader::new(table, &key)?.number()?))),
            None => Ok(None),
        }
    };
    let is_empty = |table| -> Result<bool, ViewError> {
        Ok(scan::first_key(view, &key::table(table))?.is_none())
    };
    Ok(GcStatus {
        epoch: gc.epoch,
        paused: gc.paused,
        collected: gc.collected,
        heads: QueueHeads {
            deleted_manifests: head(Table::DeletedAt)?,
            unreferenced_links: head(Table::UnreferencedLink)?,
            unlinked_blobs: head(Table::UnlinkedBlob)?,
            condemned_blobs: head(Table::CondemnedBlob)?,
            empty_repositories: head(Table::EmptyRepository)?,
            unneeded_manifests: head(Table::UnneededManifest)?,
            deleted_blobs: super::deleted_blobs(view, None, 1)?
                .first()
                .map(|deleted| deleted.record.deleted_at),
            purged_manifests: oldest_purged(view)?,
        },
        is_unfinished: !is_empty(Table::ReferrerReview)? || !is_empty(Table::RemovedRepository)?,
        deleted_manifests: totals.deleted_manifests,
        deleted_manifest_bytes: totals.deleted_manifest_bytes,
    })
}

/// When the manifest that was purged first, of those that are remembered, was purged.
fn oldest_purged(view: &dyn MetadataView) -> Result<Option<LogTime>, ViewError> {
    let list = Table::PurgedManifestAt;
    let Some(listed) = scan::first_key(view, &key::table(list))? else {
        return Ok(None);
    };
    let mut parts = Reader::new(list, &listed)?;
    let (_at, digest) = (parts.number()?, parts.digest()?);
    let key = key::purged_manifest(&digest, RepositoryId(parts.number()?));
    let record: Option<PurgedManifestRecord> = scan::load(view, &key)?;
    Ok(record.map(|record| record.purged_at))
}

/// Condemned blobs whose quarantine is over, longest first, after `after`: what `DeleteBlobs` may name.
///
/// # Errors
/// [`ViewError`].
pub fn condemned_blobs(
    view: &dyn MetadataView,
    quarantine_ms: u64,
    after: Option<&CondemnedBlob>,
    limit: usize,
) -> Result<Vec<CondemnedBlob>, ViewError> {
    let (now, _) = time(view)?;
    let after = after.map(|after| key::condemned_blob(after.condemned_since, &after.digest));
    let table = key::table(Table::CondemnedBlob);
    let condemned = scan::page(view, &table, after.as_deref(), limit, |key, _| {
        let mut parts = Reader::new(Table::CondemnedBlob, key)?;
        let condemned_since = LogTime(parts.number()?);
        Ok(Some(CondemnedBlob {
            digest: parts.digest()?,
            condemned_since,
        }))
    })?;
    let due = |blob: &CondemnedBlob| blob.condemned_since.plus_ms(quarantine_ms) <= now;
    Ok(condemned.into_iter().take_while(due).collect())
}

/// The links that no manifest needs, oldest first, with the names of their repositories.
pub fn unreferenced_links(
    view: &dyn MetadataView,
    after: Option<&UnreferencedLink>,
    limit: usize,
) -> Result<Vec<(RepositoryName, UnreferencedLink)>, ViewError> {
    let after = after.map(|link| key::unreferenced_link(link.since, link.repository, &link.digest));
    let table = Table::UnreferencedLink;
    let links = scan::page(
        view,
        &key::table(table),
        after.as_deref(),
        limit,
        |key, _| {
            let mut parts = Reader::new(table, key)?;
            Ok(Some(UnreferencedLink {
                since: LogTime(parts.number()?),
                repository: RepositoryId(parts.number()?),
                digest: parts.digest()?,
            }))
        },
    )?;
    let mut named = Vec::new();
    for link in links {
        named.extend(super::repository_name(view, link.repository)?.map(|name| (name, link)));
    }
    Ok(named)
}

/// Whether a manifest, now purged, has named the link since a client last pushed, mounted or touched it.
pub fn was_named(view: &dyn MetadataView, link: &UnreferencedLink) -> Result<bool, ViewError> {
    let record: Option<LinkRecord> = scan::load(view, &key::link(link.repository, &link.digest))?;
    Ok(record.is_some_and(|record| record.was_named()))
}

/// A manifest that nothing needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unneeded {
    /// Where.
    pub repository: RepositoryName,
    /// What `CollectManifests` takes.
    pub manifest: UnneededManifest,
    /// Length of its body.
    pub size_bytes: u64,
    /// Whether it referred to a manifest that was deleted.
    pub lost_subject: bool,
}

/// Manifests that nothing has needed for `min_age_ms`, longest first, after `after`: what `CollectManifests` may name.
///
/// # Errors
/// [`ViewError`].
pub fn unneeded_manifests(
    view: &dyn MetadataView,
    min_age_ms: u64,
    after: Option<&UnneededManifest>,
    limit: usize,
) -> Result<Vec<Unneeded>, ViewError> {
    let (now, _) = time(view)?;
    let after = after
        .map(|after| key::unneeded_manifest(after.unneeded_since, after.repository, &after.digest));
    let table = key::table(Table::UnneededManifest);
    let unneeded = scan::page(view, &table, after.as_deref(), limit, |key, _| {
        let mut parts = Reader::new(Table::UnneededManifest, key)?;
        let (unneeded_since, repository) =
            (LogTime(parts.number()?), RepositoryId(parts.number()?));
        let manifest = UnneededManifest {
            repository,
            digest: parts.digest()?,
            unneeded_since,
        };
        let name = repository_name(view, repository)?;
        let record: Option<ManifestRecord> =
            scan::load(view, &key::manifest(repository, &manifest.digest))?;
        let found = name.zip(record);
        Ok(found.map(|(repository, record)| Unneeded {
            repository,
            manifest,
            size_bytes: record.size_bytes,
            lost_subject: record.lost_subject,
        }))
    })?;
    let due = |item: &Unneeded| item.manifest.unneeded_since.plus_ms(min_age_ms) <= now;
    Ok(unneeded.into_iter().take_while(due).collect())
}

/// What garbage collection would do to something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DueStep {
    /// Purge a deleted manifest.
    PurgeManifest,
    /// Delete a blob that only deleted manifests need, a while after they are purged.
    DeleteHeldBlob,
    /// Remove a link that no manifest needs.
    RemoveLink,
    /// Condemn a blob that no repository links.
    CondemnBlob,
    /// Delete a condemned blob.
    DeleteBlob,
    /// Remove a repository that had no content.
    RemoveRepository,
}

/// Something that waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    /// For what.
    pub step: DueStep,
    /// Where, unless it is a blob of no repository.
    pub repository: Option<RepositoryName>,
    /// What, unless it is a repository.
    pub digest: Option<Digest>,
    /// Length of the blob or manifest.
    pub size_bytes: u64,
    /// Counted copies that go with it in the end; none while a manifest names the blob. Several items may be about one.
    pub copies: u64,
    /// Since when it waits.
    pub since: LogTime,
    /// When it is due; the past when it is due now.
    pub due_at: LogTime,
}

/// A page of what waits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcPlan {
    /// In the order of the steps, oldest first within each; blobs of deleted manifests by digest.
    pub items: Vec<Due>,
    /// Where the next page starts; `None` after the last.
    pub next: Option<Vec<u8>>,
}

/// What waits for garbage collection and would be removed unless something needs it before, from `after`, which a
/// page before this one answered. Looks at no more than `limit` things, so a page may be short and not the last.
///
/// # Errors
/// [`ViewError`].
pub fn gc_plan(
    view: &dyn MetadataView,
    limits: &GcLimits,
    quarantine_ms: u64,
    after: Option<&[u8]>,
    limit: usize,
) -> Result<GcPlan, ViewError> {
    // The grace of a link counts from the delete of its last manifest, too: the longer time decides.
    let held_ms = limits
        .undelete_ms
        .max(limits.grace_ms)
        .saturating_add(limits.condemn_delay_ms)
        .saturating_add(quarantine_ms);
    let steps = [
        (DueStep::PurgeManifest, Table::DeletedAt, limits.undelete_ms),
        (DueStep::DeleteHeldBlob, Table::DeletedEdge, held_ms),
        (
            DueStep::RemoveLink,
            Table::UnreferencedLink,
            limits.grace_ms,
        ),
        (
            DueStep::CondemnBlob,
            Table::UnlinkedBlob,
            limits.condemn_delay_ms,
        ),
        (DueStep::DeleteBlob, Table::CondemnedBlob, quarantine_ms),
        (
            DueStep::RemoveRepository,
            Table::EmptyRepository,
            limits.grace_ms,
        ),
    ];
    let mut plan = GcPlan::default();
    let (mut after, mut left) = (after, limit);
    for (step, table, wait_ms) in steps {
        if after.is_some_and(|after| after.first() != Some(&(table as u8))) {
            continue;
        }
        let found = match step {
            DueStep::DeleteHeldBlob => held_blobs(view, wait_ms, after.take(), left)?,
            _ => scan::page(view, &key::table(table), after.take(), left, |key, _| {
                let item = due(view, step, table, wait_ms, key)?;
                Ok(Some((key.to_vec(), Some(item))))
            })?,
        };
        left -= found.len();
        for (key, item) in found {
            plan.next = Some(key);
            plan.items.extend(item);
        }
        if left == 0 {
            return Ok(plan);
        }
    }
    plan.next = None;
    Ok(plan)
}

/// What was looked at: where the list goes on behind it, and what waits there, if anything does.
type Looked = (Vec<u8>, Option<Due>);

/// Blobs that deleted manifests name, each once.
fn held_blobs(
    view: &dyn MetadataView,
    wait_ms: u64,
    after: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<Looked>, ViewError> {
    let table = key::table(Table::DeletedEdge);
    let mut after = after.map(<[u8]>::to_vec);
    let mut found = Vec::new();
    while found.len() < limit {
        let next = scan::page(view, &table, after.as_deref(), 1, |key, _| {
            Ok(Some(Reader::new(Table::DeletedEdge, key)?.digest()?))
        })?;
        let Some(digest) = next.first() else {
            break;
        };
        // Behind all that name this blob, however many: no repository has the highest number.
        let position = key::deleted_edges_of(digest, RepositoryId(u64::MAX));
        found.push((position.clone(), held_blob(view, wait_ms, digest)?));
        after = Some(position);
    }
    Ok(found)
}

/// The blob, if only deleted manifests need it.
fn held_blob(
    view: &dyn MetadataView,
    wait_ms: u64,
    digest: &Digest,
) -> Result<Option<Due>, ViewError> {
    // Without a link it is on a list of its own. Child manifests are no blobs.
    let blob = blob(view, digest)?.filter(|blob| blob.is_linked());
    let Some(blob) = blob else {
        return Ok(None);
    };
    if is_referenced(view, digest)? {
        return Ok(None);
    }
    let edges = key::of_digest(Table::DeletedEdge, digest);
    let deleted = scan::page(view, &edges, None, MANIFESTS_CHECKED, |key, _| {
        let mut parts = Reader::new(Table::DeletedEdge, key)?;
        let (_blob, repository) = (parts.digest()?, RepositoryId(parts.number()?));
        let manifest = key::deleted_manifest(repository, &parts.digest()?);
        let deleted: Option<DeletedManifestRecord> = scan::load(view, &manifest)?;
        Ok(deleted.map(|deleted| (deleted.deleted_at, repository)))
    })?;
    let Some((since, repository)) = deleted.into_iter().max() else {
        return Ok(None);
    };
    Ok(Some(Due {
        step: DueStep::DeleteHeldBlob,
        repository: repository_name(view, repository)?,
        digest: Some(*digest),
        size_bytes: blob.size_bytes,
        copies: blob.holders.len() as u64,
        since,
        due_at: since.plus_ms(wait_ms),
    }))
}

fn due(
    view: &dyn MetadataView,
    step: DueStep,
    table: Table,
    wait_ms: u64,
    key: &[u8],
) -> Result<Due, ViewError> {
    let mut parts = Reader::new(table, key)?;
    let since = LogTime(parts.number()?);
    let repository = match step {
        DueStep::CondemnBlob | DueStep::DeleteBlob => None,
        _ => Some(RepositoryId(parts.number()?)),
    };
    let digest = match step {
        DueStep::RemoveRepository => None,
        _ => Some(parts.digest()?),
    };
    let (size_bytes, copies) = match (step, repository, digest) {
        (DueStep::PurgeManifest, Some(repository), Some(digest)) => {
            let deleted: Option<DeletedManifestRecord> =
                scan::load(view, &key::deleted_manifest(repository, &digest))?;
            (deleted.map_or(0, |deleted| deleted.manifest.size_bytes), 0)
        }
        (_, _, Some(digest)) => {
            // What one repository lets go of, another may need.
            let is_kept = step == DueStep::RemoveLink && is_referenced(view, &digest)?;
            blob(view, &digest)?.map_or((0, 0), |blob| {
                let copies = if is_kept { 0 } else { blob.holders.len() };
                (blob.size_bytes, copies as u64)
            })
        }
        _ => (0, 0),
    };
    Ok(Due {
        step,
        repository: match repository {
            Some(repository) => repository_name(view, repository)?,
            None => None,
        },
        digest,
        size_bytes,
        copies,
        since,
        due_at: since.plus_ms(wait_ms),
    })
}
