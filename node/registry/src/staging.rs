//! Support for imports: stores blobs without making them visible, and prepares manifests to be published later.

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
    /// The command that stores the manifest. It does not include tags or foreign layers yet.
    pub put: PutManifest,
    /// The manifest's foreign layers, which the registry need not store. If the import contains such a layer, call
    /// [`Prepared::keep`] to protect it from garbage collection.
    pub foreign: Vec<Digest>,
}

impl Prepared {
    /// Adds a foreign layer to the manifest's references, so that garbage collection keeps the layer.
    pub fn keep(&mut self, digest: Digest, size_bytes: u64) {
        self.put
            .facts
            .blobs
            .push(ManifestReference { digest, size_bytes });
    }
}

impl Registry {
    /// Checks that the registry accepts writes and, if `deletes` is true, deletions.
    ///
    /// # Errors
    /// Returns `ReadOnly` or `DeletesDisabled`, as for a client's request.
    pub fn require_changes(&self, deletes: bool) -> Result<()> {
        if deletes {
            self.require_deletes()
        } else {
            self.require_writable()
        }
    }

    /// Returns the node on which to call [`Registry::stage_blob`] for `repository`. That is this node, if the placement
    /// rules allow it.
    ///
    /// # Errors
    /// Returns `OwnerUnreachable` if no suitable node is reachable.
    pub fn staging_node(&self, repository: &RepositoryName) -> Result<NodeId> {
        self.owner_of_new(repository)
    }

    /// Estimates how many bytes of disk space this node would lack if the cluster stored `bytes` of new blobs. The
    /// estimate assumes that the copies are spread evenly over the nodes, so it does not guarantee that the uploads
    /// succeed.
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
        let free_bytes = usage
            .free_bytes
            .saturating_add(self.displaceable_bytes().await);
        share.saturating_sub(free_bytes.saturating_sub(usage.min_free_bytes))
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

    /// Stores and replicates a blob as a push to `repository` would, but does not add it to the repository. The caller
    /// must have a garbage collection hold open, or the blob may be deleted.
    ///
    /// # Errors
    /// Returns the same errors as [`Registry::push_blob`], and `OwnerUnreachable` if this node is not the
    /// [`Registry::staging_node`].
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

    /// Stores a blob that the cluster itself fetched from another registry. Unlike [`Registry::push_blob`], this also
    /// works on a read-only node.
    ///
    /// # Errors
    /// Returns the same errors as [`Registry::push_blob`], except `ReadOnly`.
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
        let limit_bytes = self.options.get().manifest_max_bytes;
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
