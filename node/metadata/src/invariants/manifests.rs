//! Manifests, their references and referrers, tags and their history.

use std::collections::{BTreeMap, BTreeSet};

use oci::Digest;

use super::Checker;
use crate::codec::{self, Record as _};
use crate::ids::{LogIndex, RepositoryId};
use crate::key::{self, Table};
use crate::record::{
    ManifestRecord, ReferencesRecord, Referrer, RevisionRecord, TagChange, TagRecord,
};
use crate::scan;
use crate::view::{MetadataView, ViewError};

pub(super) fn check(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    manifests(checker)?;
    parts_of_manifests(checker)?;
    edges(checker)?;
    referrers(checker)?;
    tags(checker)?;
    tag_history(checker)?;
    tag_lists(checker)
}

fn manifests(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<ManifestRecord>(Table::Manifest, |checker, key, mut parts, record| {
        let (repository, digest) = (RepositoryId(parts.number()?), parts.digest()?);
        checker.expect_repository(repository, key);
        let size_bytes = record.size_bytes;
        checker.expect_row(
            key::manifest_body(repository, &digest),
            "the body of a manifest is missing, or has the wrong digest or size",
            key,
            move |_, row| {
                Ok(row.is_some_and(|(_, body)| {
                    body.len() as u64 == size_bytes
                        && Digest::of(digest.algorithm(), body) == digest
                }))
            },
        )?;
        if let Some(subject) = &record.subject {
            let media_type = record.media_type.clone();
            checker.expect_record(
                key::referrer(repository, subject, &digest),
                "a manifest has a subject, but its entry in the subject's referrers list is \
                 missing or wrong",
                key,
                move |referrer: Referrer| {
                    referrer.media_type == media_type && referrer.size_bytes == size_bytes
                },
            )?;
        }
        checker.expect_key(
            &key::references(repository, &digest),
            "a manifest has no record of its references",
            key,
        )?;
        checker.expect_row(
            key::deleted_manifest(repository, &digest),
            "a manifest is recorded as both live and deleted",
            key,
            |_, hidden| Ok(hidden.is_none()),
        )?;
        if let Some(since) = record.unneeded_since {
            let listed = key::unneeded_manifest(since, repository, &digest);
            checker.expect_key(
                &listed,
                "an unneeded manifest is missing from the list of unneeded manifests",
                key,
            )?;
        }
        need(checker, key, repository, &digest, &record)?;
        checker.totals.manifests += 1;
        checker.totals.manifest_bytes += record.size_bytes;
        Ok(())
    })
}

/// Nothing else says whether a manifest is needed, but a subject under review may not have told its referrers yet.
fn need(
    checker: &mut Checker<'_>,
    key: &[u8],
    repository: RepositoryId,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<(), ViewError> {
    let (digest, subject) = (*digest, record.subject);
    let is_marked_needed = record.unneeded_since.is_none();
    // Only the likeliest reason to keep the manifest is looked up in the batch: its subject, or a tag if it has no
    // subject. If that is absent, the others are looked up separately.
    let likeliest = subject.map_or_else(
        || key::tags_of(repository, &digest),
        |subject| key::manifest(repository, &subject),
    );
    checker.expect_first(
        likeliest,
        "a manifest is marked as unneeded although a tag, index or subject needs it, or is not \
         marked although nothing needs it",
        key,
        move |view, reason| {
            let is_needed = reason.is_some() || is_needed(view, repository, &digest, subject)?;
            let is_reviewed =
                |subject| scan::exists(view, &key::referrer_review(repository, &subject));
            Ok(is_marked_needed == is_needed || subject.map_or(Ok(false), is_reviewed)?)
        },
    )
}

fn is_needed(
    view: &dyn MetadataView,
    repository: RepositoryId,
    digest: &Digest,
    subject: Option<Digest>,
) -> Result<bool, ViewError> {
    for prefix in [
        key::edges_of(digest, repository),
        key::tags_of(repository, digest),
        key::deleted_edges_of(digest, repository),
    ] {
        if scan::first_key(view, &prefix)?.is_some() {
            return Ok(true);
        }
    }
    subject.map_or(Ok(false), |subject| exists(view, repository, &subject))
}

/// Whether the manifest is there or can be restored.
fn exists(
    view: &dyn MetadataView,
    repository: RepositoryId,
    digest: &Digest,
) -> Result<bool, ViewError> {
    Ok(scan::exists(view, &key::manifest(repository, digest))?
        || scan::exists(view, &key::deleted_manifest(repository, digest))?)
}

fn parts_of_manifests(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    for table in [Table::ManifestBody, Table::References] {
        checker.each(table, |checker, key, mut parts| {
            let (repository, digest) = (RepositoryId(parts.number()?), parts.digest()?);
            let law = "a manifest body or reference list belongs to no live or deleted manifest";
            checker.expect_row(
                key::manifest(repository, &digest),
                law,
                key,
                move |view, live| Ok(live.is_some() || exists(view, repository, &digest)?),
            )
        })?;
    }
    Ok(())
}

/// Every reference has an edge, and there are no more edges than references: so they are the same.
fn edges(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    let mut references = 0_u64;
    checker.each_record::<ReferencesRecord>(
        Table::References,
        |checker, key, mut parts, record| {
            let (repository, manifest) = (RepositoryId(parts.number()?), parts.digest()?);
            if !scan::exists(checker.view, &key::manifest(repository, &manifest))? {
                return Ok(());
            }
            for (named, kind) in record.edges() {
                checker.expect_row(
                    key::edge(&named, repository, &manifest),
                    "a manifest's reference is missing from the reference index, or has the wrong \
                     kind there",
                    key,
                    move |_, edge| Ok(edge.is_some_and(|(_, value)| value == kind.encode())),
                )?;
                references += 1;
            }
            for blob in &record.blobs {
                let link = key::link(repository, blob);
                checker.expect_key(
                    &link,
                    "a manifest references a blob that its repository does not link",
                    key,
                )?;
            }
            Ok(())
        },
    )?;
    let mut edges = 0_u64;
    checker.each(Table::Edge, |checker, key, mut parts| {
        let (_named, repository, manifest) = (
            parts.digest()?,
            RepositoryId(parts.number()?),
            parts.digest()?,
        );
        edges += 1;
        let manifest = key::manifest(repository, &manifest);
        checker.expect_key(
            &manifest,
            "the reference index contains an entry for a manifest that does not exist",
            key,
        )
    })?;
    let law = "the reference index has the wrong number of entries for live manifests";
    checker.expect(edges == references, law, &key::table(Table::Edge));
    Ok(())
}

fn referrers(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each(Table::Referrer, |checker, key, mut parts| {
        let (repository, subject, digest) = (
            RepositoryId(parts.number()?),
            parts.digest()?,
            parts.digest()?,
        );
        checker.expect_record(
            key::manifest(repository, &digest),
            "a referrers list contains a manifest that does not exist or has a different subject",
            key,
            move |manifest: ManifestRecord| manifest.subject == Some(subject),
        )
    })
}

fn tags(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<TagRecord>(Table::Tag, |checker, key, mut parts, record| {
        let repository = RepositoryId(parts.number()?);
        let tag = codec::tag(parts.text()?)?;
        let manifest = key::manifest(repository, &record.digest);
        checker.expect_key(
            &manifest,
            "a tag points to a manifest that does not exist",
            key,
        )?;
        let inverse = key::tag_of(repository, &record.digest, &tag);
        checker.expect_key(
            &inverse,
            "a tag is missing from the index of tags by digest",
            key,
        )?;
        checker.expect_record(
            key::tag_change(repository, &tag, record.index),
            "a tag's history lacks the change that set its current digest",
            key,
            move |change: TagChange| change.digest == Some(record.digest),
        )?;
        checker.totals.tags += 1;
        Ok(())
    })?;
    checker.each(Table::TagOf, |checker, key, mut parts| {
        let (repository, digest) = (RepositoryId(parts.number()?), parts.digest()?);
        let tag = codec::tag(parts.text()?)?;
        checker.expect_record(
            key::tag(repository, &tag),
            "the index of tags by digest contains a tag that does not point to that digest",
            key,
            move |record: TagRecord| record.digest == digest,
        )
    })
}

/// The newest change of a tag is its present state.
fn tag_history(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    // The changes of a tag come newest first, so the first one under each prefix is the newest.
    let mut previous = Vec::new();
    checker.each_record::<TagChange>(Table::TagHistory, |checker, key, mut parts, change| {
        let repository = RepositoryId(parts.number()?);
        let tag = codec::tag(parts.counted_text()?)?;
        if scan::exists(checker.view, &key::removed_repository(repository))? {
            return Ok(());
        }
        checker.expect_repository(repository, key);
        let history = key::tag_history(repository, &tag);
        if previous != history {
            previous = history;
            let ends = change.digest.map(|digest| TagRecord {
                digest,
                index: change.index,
            });
            checker.expect_row(
                key::tag(repository, &tag),
                "a tag does not match the latest change in its history",
                key,
                move |_, row| {
                    let record = row.map(|(key, value)| TagRecord::decode(key, value));
                    Ok(record.transpose()? == ends)
                },
            )?;
        }
        Ok(())
    })
}

fn has_forgotten_tags(checker: &Checker<'_>, repository: RepositoryId) -> Result<bool, ViewError> {
    let Some(name) = crate::query::repository_name(checker.view, repository)? else {
        return Ok(false);
    };
    Ok(crate::resource::get::<crate::query::Forgotten>(checker.view, name.as_str())?.is_some())
}

/// The revision of a list is the last entry after which a tag was there that had not been, or the reverse.
fn tag_lists(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    // The change read last, and by repository the newest one that changed its list. The history of a tag comes
    // newest first, so a change is judged when the one before it is read.
    let mut later: Option<(RepositoryId, String, TagChange)> = None;
    let mut newest = BTreeMap::<RepositoryId, LogIndex>::new();
    // Where old changes were forgotten, perhaps the one that is looked for.
    let mut trimmed = BTreeSet::new();
    let mut judge = |(repository, _, change): &(RepositoryId, String, TagChange),
                     earlier: Option<&TagChange>| {
        if earlier.is_none() && change.number > 1 {
            trimmed.insert(*repository);
            return;
        }
        let was_there = earlier.is_some_and(|earlier| earlier.digest.is_some());
        if change.digest.is_some() != was_there {
            let known = newest.entry(*repository).or_default();
            *known = change.index.max(*known);
        }
    };
    checker.each_record::<TagChange>(Table::TagHistory, |_, _, mut parts, change| {
        let repository = RepositoryId(parts.number()?);
        let this = (repository, parts.counted_text()?.to_owned(), change);
        if let Some(later) = &later {
            let is_same_tag = (later.0, &later.1) == (this.0, &this.1);
            judge(later, is_same_tag.then_some(&this.2));
        }
        later = Some(this);
        Ok(())
    })?;
    if let Some(later) = &later {
        judge(later, None);
    }
    let law = "the revision of a repository's tag list is missing, or does not match the last creation \
         or deletion of a tag";
    checker.each_record::<RevisionRecord>(Table::TagList, |checker, key, mut parts, record| {
        let repository = RepositoryId(parts.number()?);
        let changed_at = newest.get(&repository);
        let has_gaps = trimmed.contains(&repository) || has_forgotten_tags(checker, repository)?;
        let is_right = changed_at == Some(&record.changed_at)
            || has_gaps && changed_at <= Some(&record.changed_at);
        checker.expect(is_right, law, key);
        Ok(())
    })?;
    for repository in newest.keys() {
        // The list of a removed repository is gone at once, its history in pieces.
        if scan::exists(checker.view, &key::removed_repository(*repository))? {
            continue;
        }
        let key = key::of_repository(Table::TagList, *repository);
        checker.expect_key(&key, law, &key)?;
    }
    Ok(())
}
