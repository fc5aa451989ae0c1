//! Computes the content of a snapshot by comparing a consistent view of the state with what the destination already
//! has.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Deletion, File, Inventory, ManifestEntry, Repository, Selection, SetImage, TagEntry};
use metadata::placement::Topology;
use metadata::query::{self, Attachments};
use metadata::view::MetadataView;
use oci::{Digest, Platforms, RepositoryName, Tag, glob_matches};
use policy::block::Blocked;

use super::removals;
use super::select::{Selected, select, select_images};
use super::state::{Held, State};
use crate::{AdminError, Result};

/// The maximum number of repositories listed in one warning.
const NAMES_SHOWN: usize = 50;

/// The repositories and patterns to warn about after an export, grouped by cause.
#[derive(Default)]
pub(super) struct Notes {
    blocked: Vec<String>,
    /// The repositories of the images in `blocked`.
    pub(super) incomplete: Vec<String>,
    added: Vec<String>,
    lacking_platforms: Vec<String>,
    cached: Vec<String>,
    /// The patterns that matched no image, each prefixed with its flag (`--repos` or `--tags`).
    unmatched: Vec<String>,
}

impl Notes {
    pub(super) fn warnings(&self) -> Vec<String> {
        let topics = [
            (
                &self.blocked,
                "these images are left out, because they are blocked",
            ),
            (&self.unmatched, "no image is selected by these patterns"),
            (
                &self.cached,
                "images that are evicted from the pull-through cache count as deleted, so a later \
                 `snapshot import --prune` deletes them at the destination too. Use an image set \
                 to keep them. These repositories are cached",
            ),
            (
                &self.added,
                "this delta adds repositories that its base did not have",
            ),
            (
                &self.lacking_platforms,
                "the source lacks some of the selected platforms in these repositories",
            ),
        ];
        let line = |(names, topic): (&Vec<String>, &str)| {
            let (shown, rest) = names.split_at(names.len().min(NAMES_SHOWN));
            let rest = if rest.is_empty() {
                String::new()
            } else {
                format!(" and {} more", rest.len())
            };
            (!names.is_empty()).then(|| format!("{topic}: {}{rest}", shown.join(", ")))
        };
        topics.into_iter().filter_map(line).collect()
    }
}

pub(super) struct Cut<'a> {
    view: &'a dyn MetadataView,
    selection: &'a Selection,
    /// The patterns that have selected nothing so far.
    unmatched: Selection,
    /// The images to export, by repository, if an image set is exported.
    images: Option<BTreeMap<&'a RepositoryName, Vec<&'a SetImage>>>,
    platforms: &'a Platforms,
    notes: Notes,
    blocks: Blocked,
    base: &'a State,
    /// The manifests that the destination reported as missing.
    missing: BTreeSet<Digest>,
    next: State,
    repositories: Vec<Repository>,
    files: BTreeMap<Digest, u64>,
    /// The blobs that belong to manifests which the destination has reported as missing. The destination may lack these
    /// blobs too, but without the manifests it does not know their digests. The blobs are therefore sent again. A blob
    /// is not sent if it is also in `certain`, which means that the destination has another manifest that references
    /// it.
    doubtful: BTreeSet<Digest>,
    certain: BTreeSet<Digest>,
}

fn by_repository(set: &airgap::ImageSet) -> BTreeMap<&RepositoryName, Vec<&SetImage>> {
    let mut images = BTreeMap::<_, Vec<_>>::new();
    for image in &set.images {
        images.entry(&image.repository).or_default().push(image);
    }
    images
}

impl<'a> Cut<'a> {
    /// Fills in the repositories and files of `inventory`. Returns the state that the destination will have after the
    /// import, and notes for warnings.
    pub(super) fn run(
        view: &dyn MetadataView,
        inventory: &mut Inventory,
        base: &State,
        platforms: &Platforms,
    ) -> Result<(State, Notes)> {
        let missing = inventory.resent.iter().copied().collect();
        let mut names: BTreeSet<RepositoryName> = base.repositories.keys().cloned().collect();
        let images = inventory.imageset.as_ref().map(by_repository);
        if let Some(images) = &images {
            names.extend(images.keys().copied().cloned());
        } else {
            let existing = query::repositories(view, None, usize::MAX)?.into_iter();
            names.extend(existing.filter(|name| inventory.selection.has_repository(name)));
        }
        let mut cut = Cut {
            view,
            selection: &inventory.selection,
            unmatched: inventory.selection.clone(),
            images,
            platforms,
            notes: Notes::default(),
            blocks: Blocked::load(view)?,
            base,
            missing,
            next: State::default(),
            repositories: Vec::new(),
            files: BTreeMap::new(),
            doubtful: BTreeSet::new(),
            certain: BTreeSet::new(),
        };
        names
            .into_iter()
            .try_for_each(|name| cut.repository(name))?;
        for blob in &cut.doubtful - &cut.certain {
            cut.carry_blob(blob)?;
        }
        let added = cut.repositories.iter().filter(|one| {
            inventory.base.is_some()
                && inventory.imageset.is_none()
                && !one.manifests.is_empty()
                && base
                    .repositories
                    .get(&one.name)
                    .is_none_or(|held| held.manifests.is_empty())
        });
        cut.notes.added = added.map(|one| one.name.to_string()).collect();
        let flags = [
            ("--repos", &cut.unmatched.repositories),
            ("--tags", &cut.unmatched.tags),
        ];
        for (flag, patterns) in flags {
            cut.notes
                .unmatched
                .extend(patterns.iter().map(|one| format!("{flag} {one}")));
        }
        inventory.repositories = cut.repositories;
        inventory.files = cut
            .files
            .into_iter()
            .map(|(digest, size)| File { digest, size })
            .collect();
        cut.next.once_missing = &base.once_missing & &cut.next.blobs;
        Ok((cut.next, cut.notes))
    }

    fn repository(&mut self, name: RepositoryName) -> Result<()> {
        let nothing = Held::default();
        let before = self.base.repositories.get(&name).unwrap_or(&nothing);
        let is_selected = self.selection.has_repository(&name);
        let selected = if let Some(images) = &self.images {
            select_images(
                self.view,
                &name,
                images.get(&name).map_or(&[], Vec::as_slice),
                self.platforms,
            )?
        } else if is_selected {
            select(
                self.view,
                &name,
                self.selection,
                self.platforms,
                &before.left_out,
                &self.blocks,
            )?
        } else {
            Selected::default()
        };
        self.extend_missing(&name, before, &selected)?;
        let mut changes = Repository::new(name.clone());
        let kept = self.compare_tags(before, &selected, &mut changes)?;
        let repeated = self.children_of_sparse(before, &selected, &changes);
        for digest in &selected.order {
            let is_known = before.has(digest) && !repeated.contains(digest);
            changes
                .manifests
                .extend(self.manifest(digest, is_known, &selected)?);
        }
        self.note_selected(&name, &selected)?;
        if selected.absent > 0 && !self.platforms.is_all() {
            self.notes.lacking_platforms.push(name.to_string());
        }
        let mut after = Held {
            tags: selected.tags,
            left_out: selected.left_out,
            manifests: selected.manifests.into_keys().collect(),
            ..Held::default()
        };
        self.keep(&name, before, kept, &mut after)?;
        let removed = removals::track(self.view, &changes, before, &mut after)?;
        if is_selected {
            changes.removed =
                Some(removed).filter(|removed| !removed.is_empty() || !changes.deleted.is_empty());
        } else {
            after.former.extend(removed);
        }
        if !after.manifests.is_empty() || !after.tags.is_empty() || !after.former.is_empty() {
            self.next.repositories.insert(name, after);
        }
        self.repositories
            .extend(Some(changes).filter(|changes| !changes.is_empty()));
        Ok(())
    }

    fn note_selected(&mut self, name: &RepositoryName, selected: &Selected) -> Result<()> {
        self.notes.blocked.extend_from_slice(&selected.blocked);
        if !selected.blocked.is_empty() {
            self.notes.incomplete.push(name.to_string());
        }
        if selected.manifests.is_empty() {
            return Ok(());
        }
        self.unmatched
            .repositories
            .retain(|pattern| !glob_matches(pattern, name.as_str()));
        self.unmatched.tags.retain(|pattern| {
            !selected
                .tags
                .keys()
                .any(|tag| glob_matches(pattern, tag.as_str()))
        });
        if self.images.is_none() && mirror::cache::is_cached(self.view, name)? {
            self.notes.cached.push(name.to_string());
        }
        Ok(())
    }

    /// Returns the children of each sparse index that this snapshot sends or tags. An index is sparse if only some of
    /// its platforms are selected. Its children are sent again, because the destination cannot otherwise tell which of
    /// them were selected.
    fn children_of_sparse(
        &self,
        before: &Held,
        selected: &Selected,
        changes: &Repository,
    ) -> BTreeSet<Digest> {
        let (tagged, mut repeated) = (
            BTreeSet::from_iter(changes.tags.iter().map(|tag| tag.digest)),
            BTreeSet::new(),
        );
        for digest in selected.order.iter().rev() {
            let children = &selected.manifests[digest].1.manifests;
            let is_sent = !before.has(digest)
                || tagged.contains(digest)
                || repeated.contains(digest)
                || self.missing.contains(digest);
            if is_sent
                && children
                    .iter()
                    .any(|child| !selected.manifests.contains_key(child))
            {
                repeated.extend(children);
            }
        }
        repeated
    }

    /// Adds the children and attachments of missing images to `missing`. The destination has lost them together with
    /// the image, and cannot report their digests.
    fn extend_missing(
        &mut self,
        name: &RepositoryName,
        before: &Held,
        selected: &Selected,
    ) -> Result<()> {
        let referrers = selected
            .manifests
            .iter()
            .filter_map(|(digest, (record, _))| Some((*digest, record.subject?)));
        let tagged = selected
            .tags
            .iter()
            .filter_map(|(tag, digest)| Some((*digest, airgap::attached_to(tag)?)));
        let returning = referrers.chain(tagged).filter(|(digest, subject)| {
            before.has(digest) && !before.has(subject) && selected.manifests.contains_key(subject)
        });
        let reported = selected
            .order
            .iter()
            .copied()
            .filter(|digest| self.missing.contains(digest));
        let lost = query::closure(
            self.view,
            name,
            reported.chain(returning.map(|(digest, _)| digest)),
            Attachments::ALL,
            usize::MAX,
        )?;
        self.missing
            .extend(lost.manifests.iter().map(|(digest, ..)| digest));
        Ok(())
    }

    /// Adds the tags that were set or deleted since the base to `changes`. Returns the tags that the destination has
    /// but that are no longer selected.
    fn compare_tags(
        &self,
        before: &Held,
        selected: &Selected,
        changes: &mut Repository,
    ) -> Result<Vec<(Tag, Digest)>> {
        for (tag, digest) in &selected.tags {
            let is_lost = tag.attachment().is_some() && self.missing.contains(digest);
            let from = before.tags.get(tag).filter(|_| !is_lost);
            if from != Some(digest) || before.unsure_tags.contains_key(tag) {
                changes.tags.push(TagEntry {
                    name: tag.clone(),
                    digest: *digest,
                    from: from.copied().map(Box::new),
                });
            }
        }
        let mut kept = Vec::new();
        let earlier = before.unsure_tags.iter().chain(&before.tags);
        for (tag, from) in
            BTreeMap::from_iter(earlier.filter(|(tag, _)| !selected.tags.contains_key(tag)))
        {
            let is_attached = airgap::attached_to(tag)
                .is_some_and(|subject| selected.manifests.contains_key(&subject));
            if self.selection.has_repository(&changes.name)
                && (self.selection.has_tag(tag) || is_attached)
                && query::tag(self.view, &changes.name, tag)?.is_none()
            {
                changes.deleted.push(Deletion {
                    name: tag.clone(),
                    from: *from,
                });
            } else if before.tags.contains_key(tag) && self.images.is_none() {
                // When an image set is exported, a tag that is no longer selected is not recorded as kept. The
                // destination may prune an image that leaves the set, so the image must be sent again if it returns to
                // the set.
                kept.push((tag.clone(), *from));
            }
        }
        Ok(kept)
    }

    /// Adds a manifest and its blobs to the snapshot, skipping the ones that the destination already has. Returns the
    /// manifest's inventory entry, or `None` if the manifest is not sent.
    fn manifest(
        &mut self,
        digest: &Digest,
        is_known: bool,
        selected: &Selected,
    ) -> Result<Option<ManifestEntry>> {
        let (record, references) = &selected.manifests[digest];
        let is_missing = self.missing.contains(digest);
        // Even if the destination already has the manifest, send it again whenever one of its blobs is sent again. The
        // destination only checks the blobs of manifests that the snapshot lists.
        let mut is_carried = !is_known || is_missing;
        for blob in &references.blobs {
            self.next.blobs.insert(*blob);
            if !self.base.blobs.contains(blob) {
                self.carry_blob(*blob)?;
                is_carried = true;
            } else if is_missing {
                self.doubtful.insert(*blob);
            } else if is_known && !self.missing.is_empty() {
                self.certain.insert(*blob);
            }
        }
        if !is_carried {
            return Ok(None);
        }
        self.files.insert(*digest, record.size_bytes);
        Ok(Some(ManifestEntry {
            digest: *digest,
            media_type: record.media_type.clone(),
            repair: is_known && !is_missing,
            sparse: references
                .manifests
                .iter()
                .any(|child| !selected.manifests.contains_key(child)),
        }))
    }

    fn carry_blob(&mut self, digest: Digest) -> Result<()> {
        if !self.files.contains_key(&digest) {
            let blob = query::blob(self.view, &digest)?;
            let blob = blob.ok_or_else(|| {
                AdminError::Internal(format!("a manifest names the unknown blob {digest}"))
            })?;
            self.files.insert(digest, blob.size_bytes);
        }
        Ok(())
    }

    /// Records in `after` that the destination keeps the tags that are no longer selected. Their manifests and blobs
    /// are recorded too, if this cluster still knows them.
    fn keep(
        &mut self,
        name: &RepositoryName,
        before: &Held,
        kept: Vec<(Tag, Digest)>,
        after: &mut Held,
    ) -> Result<()> {
        let mut pending: Vec<Digest> = kept.iter().map(|(_, digest)| *digest).collect();
        after.tags.extend(kept);
        while let Some(digest) = pending.pop() {
            if !before.manifests.contains(&digest)
                || self.missing.contains(&digest)
                || !after.manifests.insert(digest)
            {
                continue;
            }
            let references = query::references(self.view, name, &digest)?.unwrap_or_default();
            let held = references
                .blobs
                .into_iter()
                .filter(|blob| self.base.blobs.contains(blob));
            self.next.blobs.extend(held);
            pending.extend(references.manifests);
            pending.extend(query::manifest_digests(self.view, name, Some(&digest))?);
        }
        Ok(())
    }
}

/// Fails if the snapshot has content from a repository that a placement rule restricts to certain regions.
pub(super) fn check_residency(view: &dyn MetadataView, inventory: &Inventory) -> Result<()> {
    let topology = Topology::load(view)?;
    let carried = inventory
        .repositories
        .iter()
        .filter(|repository| !repository.manifests.is_empty());
    for name in carried.map(|repository| &repository.name) {
        if let Some(terms) = topology
            .terms(topology.rule_of(name))
            .filter(|terms| !terms.regions.is_empty())
        {
            return Err(AdminError::Precondition(format!(
                "a placement rule confines {name} to {}; leave that repository out of the selection, or use \
                 --ignore-residency",
                terms.regions.join(", ")
            )));
        }
    }
    Ok(())
}
