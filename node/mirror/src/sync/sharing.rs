//! Stops a sync rule from pruning images that image sets, imports or other rules still need.

use metadata::keep::{Deleter, Reason, Reasons};
use oci::{Digest, Reference, RepositoryName, Tag};

use super::worker::Worker;
use crate::copy::Copier;
use crate::selection::{self, History, Image};
use registry::content::Result;

impl Worker {
    /// Returns true if this rule is recorded as wanting a tag that another rule or import wrote.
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
            // Fast path: this rule usually wrote the tag itself, which can be checked without loading the import
            // history.
            if image
                .selectors(&History::default())?
                .contains(&self.local.subject)
            {
                return Ok(None);
            }
            image.select(&self.local.subject, &History::load(view)?)
        })?;
        selection::note_selections(&self.local, note.as_slice()).await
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
        selection::note_selections(&self.local, note.as_slice()).await
    }

    /// Returns true if an image set, import or other rule still needs an image that this rule would prune. The image is
    /// then marked for deletion once nothing needs it.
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
            selection::note_selections(&self.local, note.as_slice()).await?;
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
            // Only an image set defers pruning here. An immutable tag is reported as a failure of the run instead.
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
