//! Keeps `import --prune` from deleting images that another import or a sync rule still selects, and records which
//! images this import selects.

use std::collections::BTreeSet;

use airgap::{Inventory, PrefixMap};
use metadata::imageset::Keepers;
use metadata::query::{self, browse};
use metadata::view::MetadataView;
use mirror::selection::{self, History, Image, Note, SET_PREFIX};
use oci::{Digest, Reference, RepositoryName};

use super::tags::TagChange;
use crate::Result;

/// Tracks which images one import selects, and finds other imports or sync rules that select the same images.
pub(super) struct Selector<'a> {
    view: &'a dyn MetadataView,
    history: History,
    /// The principal name of this signer's imports. All pattern-based imports of a signer count as one selection under
    /// this name, because they have the same source.
    subject: String,
    /// The name under which this selection is recorded: the image set's prefixed name, or `subject` for a pattern-based
    /// import.
    name: String,
}

impl<'a> Selector<'a> {
    /// Creates the selector. `set` is the image set's name, or empty if the snapshot selects images by patterns.
    pub(super) fn new(
        view: &'a dyn MetadataView,
        subject: String,
        set: &str,
    ) -> Result<Selector<'a>> {
        Ok(Selector {
            view,
            history: History::load(view)?,
            name: if set.is_empty() {
                subject.clone()
            } else {
                format!("{SET_PREFIX}{set}")
            },
            subject,
        })
    }

    /// Returns a description of another import or sync rule that selects the image, if any. The text is written to
    /// follow "because" in a warning.
    pub(super) fn other(
        &self,
        name: &RepositoryName,
        reference: Reference,
    ) -> Result<Option<String>> {
        let Some(image) = Image::find(self.view, name, reference)? else {
            return Ok(None);
        };
        let other = image
            .selectors(&self.history)?
            .into_iter()
            .find(|one| *one != self.name);
        Ok(other.map(|other| format!("{} selects the image", selection::describe(&other))))
    }

    /// Returns a record saying that this import would have pruned the image, but had to keep it. `kept` lists the
    /// manifests that were kept from pruning. `changes` must be sorted.
    pub(super) fn spare(
        &self,
        name: &RepositoryName,
        reference: &Reference,
        kept: &BTreeSet<(RepositoryName, Digest)>,
        changes: &[TagChange],
    ) -> Result<Option<Note>> {
        let is_moved = |tag| {
            let at = changes.binary_search_by(|one| (&one.repository, &one.tag).cmp(&(name, &tag)));
            at.is_ok_and(|at| changes[at].is_applied)
        };
        let digest = match reference {
            Reference::Tag(tag) => query::tag(self.view, name, tag)?.map(|record| record.digest),
            // If the manifest still has a tag after the import, it needs no record of its own, because it is pruned or
            // kept together with that tag.
            Reference::Digest(digest)
                if !browse::tags_of(self.view, name, digest, usize::MAX)?
                    .into_iter()
                    .all(is_moved) =>
            {
                None
            }
            Reference::Digest(digest) => Some(*digest),
        };
        let Some((image, digest)) = Image::find(self.view, name, reference.clone())?.zip(digest)
        else {
            return Ok(None);
        };
        Ok(image.spare(
            &self.name,
            kept.contains(&(name.clone(), digest)),
            &self.history,
        )?)
    }

    /// Finds the snapshot's images that someone else has already stored in this cluster, and returns records that mark
    /// them as also selected by this import. `changes` must be sorted.
    pub(super) fn confirm(
        &self,
        inventory: &Inventory,
        map: &PrefixMap,
        changes: &[TagChange],
    ) -> Result<Vec<Note>> {
        let (view, mut notes) = (self.view, Vec::new());
        let is_set = self.name != self.subject;
        for repository in &inventory.repositories {
            let name = map.apply(&repository.name)?;
            for tag in repository.tags.iter().map(|tag| &tag.name) {
                let Some(image) = Image::find(view, &name, Reference::Tag(tag.clone()))? else {
                    continue;
                };
                let at =
                    changes.binary_search_by(|one| (&one.repository, &one.tag).cmp(&(&name, tag)));
                notes.extend(match at.map(|at| changes[at].is_applied) {
                    Err(_) => image.select(&self.name, &self.history)?,
                    Ok(true) if is_set => image.carry_over(&self.subject, &self.history)?,
                    Ok(_) => None,
                });
            }
            // Untagged manifests only need records if an image set is involved, because only the import of a set prunes
            // manifests that the source still has. A pattern-based import selects untagged manifests only if it has no
            // tag filter.
            let sets = Keepers::of(view, &name)?;
            if !is_set && (sets.is_empty() || !inventory.selection.tags.is_empty()) {
                continue;
            }
            for manifest in &repository.manifests {
                if (is_set || sets.digest(manifest.digest)?.is_some())
                    && let Some(image) =
                        Image::find(view, &name, Reference::Digest(manifest.digest))?
                {
                    notes.extend(image.select(&self.name, &self.history)?);
                }
            }
        }
        Ok(notes)
    }
}
