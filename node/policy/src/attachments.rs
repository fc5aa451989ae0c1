//! Keeps a pusher from hiding a signature. Pull rules let every reader fetch an attachment, but they would refuse the
//! same signatures inside a manifest that a runtime could run.

use metadata::{policy, query};
use oci::{Manifest, ManifestKind, MediaType, RepositoryName, Tag};
use registry::content::{ContentError, Result};

use crate::class::Class;
use crate::{Policies, Pull};

impl Policies {
    /// Returns [`ContentError::Denied`] if a push would move `tag` from an attachment to a manifest that is none, and the
    /// pusher must keep that attachment. Call this function only for a pusher who lacks the role `maintain`.
    pub async fn require_attachment(
        &self,
        (repository, tag): (&RepositoryName, &Tag),
        is_create_only: bool,
        (media_type, body): (Option<&MediaType>, &[u8]),
    ) -> Result<()> {
        let current = self.local.look(|view| {
            let is_guarded = is_create_only || policy::guards_attachments(view, repository, tag)?;
            Ok(query::tag(view, repository, tag)?.filter(|_| is_guarded))
        })?;
        let Some(current) = current else {
            return Ok(());
        };
        let pull = Pull {
            repository,
            digest: current.digest,
            upstream: None,
        };
        if !self.is_attachment(&pull).await? {
            return Ok(());
        }
        // The push itself reports why a manifest is invalid.
        let Ok(manifest) = Manifest::parse(media_type, body) else {
            return Ok(());
        };
        let is_attachment = if manifest.kind() == ManifestKind::Image {
            Class::of(self.source(), repository, manifest).await? == Class::Attachment
        } else {
            self.lists_only_attachments(&pull, manifest).await?
        };
        if is_attachment {
            return Ok(());
        }
        Err(ContentError::Denied(format!(
            "the push would make the tag {tag} hold more than signatures and other attachments, which needs the \
             role maintain"
        )))
    }
}
