//! Determines which blobs and manifests of an import are missing from the cluster.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Inventory, ManifestEntry, Selection};
use metadata::command::{ManifestReference, PutManifest};
use metadata::ids::RuleId;
use metadata::placement::Topology;
use metadata::query;
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName};
use registry::Prepared;

use super::Snapshots;
use super::bases::is_confined;
use super::quotas::Demand;
use crate::Result;

/// A blob that the archive has and the cluster lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeededBlob {
    /// The blob's digest.
    pub digest: Digest,
    /// The blob's size in bytes.
    pub size_bytes: u64,
    /// The repository whose placement rule decides where the blob is stored.
    pub repository: RepositoryName,
    /// The address of the node to upload the blob to, or `None` for this node.
    pub grpc_address: Option<String>,
}

pub(super) struct Content<'a> {
    inventory: &'a Inventory,
    /// The repositories that the snapshot's signer may write to. A blob that is not in the archive can only be reused
    /// from these repositories, so that knowing a digest gives no access to other people's blobs.
    scope: &'a Selection,
    topology: Topology,
    /// The blobs that have no readable intact copy. See [`Snapshots::damaged`].
    damaged: BTreeSet<Digest>,
    /// The manifests that have already been checked in the current repository.
    seen: BTreeSet<Digest>,
    /// The blobs already checked in the current repository, with their declared sizes. This avoids checking shared
    /// layers repeatedly.
    checked: BTreeSet<(Digest, u64)>,
    pub(super) needed: BTreeMap<(Digest, RuleId), NeededBlob>,
    /// The required digests that are neither in the cluster nor in the archive.
    pub(super) missing: BTreeSet<Digest>,
    pub(super) demand: Demand,
}

impl<'a> Content<'a> {
    pub(super) fn new(
        inventory: &'a Inventory,
        scope: &'a Selection,
        topology: Topology,
        damaged: BTreeSet<Digest>,
    ) -> Content<'a> {
        Content {
            inventory,
            scope,
            topology,
            damaged,
            seen: BTreeSet::new(),
            checked: BTreeSet::new(),
            needed: BTreeMap::new(),
            missing: BTreeSet::new(),
            demand: Demand::default(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.needed.is_empty() && self.missing.is_empty()
    }

    /// Records which of the manifest's blobs and children are missing. Returns the command that stores the manifest, or
    /// `None` if it does not need to be stored.
    pub(super) fn check_manifest(
        &mut self,
        view: &dyn MetadataView,
        entry: &ManifestEntry,
        mut prepared: Prepared,
    ) -> Result<Option<PutManifest>> {
        if entry.repair && query::manifest(view, &prepared.put.repository, &entry.digest)?.is_none()
        {
            return Ok(None);
        }
        for digest in std::mem::take(&mut prepared.foreign) {
            let size_bytes = match self.inventory.carried(&digest) {
                Some(file) => Some(file.size),
                None if self.may_reuse(view, &digest)? => {
                    query::blob(view, &digest)?.map(|blob| blob.size_bytes)
                }
                None => None,
            };
            size_bytes
                .into_iter()
                .for_each(|size_bytes| prepared.keep(digest, size_bytes));
        }
        let mut put = prepared.put;
        put.allows_missing_manifests = entry.sparse;
        if entry.sparse {
            // If an index is exported with only some of its platforms, the snapshot always includes all the selected
            // children. A child that has not been seen so far was therefore left out on purpose.
            let children = put.facts.manifests.iter().map(|child| child.digest);
            put.left_out = children
                .filter(|child| !self.seen.contains(child))
                .collect();
        }
        for blob in &put.facts.blobs {
            if self.checked.insert((blob.digest, blob.size_bytes)) {
                self.check_blob(view, &put.repository, blob)?;
            }
        }
        for child in put.facts.manifests.iter().filter(|_| !entry.sparse) {
            self.require_manifest(view, &put.repository, &child.digest)?;
        }
        self.seen.insert(put.digest);
        self.demand.add(view, &put)?;
        Ok(query::manifest(view, &put.repository, &put.digest)?
            .is_none()
            .then_some(put))
    }

    /// Checks that each manifest in `tagged` is in the archive or in the repository. Call this after all manifests of
    /// the repository have been checked.
    pub(super) fn finish_repository<'d>(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        mut tagged: impl Iterator<Item = &'d Digest>,
    ) -> Result<()> {
        tagged.try_for_each(|digest| self.require_manifest(view, name, digest))?;
        self.seen.clear();
        self.checked.clear();
        Ok(())
    }

    fn require_manifest(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        digest: &Digest,
    ) -> Result<()> {
        if !self.seen.contains(digest) && query::manifest(view, name, digest)?.is_none() {
            self.missing.insert(*digest);
        }
        Ok(())
    }

    fn check_blob(
        &mut self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        blob: &ManifestReference,
    ) -> Result<()> {
        let (digest, rule) = (blob.digest, self.topology.rule_of(repository));
        let (stored, carried) = (query::blob(view, &digest)?, self.inventory.carried(&digest));
        let size = carried
            .map(|file| file.size)
            .or(stored.as_ref().map(|stored| stored.size_bytes));
        if size.is_some_and(|size| size != blob.size_bytes) {
            return Err(Invalid(format!(
                "a manifest of {repository} gives the wrong size for {digest}"
            ))
            .into());
        }
        // If the archive does not contain the blob, it is enough that the cluster has one copy. The missing replicas
        // are created from that copy when the import is committed.
        let has_copies = stored.is_some_and(|stored| match carried {
            Some(_) => {
                self.topology.acknowledged(rule, &stored.holders).is_met()
                    && !self.damaged.contains(&digest)
            }
            None => !stored.holders.is_empty(),
        });
        if has_copies && (carried.is_some() || self.may_reuse(view, &digest)?) {
            return Ok(());
        }
        if carried.is_none() {
            self.missing.insert(digest);
            return Ok(());
        }
        if let Some(patch) = self.inventory.patch(&digest)
            && !self.is_usable_base(view, &patch.base, rule)?
        {
            self.missing.extend([patch.base, digest]);
            return Ok(());
        }
        self.needed
            .entry((digest, rule))
            .or_insert_with(|| NeededBlob {
                digest,
                size_bytes: blob.size_bytes,
                repository: repository.clone(),
                grpc_address: None,
            });
        Ok(())
    }

    /// Returns true if `base` may be used as the base of a patch. A patch copies bytes from its base, so the base must
    /// be intact and in a repository that the signer may access. If a placement rule restricts that repository to
    /// certain regions, that placement rule must be the same as `rule`.
    fn is_usable_base(&self, view: &dyn MetadataView, base: &Digest, rule: RuleId) -> Result<bool> {
        let is_open = |name: &RepositoryName| {
            self.scope.has_repository(name)
                && (self.topology.rule_of(name) == rule || !is_confined(&self.topology, name))
        };
        Ok(!self.damaged.contains(base) && query::is_linked_by(view, base, is_open)?)
    }

    fn may_reuse(&self, view: &dyn MetadataView, digest: &Digest) -> Result<bool> {
        Ok(self.scope.repositories.is_empty()
            || query::is_linked_by(view, digest, |name| self.scope.has_repository(name))?)
    }
}

impl Snapshots {
    /// Returns the archive's blobs of which the cluster cannot read an intact copy, and the patch bases of which no
    /// intact copy exists.
    pub(super) async fn damaged(&self, inventory: &Inventory) -> Result<BTreeSet<Digest>> {
        let mut damaged = BTreeSet::new();
        let mut blobs = Vec::from_iter(inventory.blobs().map(|file| file.digest));
        blobs.extend(inventory.patches.iter().map(|patch| patch.layer.digest));
        for digest in blobs {
            damaged.extend(
                self.registry
                    .is_unreadable(&digest)
                    .await?
                    .then_some(digest),
            );
            tokio::task::coop::consume_budget().await;
        }
        // A patch's base layer does not count as damaged if it is only temporarily unreachable. In that case, the
        // import can be retried later with the same snapshot.
        for patch in &inventory.patches {
            damaged.extend(
                self.registry
                    .needs_repair(&patch.base)
                    .await?
                    .then_some(patch.base),
            );
            tokio::task::coop::consume_budget().await;
        }
        Ok(damaged)
    }
}

/// Returns the blobs in `damaged` that should be uploaded again. A blob is included if a repository in `scope` still
/// links it.
pub(super) fn repairs(
    view: &dyn MetadataView,
    damaged: BTreeSet<Digest>,
    scope: &Selection,
) -> Result<Vec<NeededBlob>> {
    let mut needed = Vec::new();
    for digest in damaged {
        let linker = query::linked_by(view, &digest, |name| scope.has_repository(name))?;
        if let (Some(repository), Some(blob)) = (linker, query::blob(view, &digest)?) {
            needed.push(NeededBlob {
                digest,
                size_bytes: blob.size_bytes,
                repository,
                grpc_address: None,
            });
        }
    }
    Ok(needed)
}
