//! Computes which manifests are deleted, and how many bytes are freed, by a retention plan.

use std::collections::{HashMap, HashSet};

use metadata::keep::Reasons;
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};

use super::plan::{Plan, YIELDING};

#[derive(Default)]
pub(super) struct Freed {
    /// The manifests to be deleted. These are the expired untagged images, and the manifests that nothing references
    /// once the plan's tags and indexes are deleted.
    pub(super) manifests: Vec<Digest>,
    /// Pairs of a deleted index and one of its platform manifests that is kept.
    pub(super) unlisted: Vec<(Digest, Digest)>,
    pub(super) bytes: u64,
    /// The total size of the blobs that the deleted manifests reference, but that are kept because other images or
    /// repositories still use them.
    pub(super) shared_bytes: u64,
}

/// Computes the manifests and bytes that a plan frees. As in the state machine, an object is deleted once everything
/// that references it has been deleted.
pub(super) fn freed(
    view: &dyn MetadataView,
    name: &RepositoryName,
    plan: &Plan,
) -> Result<Freed, ViewError> {
    let mut freed = Freed::default();
    let mut pending = plan.roots();
    if pending.is_empty() {
        return Ok(freed);
    }
    let reasons = Reasons::of(view, name)?;
    let staying = plan.decisions.iter().filter(|one| !one.is_deleted);
    let tagged = HashSet::<Digest>::from_iter(staying.map(|one| one.digest));
    // For each manifest, the number of remaining indexes that list it. Each number is queried once and then
    // decremented, because the query is slow if very many indexes list the same manifest.
    let mut indexes_left = HashMap::<Digest, usize>::new();
    let count_indexes =
        |digest: &Digest| query::referencing(view, name, digest, usize::MAX).map(|all| all.len());
    let mut tried = HashSet::new();
    let mut gone = HashSet::new();
    let mut released = HashMap::<Digest, usize>::new();
    while let Some(digest) = pending.pop() {
        let is_listed = match indexes_left.get(&digest) {
            Some(left) => *left > 0,
            None => !query::referencing(view, name, &digest, 1)?.is_empty(),
        };

        if is_listed
            || tagged.contains(&digest)
            || gone.contains(&digest)
            || (reasons.has_sets() && !tried.insert(digest))
            || reasons.protecting_digest(digest, YIELDING)?.is_some()
        {
            continue;
        }
        gone.insert(digest);
        freed.manifests.push(digest);
        let references = query::references(view, name, &digest)?.unwrap_or_default();
        let mut counted = HashSet::new();
        for listed in references
            .manifests
            .into_iter()
            .filter(|listed| counted.insert(*listed))
        {
            let left = match indexes_left.get(&listed) {
                Some(left) => *left,
                None => count_indexes(&listed)?,
            };
            indexes_left.insert(listed, left.saturating_sub(1));
            freed.unlisted.push((digest, listed));
            pending.push(listed);
        }
        for blob in HashSet::<Digest>::from_iter(references.blobs) {
            *released.entry(blob).or_default() += 1;
        }
    }
    freed.unlisted.retain(|(_, listed)| !gone.contains(listed));
    freed.count_bytes(view, name, released)?;
    Ok(freed)
}

impl Freed {
    /// Adds each blob's size to either the freed or the shared bytes. `released` maps each blob to the number of
    /// deleted manifests that reference it.
    fn count_bytes(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        released: HashMap<Digest, usize>,
    ) -> Result<(), ViewError> {
        for (digest, count) in released {
            let size_bytes = query::blob(view, &digest)?.map_or(0, |blob| blob.size_bytes);
            if query::referencing(view, name, &digest, count + 1)?.len() <= count
                && !query::is_linked_by(view, &digest, |other| other != name)?
            {
                self.bytes += size_bytes;
            } else {
                self.shared_bytes += size_bytes;
            }
        }
        Ok(())
    }
}
