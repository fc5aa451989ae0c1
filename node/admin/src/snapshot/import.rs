//! Imports. The caller asks for a report, stages the blobs that it lists, and asks again to commit.
//!
//! Nothing is stored between the calls but those blobs, so an interrupted import resumes by starting over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use airgap::{FormatError, Inventory, PrefixMap, Repository, Signature};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use input::plural;
use metadata::command::{Publish, PutManifest};
use metadata::feature_level::RESOURCES_LEVEL;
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

/// One entry publishes manifests up to these limits, so that applying it takes bounded time and memory.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_REFERENCES: usize = 10_000;

/// How to import.
pub struct ImportOptions {
    /// False: only report.
    pub commit: bool,
    /// The snapshot's signature file; `None` for another kind of archive.
    pub signature: Option<Bytes>,
    /// `FROM=TO` prefixes.
    pub maps: Vec<String>,
    /// For tags that were changed here.
    pub on_conflict: OnConflict,
    /// Apply deletions.
    pub prune: bool,
    /// Import although the same or a newer snapshot was.
    pub allow_older: bool,
    /// When each tag of the inventory, in its order, was set at the source; 0 or absent: unknown.
    pub tag_unix_ms: Vec<u64>,
    /// The registry of each upstream of the source whose cache is in the snapshot.
    pub upstreams: BTreeMap<String, String>,
}

/// Manifests that wait for their entry.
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

    /// Returns whether the batch is full.
    fn push(&mut self, put: PutManifest) -> bool {
        self.bytes += put.body.len();
        self.references += 1 + put.facts.blobs.len() + put.facts.manifests.len();
        self.manifests.push(put);
        self.bytes >= BATCH_BYTES || self.references >= BATCH_REFERENCES
    }
}

impl Snapshots {
    /// Reports on an import, and with `options.commit` does it if nothing is in the way. `inventory` yields that
    /// document, and is awaited only in this import's turn; `manifests` yields their bodies in its order.
    pub async fn import(
        &self,
        principal: &Principal,
        options: ImportOptions,
        input: impl Future<Output = Result<(Vec<u8>, BoxStream<'static, Result<Bytes>>)>>
        + Send
        + 'static,
    ) -> Result<ImportReport> {
        self.admin.read(principal, |_| Ok(())).await?;
        self.admin
            .log
            .require_level(RESOURCES_LEVEL, deadline())
            .await?;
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

    /// Only a trusted signer's inventory is parsed.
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
                        "{repository} has images of {host}, which the upstream {upstream} would serve as those of {registry}; import it with --map {prefix}={}",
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
                let body = body.ok_or_else(|| Invalid("the manifests ended early".to_owned()))?;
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
            // The next delta starts from the same base, so it must carry these again.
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

    /// A snapshot that changes nothing can still repair blobs.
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
            verdict.warnings.push(format!("{} not whole in this snapshot; write a receipt with --receipt, and export since it", plural(missing.len(), "damaged layer is", "damaged layers are")));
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

    /// Refuses early what would fill the disks, and says where each blob goes.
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

    /// Stores a blob that a report lists as needed, with the copies of a push.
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
