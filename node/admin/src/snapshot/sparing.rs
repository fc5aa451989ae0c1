//! What `import --prune` spares for other selections, and what it records of its own.

use std::collections::BTreeSet;

use airgap::{Inventory, PrefixMap};
use metadata::imageset::Keepers;
use metadata::query::{self, browse};
use metadata::view::MetadataView;
use mirror::selection::{self, History, Image, Note, SET_PREFIX};
use oci::{Digest, Reference, RepositoryName};

use super::tags::TagChange;
use crate::Result;

/// The selection of one import.
pub(super) struct Selector<'a> {
    view: &'a dyn MetadataView,
    history: History,
    /// The subject of this signer's imports, which also stands for all its patterns: their source is the same.
    subject: String,
    /// The subject, or the set.
    name: String,
}

impl<'a> Selector<'a> {
    /// `set` is empty for a pattern.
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

    /// Another pattern or a sync rule that selects the image, in words that follow "because".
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
        Ok(other.map(|other| format!("{} selects it", selection::describe(&other))))
    }

    /// `kept` has the manifests that would have been pruned. `changes` are sorted.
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
            // It goes with its tag, or stays with it.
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

    /// The records for what the inventory lists and others have stored here. `changes` are sorted.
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
            // Only a set prunes a manifest that its source still has, and only a pattern without tags selects one.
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
