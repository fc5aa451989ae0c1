//! Computes a snapshot from one view of the state and what the far side has.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Deletion, File, Inventory, ManifestEntry, Repository, Selection, TagEntry};
use metadata::placement::Topology;
use metadata::query::{self, Attachments};
use metadata::record::{ManifestRecord, ReferencesRecord};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};

use super::state::{Held, State};
use crate::{AdminError, Result};

/// What is selected of one repository.
#[derive(Default)]
struct Selected {
    tags: BTreeMap<Tag, Digest>,
    /// Children before their indexes.
    order: Vec<Digest>,
    /// With their records, so that each is read once.
    manifests: BTreeMap<Digest, (ManifestRecord, ReferencesRecord)>,
}

pub(super) struct Cut<'a> {
    view: &'a dyn MetadataView,
    selection: &'a Selection,
    base: State,
    /// Manifests that the far side reported missing.
    missing: BTreeSet<Digest>,
    next: State,
    repositories: Vec<Repository>,
    files: BTreeMap<Digest, u64>,
    /// Blobs of missing manifests, which the far side could not name. It has those that its other manifests need.
    doubtful: BTreeSet<Digest>,
    certain: BTreeSet<Digest>,
}

impl<'a> Cut<'a> {
    /// Fills the repositories and files of `inventory`, and returns what the far side will have.
    pub(super) fn run(
        view: &dyn MetadataView,
        inventory: &mut Inventory,
        mut base: State,
        missing: BTreeSet<Digest>,
    ) -> Result<State> {
        base.blobs.retain(|blob| !missing.contains(blob));
        let mut names: BTreeSet<RepositoryName> = base.repositories.keys().cloned().collect();
        let existing = query::repositories(view, None, usize::MAX)?.into_iter();
        names.extend(existing.filter(|name| inventory.selection.has_repository(name)));
        let mut cut = Cut {
            view,
            selection: &inventory.selection,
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
        inventory.repositories = cut.repositories;
        inventory.files = cut
            .files
            .into_iter()
            .map(|(digest, size)| File { digest, size })
            .collect();
        Ok(cut.next)
    }

    fn repository(&mut self, name: RepositoryName) -> Result<()> {
        let before = self.base.repositories.remove(&name).unwrap_or_default();
        let is_selected = self.selection.has_repository(&name);
        let selected = if is_selected {
            self.select(&name)?
        } else {
            Selected::default()
        };
        // The far side cannot name the children of an index that it lost.
        for digest in selected.order.iter().rev() {
            if self.missing.contains(digest) {
                self.missing.extend(&selected.manifests[digest].1.manifests);
            }
        }
        let mut changes = Repository::new(name.clone());
        for digest in &selected.order {
            let is_known = before.manifests.contains(digest);
            changes
                .manifests
                .extend(self.manifest(digest, is_known, &selected)?);
        }
        for (tag, digest) in &selected.tags {
            let from = before.tags.get(tag);
            if from != Some(digest) {
                changes.tags.push(TagEntry {
                    name: tag.clone(),
                    digest: *digest,
                    from: from.copied().map(Box::new),
                });
            }
        }
        let mut after = Held {
            tags: selected.tags,
            manifests: selected.manifests.into_keys().collect(),
        };
        let mut kept = Vec::new();
        for (tag, from) in before
            .tags
            .iter()
            .filter(|(tag, _)| !after.tags.contains_key(tag))
        {
            let is_attached =
                airgap::attached_to(tag).is_some_and(|subject| after.manifests.contains(&subject));
            if is_selected && (self.selection.has_tag(tag) || is_attached) {
                changes.deleted.push(Deletion {
                    name: tag.clone(),
                    from: *from,
                });
            } else {
                kept.push((tag.clone(), *from));
            }
        }
        self.keep(&name, &before, kept, &mut after)?;
        if !after.manifests.is_empty() || !after.tags.is_empty() {
            self.next.repositories.insert(name, after);
        }
        self.repositories
            .extend(Some(changes).filter(|changes| !changes.is_empty()));
        Ok(())
    }

    /// The selected tags with all that belongs to them: children, referrers and cosign's tags.
    fn select(&self, name: &RepositoryName) -> Result<Selected> {
        let view = self.view;
        let mut selected = Selected::default();
        let tags = query::tags_with_prefix(view, name, "")?.into_iter();
        selected
            .tags
            .extend(tags.filter(|(tag, _)| self.selection.has_tag(tag)));
        let (roots, attachments) = if self.selection.tags.is_empty() {
            (
                query::manifest_digests(view, name, None)?,
                Attachments::None,
            )
        } else {
            (selected.tags.values().copied().collect(), Attachments::ALL)
        };
        let closure = query::closure(view, name, roots, attachments, usize::MAX)?;
        selected.tags.extend(closure.tags);
        for (digest, record, references) in closure.manifests {
            selected.order.push(digest);
            selected.manifests.insert(digest, (record, references));
        }
        Ok(selected)
    }

    /// Carries what the far side lacks of a manifest, and returns its entry if that includes the manifest.
    fn manifest(
        &mut self,
        digest: &Digest,
        is_known: bool,
        selected: &Selected,
    ) -> Result<Option<ManifestEntry>> {
        let (record, references) = &selected.manifests[digest];
        let is_missing = self.missing.contains(digest);
        // It is sent again with a lost blob, so that the far side looks at that blob.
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

    /// Tags that have left the selection stay on the far side, with their content as far as this side still knows it.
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

/// Refuses content of repositories that a placement rule confines to regions.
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
                "a placement rule confines {name} to {}; leave it out with --repos, or use --ignore-residency",
                terms.regions.join(", ")
            )));
        }
    }
    Ok(())
}
