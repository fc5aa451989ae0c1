//! Detects images that lack an intact layer, so that a push repairs them instead of skipping them.

use metadata::command::PutManifest;
use metadata::fill;
use metadata::query::{self, Attachments};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName};
use replication::COMMIT_TIMEOUT;

use crate::error::RegistryError;
use crate::{Caller, Freshness, Registry, Result};

/// The maximum number of manifests below an index that are checked.
const PLATFORMS_MAX: usize = 256;

impl Registry {
    /// Returns true if a blob of this manifest, or of a platform below it, is unreadable as
    /// [`Registry::is_unreadable`] defines it.
    pub async fn has_unreadable_blob(
        &self,
        repository: &RepositoryName,
        manifest: &Digest,
    ) -> Result<bool> {
        let closure = self.look(|view| {
            query::closure(
                view,
                repository,
                [*manifest],
                Attachments::None,
                PLATFORMS_MAX,
            )
        })?;
        for (_, _, references) in closure.value.manifests {
            for blob in references.blobs {
                if self.is_unreadable(&blob).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Fails if a manifest references a blob of its repository that only an upload can repair.
    pub(crate) async fn require_intact(&self, manifests: &[PutManifest]) -> Result<()> {
        for put in manifests {
            for blob in &put.facts.blobs {
                if self.needs_repair(&blob.digest).await? {
                    Box::pin(self.require_repaired(&put.repository, &blob.digest)).await?;
                }
            }
        }
        Ok(())
    }

    async fn require_repaired(&self, repository: &RepositoryName, digest: &Digest) -> Result<()> {
        // The client may just have uploaded the blob through another node.
        let caller = Caller::until(runtime::now() + COMMIT_TIMEOUT);
        self.refresh(&caller, Freshness::Current).await?;
        // Other errors cover a blob that the repository does not link, and one that a restore will still copy.
        let is_own = |view: &dyn MetadataView| {
            Ok(query::linked_blob(view, repository, digest)?.is_some()
                && !fill::is_unfilled(view, digest)?)
        };
        if self.look(is_own)?.value && self.needs_repair(digest).await? {
            return Err(RegistryError::ReferenceDamaged(*digest));
        }
        Ok(())
    }
}
