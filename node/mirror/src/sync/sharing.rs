//! The images that a pull rule shares with image sets, imports and other rules.

use metadata::keep::{Deleter, Reason, Reasons};
use oci::{Digest, Reference, RepositoryName, Tag};

use super::worker::Worker;
use crate::Result;
use crate::copy::Copier;
use crate::selection::{self, History, Image};

impl Worker {
    /// Whether the rule has found the tag here, as somebody else had written it.
    pub(super) fn selects(&self, name: &RepositoryName, tag: &Tag) -> Result<bool> {
        self.local.look(
            |view| match Image::find(view, name, Reference::Tag(tag.clone()))? {
                Some(image) => image.lists(&self.local.subject),
                None => Ok(false),
            },
        )
    }

    pub(super) async fn note_selected(&self, name: &RepositoryName, tag: &Tag) -> Result<()> {
        let note = self.local.look(|view| {
            let Some(image) = Image::find(view, name, Reference::Tag(tag.clone()))? else {
                return Ok(None);
            };
            // Nearly always the rule has written it, which needs no history to tell.
            if image
                .selectors(&History::default())?
                .contains(&self.local.subject)
            {
                return Ok(None);
            }
            image.select(&self.local.subject, &History::load(view)?)
        })?;
        self.local.note_selections(note.as_slice()).await
    }

    pub(super) async fn note_left(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        tag: &Tag,
    ) -> Result<()> {
        let note = self.local.look(|view| {
            let image = Image::find(view, name, Reference::Tag(tag.clone()))?;
            image
                .filter(|_| !copier.only_compares)
                .map(|image| image.leave(&self.local.subject))
                .transpose()
        })?;
        self.local.note_selections(note.as_slice()).await
    }

    /// Whether something else keeps what the rule would prune. It then goes when that reason does.
    pub(super) async fn spares(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        reference: Reference,
        digest: Digest,
    ) -> Result<bool> {
        let Some(reason) = self.other_reason(name, &reference)? else {
            return Ok(false);
        };
        copier.warn(format!("{name} {reference} is not pruned"), reason);
        if !copier.only_compares {
            let has_lost_image = self.is_image_gone(copier, name, digest).await?;
            let note = self
                .local
                .look(|view| match Image::find(view, name, reference)? {
                    Some(image) => {
                        image.spare(&self.local.subject, has_lost_image, &History::default())
                    }
                    None => Ok(None),
                })?;
            self.local.note_selections(note.as_slice()).await?;
        }
        Ok(true)
    }

    fn other_reason(&self, name: &RepositoryName, reference: &Reference) -> Result<Option<String>> {
        self.local.look(|view| {
            let reasons = Reasons::of(view, name)?;
            let protection = match reference {
                Reference::Tag(tag) => reasons.protecting_tag(tag, Deleter::Pruning)?,
                Reference::Digest(digest) => {
                    reasons.protecting_manifest(*digest, Deleter::Pruning)?
                }
            };
            // An immutable tag fails the run instead.
            if let Some(set @ Reason::Set { .. }) = protection {
                return Ok(Some(format!("it is {set}")));
            }
            let image = Image::find(view, name, reference.clone())?;
            let selectors = image
                .map(|image| image.selectors(&History::default()))
                .transpose()?;
            let other = selectors
                .into_iter()
                .flatten()
                .find(|one| *one != self.local.subject);
            Ok(other.map(|other| format!("{} selects it", selection::describe(&other))))
        })
    }
}
