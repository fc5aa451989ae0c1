//! What an import needs of the registry: blobs that are stored but not visible, and manifests ready to be published.

use std::sync::Arc;

use bytes::Bytes;
use metadata::command::{ManifestReference, Precondition, PutManifest};
use metadata::ids::NodeId;
use metadata::placement::Topology;
use oci::{Digest, MediaType, RepositoryName};

use crate::finish::Goal;
use crate::{BlobInfo, Caller, Chunk, Registry, RegistryError, Result, Seen, facts};

/// A parsed manifest.
pub struct Prepared {
    /// Without tags, and without the foreign layers.
    pub put: PutManifest,
    /// Layers that need not be here. Whoever has one adds it to the manifest's blobs, so that it is kept.
    pub foreign: Vec<Digest>,
}

impl Prepared {
    /// Makes the manifest keep a foreign layer.
    pub fn keep(&mut self, digest: Digest, size_bytes: u64) {
        self.put
            .facts
            .blobs
            .push(ManifestReference { digest, size_bytes });
    }
}

impl Registry {
    /// Refuses what a client would be refused.
    ///
    /// # Errors
    /// `ReadOnly`; `DeletesDisabled` with `deletes`.
    pub fn require_changes(&self, deletes: bool) -> Result<()> {
        if deletes {
            self.require_deletes()
        } else {
            self.require_writable()
        }
    }

    /// The node that takes [`Registry::stage_blob`] for a repository: this one where the placement rules allow it.
    ///
    /// # Errors
    /// `OwnerUnreachable`.
    pub fn staging_node(&self, repository: &RepositoryName) -> Result<NodeId> {
        self.owner_of_new(repository)
    }

    /// By how many bytes this node's share of `bytes` of new blobs exceeds its free space. An estimate that assumes
    /// equal shares: the uploads themselves decide.
    pub async fn space_lacking(&self, bytes: u64) -> u64 {
        let (Ok(usage), Ok(topology)) = (self.blobs.usage().await, self.look(Topology::load))
        else {
            return 0;
        };
        let up = topology.value.up();
        if usage.total_bytes == 0 || !up.contains(&self.log.node_id()) {
            return 0;
        }
        let nodes = up.len() as u64;
        let share = bytes / nodes * nodes.min(topology.value.copies.into());
        share.saturating_sub(usage.free_bytes.saturating_sub(usage.min_free_bytes))
    }

    /// Whether this node's disk can take a temporary file of this size.
    pub async fn has_room_for(&self, bytes: u64) -> bool {
        let usage = self
            .blobs
            .usage()
            .await
            .ok()
            .filter(|usage| usage.total_bytes > 0);
        usage.is_none_or(|usage| bytes <= usage.free_bytes.saturating_sub(usage.min_free_bytes))
    }

    /// Stores a blob with the copies that a push into `repository` would make, but in no repository. Only a hold keeps
    /// it from being collected.
    ///
    /// # Errors
    /// Those of [`Registry::push_blob`]; `OwnerUnreachable` on another node than [`Registry::staging_node`].
    pub async fn stage_blob(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
        chunk: Chunk,
    ) -> Result<()> {
        self.require_writable()?;
        let goal = Goal {
            caller: caller.clone(),
            repository: repository.clone(),
            digest: *digest,
            is_staged: true,
        };
        self.push_whole(goal, chunk).await.map(drop)
    }

    /// [`Registry::push_blob`] for what the cluster fetches by itself, which a read-only node stores too.
    ///
    /// # Errors
    /// Those of [`Registry::push_blob`].
    pub async fn fill_blob(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
        chunk: Chunk,
    ) -> Result<Seen<BlobInfo>> {
        let goal = Goal {
            caller: caller.clone(),
            repository: repository.clone(),
            digest: *digest,
            is_staged: false,
        };
        self.push_whole(goal, chunk).await
    }

    /// Checks a manifest as a push would.
    ///
    /// # Errors
    /// `ManifestTooLarge`, `ManifestInvalid`, `DigestInvalid`.
    pub fn prepare_manifest(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        media_type: &MediaType,
        body: Bytes,
    ) -> Result<Prepared> {
        let limit_bytes = self.options.manifest_max_bytes;
        if body.len() as u64 > limit_bytes {
            return Err(RegistryError::ManifestTooLarge { limit_bytes });
        }
        let parsed = facts::parse(Some(digest), Some(media_type), &body)?;
        Ok(Prepared {
            foreign: parsed.foreign.into_iter().collect(),
            put: PutManifest {
                repository: repository.clone(),
                digest,
                media_type: parsed.media_type,
                body,
                facts: parsed.facts,
                tags: Vec::new(),
                precondition: Precondition::None,
                allows_missing_manifests: false,
                left_out: Vec::new(),
                host: String::new(),
                source_time: None,
            },
        })
    }
}
