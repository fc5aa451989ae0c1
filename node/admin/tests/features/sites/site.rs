//! One side of the air gap: what `clusterctl` and a container runtime do there.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::Remotes;
use admin::airgap::{
    ExportOptions, ExportPart, ImportOptions, ImportReport, ImportStatus, OnConflict, Snapshots,
};
use airgap::{Inventory, Selection, Signature};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use metadata::memory::MemoryView;
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use mirror::cache::{Place, Wanted};
use oci::{Algorithm, Digest, Reference, RepositoryName, Tag};
use proto::admin::{ApplyImageSetRequest, ImageSetStatus, ListImageSetsRequest};
use proto::resource::TrustedKey;
use registry::Freshness;
use registry::content::ContentError;
use serde_json::{Value, json};
use storage::error::StorageError;
use storage::state::{Applied, StateCheckpoint};

use super::eventually;
use crate::content::{KEYS, digest_of};
use crate::world::{OPERATOR, World, caller, name, request};

pub(super) struct Site {
    pub(super) world: World,
    snapshots: Snapshots,
}

/// A snapshot file, without its blobs.
pub(super) struct Archive {
    pub(super) inventory: Inventory,
    pub(super) warnings: Vec<String>,
    upstreams: BTreeMap<String, String>,
    json: Vec<u8>,
    manifests: Vec<Bytes>,
}

/// The flags of `clusterctl snapshot import`.
#[derive(Clone, Copy, Default)]
pub(super) struct Flags {
    pub(super) prune: bool,
    pub(super) overwrite: bool,
    pub(super) map: Option<&'static str>,
}

struct Checkpoint(MemoryView, Applied);

impl StateCheckpoint for Checkpoint {
    fn applied(&self) -> &Applied {
        &self.1
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        reader(&self.0)
    }

    fn export(&self, _: &mut dyn std::io::Write) -> Result<(), StorageError> {
        unreachable!("an export only reads")
    }

    fn leave(&self) {}
}

impl Site {
    pub(super) async fn start() -> Site {
        let world = World::start(fixture::Fixture::default()).await;
        let snapshots = Snapshots::new(world.admin.clone(), world.registry.clone())
            .with_cache(world.cache.clone());
        let key = TrustedKey {
            public_key: KEYS[0].public().0.to_vec().into(),
            ..TrustedKey::default()
        };
        snapshots.trust(OPERATOR, "hq", key, false).await.unwrap();
        Site { world, snapshots }
    }

    pub(super) async fn add_upstream(&self, name: &str, url: &str) {
        let upstream = json!({ "name": name, "url": url, "namespace": "docker.io" });
        self.configure("upstream", upstream).await;
    }

    /// Applies a document with one entry.
    pub(super) async fn configure(&self, kind: &str, entry: Value) {
        let document = request(&json!({ kind: [entry] }).to_string());
        let applied = self.world.governance.apply(OPERATOR, &document);
        applied.await.unwrap();
    }

    pub(super) fn remotes(&self) -> Remotes {
        Remotes::new(self.world.admin.clone(), self.world.cache.clone())
    }

    /// Starts the workers of sync rules, which most tests do not need.
    pub(super) fn start_sync(&self) {
        let World {
            fixture,
            registry,
            cache,
            ..
        } = &self.world;
        mirror::sync::start(
            fixture.log(),
            registry.clone(),
            cache.clone(),
            &fixture.work,
        );
    }

    /// Runs a sync rule, which must succeed.
    pub(super) async fn sync(&self, rule: &str) {
        let remotes = self.remotes();
        let number = remotes.run_sync(OPERATOR, rule).await.unwrap();
        let progress = async || {
            let all = remotes.syncs(OPERATOR).await.unwrap();
            let found = all.into_iter().find(|one| one.name == rule);
            found.unwrap().progress.unwrap()
        };
        eventually("the run ends", async || progress().await.finished >= number).await;
        let run = progress().await.last.unwrap();
        assert!(run.failures.is_empty(), "{run:?}");
    }

    pub(super) async fn apply(&self, set: &str, lines: &[&str]) {
        let request = ApplyImageSetRequest {
            name: set.to_owned(),
            images: lines.iter().map(|line| (*line).to_owned()).collect(),
            ..ApplyImageSetRequest::default()
        };
        let applied = self.world.governance.apply_image_set(OPERATOR, &request);
        applied.await.unwrap();
        while !self.sets().await.iter().all(|set| set.is_finished) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) async fn sets(&self) -> Vec<ImageSetStatus> {
        let request = ListImageSetsRequest {
            name: String::new(),
            with_images: true,
        };
        let listed = self.world.governance.image_sets(OPERATOR, request);
        listed.await.unwrap()
    }

    pub(super) fn tags(&self, repository: &str) -> Vec<(Tag, Digest)> {
        let view = self.world.fixture.images.log.snapshot();
        query::tags_with_prefix(&view, &name(repository), "").unwrap()
    }

    pub(super) fn has_tag(&self, repository: &str, tag: &Tag) -> bool {
        self.tags(repository).iter().any(|(own, _)| own == tag)
    }

    pub(super) fn has_manifest(&self, repository: &str, digest: &Digest) -> bool {
        let view = self.world.fixture.images.log.snapshot();
        let record = query::manifest(&view, &name(repository), digest).unwrap();
        record.is_some()
    }

    pub(super) async fn places(
        &self,
        repository: &RepositoryName,
        namespace: Option<&str>,
        wanted: Wanted<'_>,
    ) -> Vec<Place> {
        let (cache, caller) = (&self.world.cache, caller());
        let places = cache.places(
            &caller,
            Freshness::Configured,
            repository,
            namespace,
            wanted,
        );
        places.await.unwrap()
    }

    /// The manifest that a client gets.
    pub(super) async fn pull(
        &self,
        repository: &RepositoryName,
        namespace: Option<&str>,
        reference: &Reference,
    ) -> Option<Digest> {
        self.try_pull(repository, namespace, reference).await.ok()
    }

    /// Returns `None` if the client gets a 404, and panics if the pull fails in another way.
    pub(super) async fn get(
        &self,
        repository: &str,
        namespace: Option<&str>,
        reference: &str,
    ) -> Option<Digest> {
        let (repository, reference) = (name(repository), Reference::parse(reference).unwrap());
        registry::content::optional(self.try_pull(&repository, namespace, &reference).await)
            .unwrap()
    }

    async fn try_pull(
        &self,
        repository: &RepositoryName,
        namespace: Option<&str>,
        reference: &Reference,
    ) -> Result<Digest, ContentError> {
        let (cache, caller) = (&self.world.cache, caller());
        let places = self.places(repository, namespace, Wanted::Manifest(reference));
        let place = places.await.into_iter().next();
        let found = match place.as_ref().and_then(|place| place.upstream.as_ref()) {
            Some(target) => cache.manifest(&caller, target, reference).await?,
            None => {
                let stored = place.as_ref().map_or(repository, |place| &place.repository);
                let registry = &self.world.registry;
                registry.manifest(&caller, stored, reference).await?
            }
        };
        Ok(found.value.0.digest)
    }

    /// `None` if the export is refused.
    pub(super) async fn export(
        &self,
        selection: Selection,
        base: Option<String>,
    ) -> Option<Archive> {
        let options = ExportOptions {
            is_encrypted: false,
            selection,
            base,
            missing: [].into(),
            ignore_residency: false,
            dry_run: false,
            platforms: oci::Platforms::default(),
            max_format: airgap::NEWEST_FORMAT,
        };
        let view = self.world.fixture.images.log.snapshot();
        let checkpoint = Box::new(Checkpoint(view, Applied::default()));
        let export = self.snapshots.export(OPERATOR, checkpoint, options);
        let mut parts = export.await.unwrap();
        let (mut json, mut manifests, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        let mut upstreams = BTreeMap::new();
        while let Some(part) = parts.recv().await {
            match part {
                Ok(ExportPart::Notes(notes)) => {
                    warnings.extend(notes.warnings);
                    upstreams.extend(notes.upstreams);
                }
                Ok(ExportPart::Inventory(bytes)) => json.extend(bytes),
                Ok(ExportPart::Manifests(bodies)) => manifests.extend(bodies),
                Err(admin::AdminError::Precondition(_)) => return None,
                Err(error) => panic!("{error}"),
            }
        }
        let inventory = Inventory::read(&json[..], json.len() as u64).unwrap();
        let finished = self.snapshots.finish_export(OPERATOR, &inventory.id);
        finished.await.unwrap();
        Some(Archive {
            inventory,
            warnings,
            upstreams,
            json,
            manifests,
        })
    }

    /// `blobs` has the content of the archive's files.
    pub(super) async fn import(
        &self,
        archive: &Archive,
        prune: bool,
        blobs: &[String],
    ) -> ImportReport {
        let flags = Flags {
            prune,
            ..Flags::default()
        };
        self.import_with(archive, flags, blobs).await.unwrap()
    }

    pub(super) async fn import_with(
        &self,
        archive: &Archive,
        flags: Flags,
        blobs: &[String],
    ) -> admin::Result<ImportReport> {
        let report = self.ask_import(archive, flags, false).await?;
        if report.status != ImportStatus::Ready {
            return Ok(report);
        }
        for blob in &report.needed {
            let found = blobs.iter().find(|text| digest_of(text) == blob.digest);
            let body = Box::pin(stream::iter([Ok(found.unwrap().clone().into())]));
            let (name, size_bytes) = (&blob.repository, blob.size_bytes);
            let staged = self
                .snapshots
                .stage_blob(OPERATOR, name, &blob.digest, size_bytes, body);
            staged.await.unwrap();
        }
        self.ask_import(archive, flags, true).await
    }

    async fn ask_import(
        &self,
        archive: &Archive,
        flags: Flags,
        commit: bool,
    ) -> admin::Result<ImportReport> {
        let digest = Digest::of(Algorithm::Sha256, &archive.json);
        let signature = Signature::create_in(archive.inventory.format(), &KEYS[0], digest, digest);
        let options = ImportOptions {
            commit,
            signature: Some(signature.into()),
            maps: Vec::from_iter(flags.map.map(str::to_owned)),
            on_conflict: if flags.overwrite {
                OnConflict::Overwrite
            } else {
                OnConflict::Fail
            },
            prune: flags.prune,
            allow_older: false,
            tag_unix_ms: Vec::new(),
            upstreams: archive.upstreams.clone(),
            incomplete: Vec::new(),
        };
        let manifests = stream::iter(archive.manifests.clone()).map(Ok).boxed();
        let input = std::future::ready(Ok((archive.json.clone(), manifests)));
        self.snapshots.import(OPERATOR, options, input).await
    }
}
