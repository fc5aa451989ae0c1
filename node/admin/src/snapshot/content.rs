//! Which of an import's blobs and manifests the cluster lacks.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Inventory, ManifestEntry, Selection};
use metadata::command::{ManifestReference, PutManifest};
use metadata::feature_level::{self, SITES_LEVEL};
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
    /// Its digest.
    pub digest: Digest,
    /// Its length.
    pub size_bytes: u64,
    /// Whose placement rule its copies follow.
    pub repository: RepositoryName,
    /// The node that must receive it; `None`: this one.
    pub grpc_address: Option<String>,
}

pub(super) struct Content<'a> {
    inventory: &'a Inventory,
    /// Where the signer may write. A blob that the archive lacks must be there: a digest alone must not open others' blobs.
    scope: &'a Selection,
    topology: Topology,
    /// See [`Snapshots::damaged`].
    damaged: BTreeSet<Digest>,
    /// The manifests so far of the repository that is being checked.
    seen: BTreeSet<Digest>,
    /// Its blobs so far, with the sizes that they were given: images share layers.
    checked: BTreeSet<(Digest, u64)>,
    pub(super) needed: BTreeMap<(Digest, RuleId), NeededBlob>,
    /// Neither here nor in the archive.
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

    /// Notes what the manifest lacks. Returns it unless the repository has it already.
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
        if entry.sparse && feature_level::is_active(view, SITES_LEVEL)? {
            // The source sends the wanted children with each sparse index.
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

    /// Checks what the repository's tags will point to, after all its manifests.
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
        // Without the bytes at hand, the commit has the copies made that are lacking.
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

    /// A patch copies from its base, so that must be readable by the key and free to go where the layer goes.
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
    /// The blobs of an archive of which no intact copy can be read, and the bases of its patches of which none exists.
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
        // A base that is only out of reach calls for a retry, not for another snapshot.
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

/// Those of the `damaged` blobs that a repository in `scope` still has.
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
