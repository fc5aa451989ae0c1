//! Imports snapshots. The caller first requests a report, then uploads the blobs that the report lists, and then calls
//! again to commit.
//!
//! Only the uploaded blobs are stored between the calls, so an interrupted import is resumed by running it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use airgap::{FormatError, Inventory, PrefixMap, Repository, Signature};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use input::plural;
use metadata::command::{Publish, PutManifest};
use metadata::feature_level::FLOOR;
use metadata::placement::Topology;
use metadata::query;
use metadata::resource::Invalid;
use oci::{Algorithm, Digest, RepositoryName, host_prefix};
use registry::{BodyStream, Caller, Chunk};

use super::Snapshots;
use super::content::{self, Content, NeededBlob};
use super::report::{ImportReport, ImportStatus, obstacle};
use super::set_import::Importer;
use super::tags::OnConflict;
use super::verdict::{self, Job, Verdict};
use crate::{AdminError, Principal, Result, blocking, deadline};

/// The limits on the manifests in one log entry: their total size and their number of references. They bound the time
/// and memory needed to apply the entry.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_REFERENCES: usize = 10_000;

/// The options of an import.
pub struct ImportOptions {
    /// If false, the import only reports what it would do.
    pub commit: bool,
    /// The snapshot's signature file; `None` for another kind of archive.
    pub signature: Option<Bytes>,
    /// Rules that rename repository prefixes, each written as `FROM=TO`.
    pub maps: Vec<String>,
    /// How to handle tags that were also changed in this cluster.
    pub on_conflict: OnConflict,
    /// If true, deletes the tags and manifests that were deleted at the source.
    pub prune: bool,
    /// If true, imports the snapshot even if the same or a newer snapshot has already been imported.
    pub allow_older: bool,
    /// The time at which each tag was set at the source, in the inventory's order. A value of 0 or a missing value
    /// means that the time is unknown.
    pub tag_unix_ms: Vec<u64>,
    /// The source cluster's upstreams whose cached images are in the snapshot, as a map from the upstream's name to its
    /// registry host.
    pub upstreams: BTreeMap<String, String>,
    /// The source's names of the repositories in which nothing is pruned. See [`Inventory::incomplete`].
    pub incomplete: Vec<String>,
}

/// The manifests collected for the next log entry.
#[derive(Default)]
struct Batch {
    manifests: Vec<PutManifest>,
    bytes: usize,
    references: usize,
}

impl Batch {
    fn take(&mut self) -> Publish {
        Publish {
            manifests: std::mem::take(self).manifests,
            ..Publish::default()
        }
    }

    /// Adds a manifest, and returns true if the batch is now full.
    fn push(&mut self, put: PutManifest) -> bool {
        self.bytes += put.body.len();
        self.references += 1 + put.facts.blobs.len() + put.facts.manifests.len();
        self.manifests.push(put);
        self.bytes >= BATCH_BYTES || self.references >= BATCH_REFERENCES
    }
}

impl Snapshots {
    /// Checks an import and returns a report. If `options.commit` is set and nothing blocks the import, also commits
    /// it.
    ///
    /// `input` yields the inventory's JSON and a stream of the manifest bodies in the inventory's order. `input` is
    /// only awaited once no other import or export is running on this node.
    pub async fn import(
        &self,
        principal: &Principal,
        options: ImportOptions,
        input: impl Future<Output = Result<(Vec<u8>, BoxStream<'static, Result<Bytes>>)>>
        + Send
        + 'static,
    ) -> Result<ImportReport> {
        self.admin.read(principal, |_| Ok(())).await?;
        self.admin.log.require_level(FLOOR, deadline()).await?;
        self.registry.require_changes(options.prune)?;
        let (turn, service) = (self.take_turn().await?, self.clone());
        let task = async move {
            let _turn = turn;
            let (json, manifests) = input.await?;
            let (commit, parser) = (options.commit, service.clone());
            let job = blocking(move || parser.job(options, &json)).await?;
            Box::pin(service.run(Arc::new(job), manifests, commit)).await
        };
        self.admin.tracked(task).await
    }

    /// Builds the import job. If there is a signature, it is verified against the trusted keys before the inventory is
    /// parsed.
    fn job(&self, options: ImportOptions, json: &[u8]) -> Result<Job> {
        let key = options.signature.map(|file| {
            let (signature, key) = Signature::verify(&file)?;
            if signature.inventory != Digest::of(Algorithm::Sha256, json) {
                return Err(FormatError::BadSignature.into());
            }
            self.admin
                .look(|view| verdict::trusted(view, &key))
                .map(|trusted| (key, trusted))
        });
        let (key, trusted) = key.transpose()?.unzip();
        let (mut inventory, map) = (
            Inventory::read(json, json.len() as u64)?,
            PrefixMap::parse(&options.maps)?,
        );
        self.require_own_registries(&inventory, &map, &options.upstreams)?;
        let set = inventory.imageset.take().map(|set| {
            let (signer, scope) =
                trusted.ok_or_else(|| Invalid("an image set must be signed".to_owned()))?;
            self.admin.look(|view| {
                Importer {
                    view,
                    signer: &signer,
                    scope: &scope,
                    map: &map,
                    cache: self.cache.as_deref(),
                }
                .plan(&mut inventory, set)
            })
        });
        inventory.incomplete = options.incomplete;
        for repository in &mut inventory.repositories {
            if inventory
                .incomplete
                .iter()
                .any(|name| name == repository.name.as_str())
            {
                (repository.deleted, repository.removed) = (Vec::new(), None);
            }
        }
        Ok(Job {
            set: set.transpose()?,
            key,
            inventory,
            map,
            on_conflict: options.on_conflict,
            prune: options.prune,
            allow_older: options.allow_older,
            tag_unix_ms: options.tag_unix_ms,
        })
    }

    fn require_own_registries(
        &self,
        inventory: &Inventory,
        map: &PrefixMap,
        upstreams: &BTreeMap<String, String>,
    ) -> Result<()> {
        for Repository { name, .. } in &inventory.repositories {
            let prefix = name.as_str().split('/').next().unwrap_or_default();
            if let Some((cache, host)) = self.cache.as_deref().zip(upstreams.get(prefix)) {
                let repository = map.apply(name)?;
                if let Some((upstream, registry)) = cache.mistaken_for(&repository, host)? {
                    return Err(AdminError::Precondition(format!(
                        "{repository} has images of {host}, which the upstream {upstream} would \
                         serve as if they came from {registry}; import the snapshot with --map \
                         {prefix}={}",
                        host_prefix(host)
                    )));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn judge(&self, job: &Arc<Job>) -> Result<Verdict> {
        let (service, job) = (self.clone(), job.clone());
        blocking(move || service.admin.look(|view| job.judge(view))).await
    }

    async fn run(
        &self,
        job: Arc<Job>,
        mut manifests: BoxStream<'static, Result<Bytes>>,
        commit: bool,
    ) -> Result<ImportReport> {
        let verdict = self.judge(&job).await?;
        let obstacle = obstacle(&job, &verdict);
        let damaged = self.damaged(&job.inventory).await?;
        if let Some(status) = obstacle.filter(|status| *status != ImportStatus::Conflicts) {
            return self.report_repairs(&job, verdict, status, damaged).await;
        }
        let scope = verdict.scope.clone();
        let topology = self.admin.look(|view| Ok(Topology::load(view)?))?;
        let mut content = Content::new(&job.inventory, &scope, topology, damaged);
        let (commit, mut batch) = (commit && obstacle.is_none(), Batch::default());
        for repository in &job.inventory.repositories {
            let name = job.map.apply(&repository.name)?;
            for entry in &repository.manifests {
                let body = manifests.try_next().await?;
                let body =
                    body.ok_or_else(|| Invalid("the request lacks some manifests".to_owned()))?;
                let prepared =
                    self.registry
                        .prepare_manifest(&name, entry.digest, &entry.media_type, body);
                let prepared = prepared
                    .map_err(|error| Invalid(format!("{name}@{}: {error}", entry.digest)))?;
                let put = self
                    .admin
                    .look(|view| content.check_manifest(view, entry, prepared))?;
                if put
                    .filter(|_| commit && content.is_complete())
                    .is_some_and(|put| batch.push(put))
                {
                    self.publish(batch.take(), &verdict).await?;
                }
                tokio::task::coop::consume_budget().await;
            }
            let required = job.set.iter().flat_map(|set| set.required.get(&name));
            let tagged = repository.tags.iter().map(|tag| &tag.digest);
            let tagged = tagged.chain(required.flatten());
            self.admin
                .look(|view| content.finish_repository(view, &name, tagged))?;
        }
        if commit && content.is_complete() {
            drop((content, verdict));
            return self.commit(&job, batch.manifests).await;
        }
        if !commit {
            self.admin.look(|view| content.demand.check(view))?;
        }
        let status = if content.missing.is_empty() {
            obstacle.unwrap_or(ImportStatus::Ready)
        } else {
            // This import fails, so the next delta will use the same base as this snapshot. Report the content that
            // this snapshot was resending as missing too, so that the next delta includes it again.
            content.missing.extend(&job.inventory.resent);
            ImportStatus::ContentMissing
        };
        let mut report = ImportReport::of(&job, verdict, status);
        report.missing = content.missing.into_iter().collect();
        report.needed = content.needed.into_values().collect();
        if status == ImportStatus::Ready {
            self.route(&mut report.needed).await?;
        }
        Ok(report)
    }

    /// Builds the report for a snapshot that will not be committed. It lists the damaged blobs that the snapshot can
    /// still repair.
    async fn report_repairs(
        &self,
        job: &Job,
        mut verdict: Verdict,
        status: ImportStatus,
        mut damaged: BTreeSet<Digest>,
    ) -> Result<ImportReport> {
        let missing =
            Vec::from_iter(damaged.extract_if(.., |blob| job.inventory.file(blob).is_none()));
        if !missing.is_empty() {
            verdict.warnings.push(format!(
                "{} not included in full in this snapshot, and cannot be repaired from it; write \
                 a receipt with --receipt, and pass it to `snapshot export --since` at the source",
                plural(missing.len(), "damaged layer is", "damaged layers are")
            ));
        }
        let mut needed = self
            .admin
            .look(|view| content::repairs(view, damaged, &verdict.scope))?;
        self.route(&mut needed).await?;
        Ok(ImportReport {
            needed,
            missing,
            ..ImportReport::of(job, verdict, status)
        })
    }

    /// Chooses the node to upload each needed blob to. Fails before any upload if there is not enough disk space.
    async fn route(&self, needed: &mut [NeededBlob]) -> Result<()> {
        let bytes = needed
            .iter()
            .map(|blob| blob.size_bytes)
            .fold(0, u64::saturating_add);
        let lacking = self.registry.space_lacking(bytes).await;
        if lacking > 0 {
            let node = self.admin.log.node_id();
            return Err(AdminError::NoSpace(format!(
                "not enough disk space: node {node} needs {lacking} more bytes"
            )));
        }
        for blob in needed {
            let node = self.registry.staging_node(&blob.repository)?;
            if node != self.admin.log.node_id() {
                blob.grpc_address = self
                    .admin
                    .look(|view| Ok(query::node(view, node)?))?
                    .map(|node| node.grpc_address);
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Stores a blob that an import report lists as needed, with as many replicas as a push requires.
    #[crate::boxed]
    pub async fn stage_blob(
        &self,
        principal: &Principal,
        repository: &RepositoryName,
        digest: &Digest,
        size_bytes: u64,
        body: BodyStream,
    ) -> Result<()> {
        principal.authorize()?;
        let caller = Caller {
            subject: principal.name().to_owned(),
            ..Caller::until(deadline())
        };
        let chunk = Chunk {
            range: None,
            length_bytes: Some(size_bytes),
            body: body.boxed(),
        };
        Ok(self
            .registry
            .stage_blob(&caller, repository, digest, chunk)
            .await?)
    }
}
