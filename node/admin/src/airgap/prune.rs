//! Determines the manifests that `import --prune` deletes: those that the source no longer has and that nothing in this
//! cluster needs.

use std::collections::BTreeSet;

use airgap::{Inventory, PrefixMap, Repository};
use metadata::command::DeleteManifest;
use metadata::event;
use metadata::event::CACHE_SUBJECT_PREFIX;
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::query::{self, Attachments, browse};
use metadata::view::MetadataView;
use mirror::sync;
use oci::{Digest, Reference, RepositoryName};

use super::set_import::SetImport;
use super::sparing::Selector;
use super::tags::{Covered, TagChange};
use crate::Result;

pub(super) struct PrunePlan<'a> {
    pub(super) view: &'a dyn MetadataView,
    pub(super) inventory: &'a Inventory,
    /// The principal name under which this signer's imports are recorded.
    pub(super) subject: &'a str,
    /// The import's tag changes, sorted by repository and tag. They may already be committed.
    pub(super) tags: &'a [TagChange],
    pub(super) set: Option<&'a SetImport>,
    pub(super) selector: &'a Selector<'a>,
}

#[derive(Default)]
pub(super) struct Pruning {
    /// The manifests to delete, with indexes before their children.
    pub(super) doomed: Vec<DeleteManifest>,
    /// The manifests that were deleted at the source but are still needed in this cluster.
    pub(super) kept: BTreeSet<(RepositoryName, Digest)>,
    /// The manifests that are kept because something else, such as an image set or another import, still selects them.
    /// Each has the reason.
    pub(super) spared: Vec<(RepositoryName, Reference, String)>,
}

impl PrunePlan<'_> {
    pub(super) fn manifests(&self, map: &PrefixMap, covered: &Covered) -> Result<Pruning> {
        let mut pruning = Pruning::default();
        if self.inventory.base.is_some() {
            for repository in &self.inventory.repositories {
                self.repository(&map.apply(&repository.name)?, repository, &mut pruning)?;
            }
        } else {
            for (name, at) in covered {
                let listed = at.map(|at| &self.inventory.repositories[at]);
                self.repository(
                    name,
                    listed.unwrap_or(&Repository::new(name.clone())),
                    &mut pruning,
                )?;
            }
        }
        Ok(pruning)
    }

    fn repository(
        &self,
        name: &RepositoryName,
        listed: &Repository,
        pruning: &mut Pruning,
    ) -> Result<()> {
        let view = self.view;
        let tags = &self.tags[self.tags.partition_point(|tag| tag.repository < *name)..];
        let tags = Vec::from_iter(
            tags.iter()
                .take_while(|tag| tag.repository == *name)
                .filter(|tag| tag.is_applied),
        );
        let gone = self.gone(name, listed, &tags)?;
        let is_changed = |tag| {
            tags.binary_search_by_key(&&tag, |change| &change.tag)
                .is_ok()
        };
        // Collect the manifests that must stay. Their children and signatures are then kept too.
        let mut kept = Vec::from_iter(
            tags.iter()
                .filter_map(|tag| tag.wanted)
                .filter(|digest| gone.contains(digest)),
        );
        let reasons = Reasons::of(view, name)?.except_set(self.set.map_or("", |set| &set.name));
        let required = self.set.and_then(|set| set.required.get(name));
        for digest in &gone {
            let reference = Reference::Digest(*digest);
            if let Some(reason) = self.reason_to_spare(&reasons, name, digest)? {
                pruning.spared.push((name.clone(), reference, reason));
                kept.push(*digest);
            } else if required.is_some_and(|required| required.contains(digest))
                || !browse::tags_of(view, name, digest, usize::MAX)?
                    .into_iter()
                    .all(is_changed)
                || !query::referencing(view, name, digest, usize::MAX)?
                    .iter()
                    .all(|index| gone.contains(index))
                || self.is_local(name, digest)?
                || self.signs_local_image(name, digest, &gone)?
            {
                kept.push(*digest);
            }
        }
        let kept = BTreeSet::from_iter(self.closure(name, kept, Attachments::ALL)?);
        let doomed = &gone - &kept;
        let ordered = self
            .closure(name, doomed.iter().copied().collect(), Attachments::None)?
            .into_iter()
            .rev();
        pruning.kept.extend(
            kept.intersection(&gone)
                .map(|digest| (name.clone(), *digest)),
        );
        pruning.doomed.extend(
            ordered
                .filter(|digest| doomed.contains(digest))
                .map(|digest| DeleteManifest {
                    repository: name.clone(),
                    digest,
                }),
        );
        Ok(())
    }

    /// Returns the reason why a manifest must not be pruned, if any. The text is written to follow "because" in a
    /// warning.
    fn reason_to_spare(
        &self,
        reasons: &Reasons<'_>,
        name: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<String>> {
        let is_referrer = query::manifest(self.view, name, digest)?
            .is_some_and(|record| record.subject.is_some());
        Ok(
            match reasons.protecting_digest(*digest, Deleter::Pruning)? {
                Some(set @ Reason::Set { .. }) => Some(format!("the manifest is {set}")),
                _ if is_referrer && self.is_local(name, digest)? => {
                    Some("somebody else has stored it here".to_owned())
                }
                _ if self.set.is_some() => self.selector.other(name, Reference::Digest(*digest))?,
                _ => None,
            },
        )
    }

    /// Returns the manifests that the source has deleted, either as listed in the snapshot or as inferred from their
    /// absence.
    fn gone(
        &self,
        name: &RepositoryName,
        listed: &Repository,
        tags: &[&TagChange],
    ) -> Result<BTreeSet<Digest>> {
        let present = BTreeSet::from_iter(listed.manifests.iter().map(|manifest| &manifest.digest));
        let mut gone = match &listed.removed {
            Some(removed) => removed.clone(),
            None => {
                let untagged = tags
                    .iter()
                    .filter(|tag| tag.wanted.is_none())
                    .filter_map(|tag| tag.current);
                self.closure(
                    name,
                    untagged
                        .chain(listed.deleted.iter().map(|tag| tag.from))
                        .collect(),
                    Attachments::None,
                )?
            }
        };
        if self.inventory.base.is_none() {
            // Once the import is committed, the pruned tags no longer exist, so look up their images in the tag
            // history.
            let deleted = query::tags_deleted_by(self.view, name, self.subject)?
                .into_iter()
                .filter(|(tag, _)| self.inventory.selection.has_tag(tag));
            gone.extend(self.closure(
                name,
                deleted.map(|(_, digest)| digest).collect(),
                Attachments::None,
            )?);
            for digest in query::manifest_digests(self.view, name, None)?
                .into_iter()
                .filter(|digest| !present.contains(digest))
            {
                let subject =
                    query::manifest(self.view, name, &digest)?.and_then(|record| record.subject);
                let is_selected = (self.inventory.selection.tags.is_empty() && self.set.is_none())
                    || subject.is_some_and(|subject| present.contains(&subject));
                if is_selected && self.is_own(name, &digest)? == Some(true) {
                    gone.push(digest);
                }
            }
        }
        Ok(gone
            .into_iter()
            .filter(|digest| !present.contains(digest))
            .collect())
    }

    /// Returns true if the manifest is a referrer, and its subject is an image that exists in this cluster but is not
    /// in this full snapshot. Someone else may have stored that image, so the referrer's absence from the snapshot does
    /// not show that the source deleted it.
    fn signs_local_image(
        &self,
        name: &RepositoryName,
        digest: &Digest,
        gone: &BTreeSet<Digest>,
    ) -> Result<bool> {
        let Some(subject) =
            query::manifest(self.view, name, digest)?.and_then(|record| record.subject)
        else {
            return Ok(false);
        };
        Ok(self.inventory.base.is_none()
            && self.inventory.file(&subject).is_none()
            && !gone.contains(&subject)
            && query::manifest(self.view, name, &subject)?.is_some())
    }

    /// Returns whether an import by this signer stored the manifest. Returns `None` if the manifest does not exist or
    /// the audit log no longer shows who stored it.
    fn is_own(&self, name: &RepositoryName, digest: &Digest) -> Result<Option<bool>> {
        let Some(record) = query::manifest(self.view, name, digest)? else {
            return Ok(None);
        };
        Ok(event::principal_at(self.view, record.pushed_at)?.map(|writer| writer == self.subject))
    }

    /// Returns true if someone other than this signer stored the manifest. Returns false for a signature that a sync
    /// rule or the cache copied. Such a signature is pruned like an imported one when the source deletes it.
    fn is_local(&self, name: &RepositoryName, digest: &Digest) -> Result<bool> {
        let Some(record) = query::manifest(self.view, name, digest)? else {
            return Ok(false);
        };
        let is_copy = |writer: &str| {
            record.subject.is_some()
                && [sync::SUBJECT_PREFIX, CACHE_SUBJECT_PREFIX]
                    .iter()
                    .any(|prefix| writer.starts_with(prefix))
        };
        let writer = event::principal_at(self.view, record.pushed_at)?;
        Ok(writer.is_some_and(|writer| writer != self.subject && !is_copy(&writer)))
    }

    fn closure(
        &self,
        name: &RepositoryName,
        roots: Vec<Digest>,
        attachments: Attachments<'_>,
    ) -> Result<Vec<Digest>> {
        let closure = query::closure(self.view, name, roots, attachments, usize::MAX)?;
        Ok(closure
            .manifests
            .into_iter()
            .map(|(digest, ..)| digest)
            .collect())
    }
}
