//! Finds the blobs that cannot be read from any node, and the images that need those blobs.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName, Tag};

use super::copies::{blob_groups, blobs_of_groups_after};
use super::repository_name;
use crate::ids::{NodeId, RepositoryId};
use crate::key::{self, Reader, Table};
use crate::placement::Topology;
use crate::resource::{self, SINGLETON};
use crate::scan;
use crate::view::{MetadataView, ViewError};
use crate::{bucket, codec, fill};

/// How many blobs have no live copy. Condemned blobs do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The number of blobs that no node holds, or whose object in the bucket is missing or corrupt. Blobs that are
    /// [`Unfilled`] do not count.
    pub lost_blobs: u64,
    /// The number of blobs whose only copies are on nodes that are down or in a lost region.
    pub unavailable_blobs: u64,
}

/// Counts the lost and the unavailable blobs, without reading individual blob records.
///
/// # Errors
/// [`ViewError`].
pub fn loss(view: &dyn MetadataView) -> Result<Loss, ViewError> {
    let topology = Topology::load(view)?;
    let mut loss = Loss {
        lost_blobs: bucket::damaged(view, None, bucket::DAMAGED_COUNTED_MAX)?.len() as u64,
        unavailable_blobs: 0,
    };
    for group in blob_groups(view)? {
        if group.holders.is_empty() {
            loss.lost_blobs += group.held.blobs;
        } else if topology.present_copies(&group.holders) == 0 {
            loss.unavailable_blobs += group.held.blobs;
        }
    }
    if let Some(unfilled) = unfilled(view, Unfilled::MARKS_COUNTED_MAX)? {
        loss.lost_blobs -= unfilled.blobs;
    }
    Ok(loss)
}

/// The blobs that a restore has yet to copy from its backup store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unfilled {
    /// The backup that is being restored.
    pub backup_id: String,
    /// The number of these blobs.
    pub blobs: u64,
    /// Their total size.
    pub bytes: u64,
}

impl Unfilled {
    /// The maximum number of [`fill::Absent`] marks that a status query reads. If there are more marks, the blobs whose
    /// marks were not read are counted as unfilled instead of lost.
    pub const MARKS_COUNTED_MAX: usize = 10_000;
}

/// Counts the blobs that a pending restore still has to copy, or returns `None` if no restore is pending. Blobs that
/// are marked as absent from the backup store are subtracted from the count, but only the first `marks_max` marks are
/// read.
///
/// # Errors
/// [`ViewError`].
pub fn unfilled(view: &dyn MetadataView, marks_max: usize) -> Result<Option<Unfilled>, ViewError> {
    let Some(pending) = resource::get::<fill::Pending>(view, SINGLETON)? else {
        return Ok(None);
    };
    let (mut blobs, mut bytes) = (0, 0);
    for group in blob_groups(view)?
        .iter()
        .filter(|one| one.holders.is_empty())
    {
        (blobs, bytes) = (blobs + group.held.blobs, bytes + group.held.bytes);
    }
    let marks = resource::list::<fill::Absent>(view, "", None, marks_max)?;
    for digest in marks.iter().flat_map(|mark| Digest::parse(&mark.name)) {
        // Check the blob again. Since it was marked as absent, a client may have pushed it, or garbage collection may
        // have condemned or deleted it.
        if let Some(blob) = super::blob(view, &digest)?
            && blob.holders.is_empty()
            && blob.condemned_since.is_none()
        {
            (blobs, bytes) = (blobs - 1, bytes - blob.size_bytes);
        }
    }
    Ok(Some(Unfilled {
        backup_id: pending.body.backup_id,
        blobs,
        bytes,
    }))
}

/// Returns a page of the blobs that [`loss`] and [`unfilled`] count, in digest order.
///
/// # Errors
/// [`ViewError`].
pub fn blobs_without_live_copy(
    view: &dyn MetadataView,
    after: Option<&Digest>,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    blobs_of_groups_after(view, after, limit, |topology, group| {
        topology.present_copies(&group.holders) == 0
    })
}

/// Returns the number of blobs that have no recorded copy on any of `nodes` or in the bucket.
///
/// # Errors
/// [`ViewError`].
pub fn blobs_outside(view: &dyn MetadataView, nodes: &[NodeId]) -> Result<u64, ViewError> {
    let groups = blob_groups(view)?.into_iter();
    let outside = groups.filter(|group| {
        !group
            .holders
            .iter()
            .any(|node| nodes.contains(node) || *node == NodeId::BUCKET)
    });
    Ok(outside.map(|group| group.held.blobs).sum())
}

/// An image as a client names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageName {
    /// The repository that contains the image.
    pub repository: RepositoryName,
    /// The image's tag, or `None` for a manifest that has no tag and is in no index.
    pub tag: Option<Tag>,
    /// The manifest that the tag points to.
    pub manifest: Digest,
}

impl std::fmt::Display for ImageName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.tag {
            Some(tag) => write!(f, "{}:{tag}", self.repository),
            None => write!(f, "{}@{}", self.repository, self.manifest),
        }
    }
}

/// Up to `limit` images that need a blob, directly or through an index.
///
/// # Errors
/// [`ViewError`].
pub fn images_with(
    view: &dyn MetadataView,
    blob: &Digest,
    limit: usize,
) -> Result<Vec<ImageName>, ViewError> {
    let mut next = parents(view, key::of_digest(Table::Edge, blob), limit)?;
    let mut seen: BTreeSet<_> = next.iter().copied().collect();
    let mut images = Vec::new();
    while let Some((id, manifest)) = next.pop().filter(|_| images.len() < limit) {
        let Some(repository) = repository_name(view, id)? else {
            continue;
        };
        let mut tags = scan::page(view, &key::tags_of(id, &manifest), None, limit, |key, _| {
            let mut parts = Reader::new(Table::TagOf, key)?;
            let (_repository, _digest) = (parts.number()?, parts.digest()?);
            Ok(Some(Some(codec::tag(parts.text()?)?)))
        })?;
        let indexes = parents(view, key::edges_of(&manifest, id), limit)?;
        if tags.is_empty() && indexes.is_empty() {
            tags.push(None);
        }
        next.extend(indexes.into_iter().filter(|index| seen.insert(*index)));
        images.extend(tags.into_iter().map(|tag| ImageName {
            repository: repository.clone(),
            tag,
            manifest,
        }));
    }
    images.truncate(limit);
    images.sort();
    Ok(images)
}

fn parents(
    view: &dyn MetadataView,
    edges: Vec<u8>,
    limit: usize,
) -> Result<Vec<(RepositoryId, Digest)>, ViewError> {
    scan::page(view, &edges, None, limit, |key, _| {
        let mut parts = Reader::new(Table::Edge, key)?;
        let _child = parts.digest()?;
        Ok(Some((RepositoryId(parts.number()?), parts.digest()?)))
    })
}
