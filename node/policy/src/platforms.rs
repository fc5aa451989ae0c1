//! Finds the platform images that a pull gives access to. A client that has cached a platform image requests only the
//! index, so the platform images must be checked when the index is pulled.

use std::collections::BTreeSet;

use metadata::query;
use oci::{Digest, Manifest, RepositoryName};
use registry::content::{Result, optional};

use crate::class::Class;
use crate::{Policies, Pull};

/// The maximum number of manifests that are checked for one index, including those in nested indexes.
pub(crate) const LISTED_MAX: usize = mirror::block::LISTED_MAX;

pub(crate) struct Platform {
    pub(crate) digest: Digest,
    pub(crate) is_stored: bool,
    /// True if a blocking scan rule refuses the pull until this image has been scanned. False if the scan might never
    /// happen, because the platform is missing from a sparse index or is fetched on demand by a cache.
    pub(crate) needs_scan: bool,
}

impl Policies {
    /// Returns the requested manifest if it is an image, or the images that it lists if it is an index. Returns `None`
    /// if the index lists more than [`LISTED_MAX`] manifests.
    pub(crate) async fn platforms(&self, pull: &Pull<'_>) -> Result<Option<Vec<Platform>>> {
        let (mut pending, mut seen, mut found) =
            (vec![(pull.digest, true)], BTreeSet::new(), Vec::new());
        // `is_delivered` is true if the client can get the manifest without another request to this registry. The rules
        // then have no later chance to check that manifest.
        while let Some((digest, is_delivered)) = pending.pop() {
            let one = Pull { digest, ..*pull };
            let record = self
                .local
                .look(|view| query::manifest(view, pull.repository, &digest))?;
            let is_stored = record.is_some();
            let class = if is_stored || is_delivered {
                optional(self.class(&one).await)?
            } else {
                None
            };
            match class {
                Some(Class::Artifact | Class::Attachment) => {}
                Some(Class::Image) | None => found.push(Platform {
                    digest,
                    is_stored,
                    needs_scan: is_delivered || (is_stored && pull.upstream.is_none()),
                }),
                Some(Class::Index) => {
                    let index = self.manifest(&one).await?;
                    let children = index.manifests().map(|child| {
                        (
                            child.digest,
                            index.embeds(&child.digest) || !child.urls.is_empty(),
                        )
                    });
                    pending.extend(children.filter(|child| seen.insert(*child)));
                    if seen.len() > LISTED_MAX {
                        return Ok(None);
                    }
                }
            }
        }
        found.reverse();
        Ok(Some(found))
    }

    /// Returns true if the manifest is an attachment, such as a signature, or an index that lists only attachments.
    /// Notation and oras store such an index under the referrers fallback tag.
    pub(crate) async fn is_attachment(&self, pull: &Pull<'_>) -> Result<bool> {
        let class = self.class(pull).await?;
        if class != Class::Index {
            return Ok(class == Class::Attachment);
        }
        self.lists_only_attachments(pull, self.manifest(pull).await?)
            .await
    }

    pub(crate) async fn lists_only_attachments(
        &self,
        pull: &Pull<'_>,
        index: Manifest,
    ) -> Result<bool> {
        if index.blobs().next().is_some() || index.manifests().count() > LISTED_MAX {
            return Ok(false);
        }
        for digest in Vec::from_iter(index.manifests().map(|child| child.digest)) {
            if optional(self.class(&Pull { digest, ..*pull }).await)? != Some(Class::Attachment) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the images from [`Policies::platforms`] that are stored here and can therefore be scanned.
    pub(crate) async fn images(
        &self,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<Vec<Digest>> {
        let pull = Pull {
            repository,
            digest,
            upstream: None,
        };
        let (platforms, mut seen) = (
            self.platforms(&pull).await?.into_iter().flatten(),
            BTreeSet::new(),
        );
        let stored = platforms.filter(|one| one.is_stored && seen.insert(one.digest));
        Ok(stored.map(|one| one.digest).collect())
    }
}
