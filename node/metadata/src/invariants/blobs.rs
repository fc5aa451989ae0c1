//! Blobs, links, counted copies and the work lists of garbage collection.

use oci::Digest;

use super::Checker;
use crate::ids::{LogTime, NodeId, RepositoryId};
use crate::key::{self, Table};
use crate::record::{BlobGroupRecord, BlobRecord, LinkRecord};
use crate::scan;
use crate::view::ViewError;

pub(super) fn check(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    blobs(checker)?;
    blob_indexes(checker)?;
    groups(checker)?;
    links(checker)?;
    link_indexes(checker)
}

fn blobs(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<BlobRecord>(Table::Blob, |checker, key, mut parts, blob| {
        let digest = parts.digest()?;
        holders(checker, key, &digest, &blob)?;
        let is_linked = blob.unlinked_since.is_none();
        checker.expect_first(
            key::links_of(&digest),
            "a blob is marked as unlinked although a repository links it, or is not marked \
             although no repository links it",
            key,
            move |_, link| Ok(link.is_some() == is_linked),
        )?;
        let agrees = blob.condemned_since.is_none() || blob.unlinked_since.is_some();
        checker.expect(
            agrees,
            "a blob is scheduled for deletion, but is not marked as unlinked",
            key,
        );
        if let Some(since) = blob
            .unlinked_since
            .filter(|_| blob.condemned_since.is_none())
        {
            let listed = key::unlinked_blob(since, &digest);
            checker.expect_key(
                &listed,
                "an unlinked blob is missing from the list of unlinked blobs",
                key,
            )?;
        }
        match blob.condemned_since {
            Some(since) => {
                let listed = key::condemned_blob(since, &digest);
                checker.expect_key(
                    &listed,
                    "a blob is scheduled for deletion, but is missing from the deletion queue",
                    key,
                )?;
            }
            None => {
                let rules = blob.rule_ids();
                let listed = key::grouped_blob(&rules, &blob.holders, Some(&digest));
                checker.expect_key(
                    &listed,
                    "a blob is missing from the index that groups blobs by placement rules and \
                     holders",
                    key,
                )?;
                let group = key::blob_group(&rules, &blob.holders);
                let group = checker.groups.entry(group).or_default();
                group.blobs += 1;
                group.bytes += blob.size_bytes;
            }
        }
        checker.totals.blobs += 1;
        checker.totals.blob_bytes += blob.size_bytes;
        Ok(())
    })
}

fn holders(
    checker: &mut Checker<'_>,
    key: &[u8],
    digest: &Digest,
    blob: &BlobRecord,
) -> Result<(), ViewError> {
    let ascending = blob.holders.is_sorted_by(|a, b| a < b);
    checker.expect(
        ascending,
        "a blob's list of holders is unsorted or contains duplicates",
        key,
    );
    for node in &blob.holders {
        let registered = checker.nodes.contains(node) || *node == NodeId::BUCKET;
        checker.expect(
            registered,
            "a blob is recorded on a node that is not registered",
            key,
        );
        let placement = key::placement(*node, digest);
        checker.expect_key(
            &placement,
            "a blob lists a node as its holder, but that node has no placement record for it",
            key,
        )?;
    }
    Ok(())
}

fn blob_indexes(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each(Table::Placement, |checker, key, mut parts| {
        let (node, digest) = (NodeId(parts.number()?), parts.digest()?);
        checker.expect_record(
            key::blob(&digest),
            "a node has a placement record for a blob that does not list the node as a holder",
            key,
            move |blob: BlobRecord| blob.holders.contains(&node),
        )?;
        if node == NodeId::BUCKET {
            let has_ticket = crate::query::object_ticket(checker.view, &digest).is_ok();
            checker.expect(
                has_ticket,
                "the record of a bucket object has no valid upload ticket",
                key,
            );
        }
        Ok(())
    })?;
    checker.each(Table::GroupedBlob, |checker, key, mut parts| {
        let (group, digest) = (key::read_group(&mut parts)?, parts.digest()?);
        let law = "a blob's record does not match its entry in the index that groups blobs by placement \
             rules and holders";
        checker.expect_record(key::blob(&digest), law, key, move |blob: BlobRecord| {
            (blob.rule_ids(), blob.holders) == group && blob.condemned_since.is_none()
        })
    })?;
    checker.each(Table::UnlinkedBlob, |checker, key, mut parts| {
        let (since, digest) = (LogTime(parts.number()?), parts.digest()?);
        let blob: Option<BlobRecord> = checker.load(&key::blob(&digest))?;
        let holds = blob.is_some_and(|blob| {
            blob.unlinked_since == Some(since) && blob.condemned_since.is_none()
        });
        checker.expect(
            holds,
            "an entry in the list of unlinked blobs does not match the blob's record",
            key,
        );
        Ok(())
    })?;
    checker.each(Table::CondemnedBlob, |checker, key, mut parts| {
        let (since, digest) = (LogTime(parts.number()?), parts.digest()?);
        let blob: Option<BlobRecord> = checker.load(&key::blob(&digest))?;
        let holds = blob.is_some_and(|blob| blob.condemned_since == Some(since));
        checker.expect(
            holds,
            "an entry in the blob deletion queue does not match the blob's record",
            key,
        );
        Ok(())
    })
}

fn groups(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<BlobGroupRecord>(Table::BlobGroup, |checker, key, _, group| {
        let counted = checker.groups.remove(key);
        let law = "the stored blob count or total size is wrong for a group of blobs that have the same \
             placement rules and holders";
        checker.expect(counted == Some(group), law, key);
        Ok(())
    })?;
    for key in std::mem::take(&mut checker.groups).into_keys() {
        checker.expect(
            false,
            "the stored blob count and total size are missing for a group of blobs that have the same placement rules \
             and holders",
            &key,
        );
    }
    Ok(())
}

fn links(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<LinkRecord>(Table::Link, |checker, key, mut parts, link| {
        let (repository, digest) = (RepositoryId(parts.number()?), parts.digest()?);
        checker.expect_repository(repository, key);
        checker.expect_key(
            &key::blob(&digest),
            "a repository links a blob that has no record",
            key,
        )?;
        let inverse = key::linked_by(&digest, repository);
        checker.expect_key(
            &inverse,
            "a blob link is missing from the index of links by digest",
            key,
        )?;
        let is_referenced = link.unreferenced_since.is_none();
        checker.expect_first(
            key::edges_of(&digest, repository),
            "a blob link is marked as unreferenced although a live or deleted manifest references \
             it, or is not marked although no manifest references it",
            key,
            move |view, edge| {
                let is_needed = edge.is_some()
                    || scan::first_key(view, &key::deleted_edges_of(&digest, repository))?
                        .is_some();
                Ok(is_referenced == is_needed)
            },
        )?;
        if let Some(since) = link.unreferenced_since {
            let listed = key::unreferenced_link(since, repository, &digest);
            checker.expect_key(
                &listed,
                "an unreferenced blob link is missing from the list of unreferenced links",
                key,
            )?;
        }
        Ok(())
    })
}

fn link_indexes(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each(Table::LinkedBy, |checker, key, mut parts| {
        let (digest, repository) = (parts.digest()?, RepositoryId(parts.number()?));
        let link = key::link(repository, &digest);
        checker.expect_key(
            &link,
            "the index of blob links by digest contains a link that does not exist",
            key,
        )
    })?;
    checker.each(Table::UnreferencedLink, |checker, key, mut parts| {
        let (since, repository, digest) = (
            LogTime(parts.number()?),
            RepositoryId(parts.number()?),
            parts.digest()?,
        );
        let link: Option<LinkRecord> = checker.load(&key::link(repository, &digest))?;
        let holds = link.is_some_and(|link| link.unreferenced_since == Some(since));
        checker.expect(
            holds,
            "an entry in the list of unreferenced blob links does not match the link's record",
            key,
        );
        Ok(())
    })
}
