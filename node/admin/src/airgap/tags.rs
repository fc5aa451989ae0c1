//! Plans the tag changes of an import, and detects conflicts with changes made in this cluster.

use airgap::{Inventory, PrefixMap, Repository};
use metadata::command::{TagUpdate, TagUpdates};
use metadata::event::CACHE_SUBJECT_PREFIX;
use metadata::ids::Timestamp;
use metadata::policy::{self, Immutables};
use metadata::query;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};

use crate::Result;

/// How an import handles a tag that was also changed in this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// Abort the whole import.
    Fail,
    /// Leave the tag as it is.
    Skip,
    /// Overwrite the local change with the tag from the archive.
    Overwrite,
}

/// A tag that differs between this cluster and the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagChange {
    /// The local repository name, after `--map` has been applied.
    pub repository: RepositoryName,
    /// The tag.
    pub tag: Tag,
    /// The digest that the tag points to now, or `None` if the tag does not exist.
    pub current: Option<Digest>,
    /// The digest that the tag has in the archive, or `None` if the source deleted the tag.
    pub wanted: Option<Digest>,
    /// True if the tag was changed in this cluster, or is immutable here. Always false for a deletion when pruning is
    /// off.
    pub is_conflict: bool,
    /// True if the import applies this change. False for a conflict that is not overwritten, and for a deletion when
    /// pruning is off.
    pub is_applied: bool,
    /// The time at which the tag was set at the source, if known.
    pub source_time: Option<Timestamp>,
}

/// The local repositories that match a full snapshot's selection. Each has its index in the inventory, or `None` if the
/// snapshot does not list it.
pub(super) type Covered = Vec<(RepositoryName, Option<usize>)>;

pub(super) struct TagPlan<'a> {
    pub(super) view: &'a dyn MetadataView,
    /// The principal name under which this signer's earlier imports were recorded.
    pub(super) subject: Option<&'a str>,
    pub(super) on_conflict: OnConflict,
    pub(super) prune: bool,
    /// True if the snapshot contains an image set. Only image sets say which registry their images come from, so only
    /// they can overwrite cached tags without a conflict.
    pub(super) is_set: bool,
    pub(super) tag_unix_ms: &'a [u64],
}

impl TagPlan<'_> {
    pub(super) fn changes(
        &self,
        inventory: &Inventory,
        map: &PrefixMap,
        covered: &Covered,
    ) -> Result<Vec<TagChange>> {
        let count = inventory
            .repositories
            .iter()
            .map(|one| one.tags.len() + one.deleted.len())
            .sum();
        let (mut changes, mut times) = (Vec::with_capacity(count), self.tag_unix_ms.iter());
        for repository in &inventory.repositories {
            let name = map.apply(&repository.name)?;
            for tag in &repository.tags {
                let source_time = times.next().filter(|ms| **ms > 0).map(|ms| Timestamp(*ms));
                let change =
                    self.change(&name, &tag.name, tag.from.as_deref(), Some(tag.digest))?;
                changes.extend(change.map(|change| TagChange {
                    source_time,
                    ..change
                }));
            }
            for tag in &repository.deleted {
                changes.extend(self.change(&name, &tag.name, Some(&tag.from), None)?);
            }
        }
        for (name, at) in covered {
            self.add_leftovers(
                inventory,
                name,
                at.map(|at| &inventory.repositories[at]),
                &mut changes,
            )?;
        }
        changes.sort_unstable_by(|a, b| (&a.repository, &a.tag).cmp(&(&b.repository, &b.tag)));
        Ok(changes)
    }

    /// For a full snapshot, adds a deletion for each selected tag that this signer imported earlier and that the
    /// snapshot no longer contains.
    fn add_leftovers(
        &self,
        inventory: &Inventory,
        name: &RepositoryName,
        listed: Option<&Repository>,
        changes: &mut Vec<TagChange>,
    ) -> Result<()> {
        let is_sparse =
            listed.is_some_and(|listed| listed.manifests.iter().any(|manifest| manifest.sparse));
        let listed = listed.map_or(&[][..], |listed| &listed.tags);
        for (tag, _) in query::tags_with_prefix(self.view, name, "")? {
            let is_listed = listed
                .binary_search_by_key(&&tag, |entry| &entry.name)
                .is_ok();
            let is_attached =
                airgap::attached_to(&tag).is_some_and(|subject| inventory.file(&subject).is_some());
            // Keep the signature tag of a platform that the export excluded. The snapshot lacks this tag because the
            // platform was not selected, not because the source deleted the tag.
            if is_sparse
                && !is_attached
                && let Some(subject) = airgap::attached_to(&tag)
                && !query::referencing(self.view, name, &subject, 1)?.is_empty()
            {
                continue;
            }
            if !is_listed
                && (inventory.selection.has_tag(&tag) || is_attached)
                && self.is_own(name, &tag)?
            {
                changes.extend(self.change(name, &tag, None, None)?);
            }
        }
        Ok(())
    }

    fn change(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        from: Option<&Digest>,
        wanted: Option<Digest>,
    ) -> Result<Option<TagChange>> {
        let current = query::tag(self.view, repository, tag)?.map(|record| record.digest);
        if current == wanted {
            return Ok(None);
        }
        let is_wanted = wanted.is_some() || self.prune;
        let is_immutable = current.is_some()
            && policy::immutable_by(&policy::matching::<Immutables>(self.view, repository)?, tag)
                .is_some();
        let is_conflict = is_wanted
            && (is_immutable
                || (current.as_ref() != from && !self.may_change(repository, tag, wanted)?));
        Ok(Some(TagChange {
            repository: repository.clone(),
            tag: tag.clone(),
            current,
            wanted,
            is_conflict,
            source_time: None,
            is_applied: is_wanted
                && !is_immutable
                && (!is_conflict || self.on_conflict == OnConflict::Overwrite),
        }))
    }

    /// Returns true if the import may change the tag without a conflict. This is the case if the same signer last
    /// changed the tag, or if an image set replaces a tag written by the pull-through cache.
    fn may_change(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        wanted: Option<Digest>,
    ) -> Result<bool> {
        let last = query::tag_history(self.view, repository, tag, 1)?.pop();
        let is_cached = last.is_some_and(|last| last.subject.starts_with(CACHE_SUBJECT_PREFIX));
        Ok((is_cached && wanted.is_some() && self.is_set) || self.is_own(repository, tag)?)
    }

    /// Returns true if the tag was last changed by an import from this signer.
    fn is_own(&self, repository: &RepositoryName, tag: &Tag) -> Result<bool> {
        let last = query::tag_history(self.view, repository, tag, 1)?;
        Ok(last
            .first()
            .is_some_and(|change| Some(change.subject.as_str()) == self.subject))
    }
}

/// Converts the changes that will be applied to tag updates, grouped by repository. `changes` must be sorted by
/// repository.
pub(super) fn updates(changes: &[TagChange]) -> Vec<TagUpdates> {
    let of_repository = |changes: &[TagChange]| {
        let applied = changes.iter().filter(|change| change.is_applied);
        let tags: Vec<_> = applied
            .map(|change| TagUpdate {
                tag: change.tag.clone(),
                digest: change.wanted,
                exists: change.current.is_some(),
                source_time: change.source_time,
            })
            .collect();
        let repository = changes.first()?.repository.clone();
        (!tags.is_empty()).then_some(TagUpdates { repository, tags })
    };
    changes
        .chunk_by(|a, b| a.repository == b.repository)
        .filter_map(of_repository)
        .collect()
}
