//! One side of the air gap: what `clusterctl` and a container runtime do there.

use std::time::Duration;

use admin::snapshot::{
    ExportOptions, ExportPart, ImportOptions, ImportReport, ImportStatus, OnConflict, Snapshots,
};
use airgap::{Inventory, Selection, Signature};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use metadata::memory::MemoryView;
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use mirror::cache::Wanted;
use oci::{Algorithm, Digest, Reference, RepositoryName, Tag};
use proto::admin::{ApplyImageSetRequest, ImageSetStatus, ListImageSetsRequest};
use proto::resource::TrustedKey;
use registry::Freshness;
use serde_json::json;
use storage::error::StorageError;
use storage::state::{Applied, StateCheckpoint};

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
    json: Vec<u8>,
    manifests: Vec<Bytes>,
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
        let document = request(&json!({ "upstream": [upstream] }).to_string());
        let applied = self.world.governance.apply(OPERATOR, &document);
        applied.await.unwrap();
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

    /// The manifest that a client gets.
    pub(super) async fn pull(
        &self,
        repository: &RepositoryName,
        namespace: Option<&str>,
        reference: &Reference,
    ) -> Option<Digest> {
        let (cache, caller) = (&self.world.cache, caller());
        let wanted = Wanted::Manifest(reference);
        let places = cache.places(
            &caller,
            Freshness::Configured,
            repository,
            namespace,
            wanted,
        );
        let place = places.await.unwrap().into_iter().next();
        let found = match place.as_ref().and_then(|place| place.upstream.as_ref()) {
            Some(target) => cache.manifest(&caller, target, reference).await.ok(),
            None => {
                let stored = place.as_ref().map_or(repository, |place| &place.repository);
                let registry = &self.world.registry;
                registry.manifest(&caller, stored, reference).await.ok()
            }
        };
        found.map(|found| found.value.0.digest)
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
        while let Some(part) = parts.recv().await {
            match part {
                Ok(ExportPart::Notes(notes)) => warnings.extend(notes.warnings),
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
        let report = self.ask_import(archive, prune, false).await;
        if report.status != ImportStatus::Ready {
            return report;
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
        self.ask_import(archive, prune, true).await
    }

    async fn ask_import(&self, archive: &Archive, prune: bool, commit: bool) -> ImportReport {
        let digest = Digest::of(Algorithm::Sha256, &archive.json);
        let signature = Signature::create_in(archive.inventory.format(), &KEYS[0], digest, digest);
        let options = ImportOptions {
            commit,
            signature: Some(signature.into()),
            maps: Vec::new(),
            on_conflict: OnConflict::Fail,
            prune,
            allow_older: false,
            tag_unix_ms: Vec::new(),
            upstreams: Default::default(),
            incomplete: Vec::new(),
        };
        let manifests = stream::iter(archive.manifests.clone()).map(Ok).boxed();
        let input = std::future::ready(Ok((archive.json.clone(), manifests)));
        let import = self.snapshots.import(OPERATOR, options, input);
        import.await.unwrap()
    }
}
