//! Imports the existing storage of Docker's registry (Distribution) once, when Argosy replaces that registry.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::command::{Command, Publish, TagUpdate, TagUpdates};
use metadata::feature_level::FLOOR;
use metadata::ids::Timestamp;
use metadata::log::MetadataLog;
use metadata::{query, resource};
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use oci::{Digest, RepositoryName, Tag};
use proto::resource::{SkippedImage, StorageImport};
use registry::Registry;
use runtime::Backoff;
use tokio::sync::watch;

use crate::copy::{Copier, Pair};
use crate::distribution::Storage;
use crate::listing::Lister;
use crate::unreadable::store_failed;
use registry::content::Local;
use registry::content::Source as _;
use registry::content::{ContentError, Result};

const LEVEL_TIMEOUT: Duration = Duration::from_secs(15);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
const REPOSITORIES_AT_ONCE: usize = 4;
const TAGS_PER_ENTRY: usize = 1000;

metadata::plain_kind! {
    /// Records of finished imports and the images they skipped. The key is the storage's location, or
    /// [`ARCHIVE_PREFIX`] followed by an archive's path.
    pub Imports(StorageImport) = "storage-import",
    fn summary(body: &StorageImport) -> String {
        format!("{} tags, {} skipped", body.tags, body.skipped)
    }
}

/// The key prefix of import records for archives. The archive's path follows it.
pub const ARCHIVE_PREFIX: &str = "archive:";
/// The maximum number of skipped images that an import record lists by name.
pub const SKIPPED_LISTED_MAX: usize = 200;

/// Counts a skipped image in `record`, and adds its name and the reason unless the list is full.
pub fn note_skipped(record: &mut StorageImport, name: &str, reason: &str) {
    let cut = |text: &str, bytes| text[..text.floor_char_boundary(bytes)].to_owned();
    record.skipped += 1;
    if record.images.len() < SKIPPED_LISTED_MAX {
        record.images.push(SkippedImage {
            name: cut(name, 512),
            reason: cut(reason, 512),
        });
    }
}

/// The result of importing one repository.
#[derive(Default)]
struct Imported {
    tags: u64,
    /// The names of the skipped images, with their errors.
    skipped: Vec<(String, ContentError)>,
    /// The repository's name, if it has manifests but no tags.
    untagged_repository: Option<String>,
}

/// Copies a registry's storage into the cluster, unless that was done before.
pub struct Import {
    local: Local,
    storage: Storage,
    location: String,
}

impl Import {
    /// Prepares an import from `store`, which must contain `docker/registry/v2`. `location` is the stable key under
    /// which the finished import is recorded.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        registry: Arc<Registry>,
        store: Arc<dyn ObjectStore>,
        location: String,
    ) -> Import {
        let storage = Storage::new(store.clone(), Lister::Bucket(store));
        Import::of_storage(log, registry, storage, location)
    }

    fn of_storage(
        log: Arc<dyn MetadataLog>,
        registry: Arc<Registry>,
        storage: Storage,
        location: String,
    ) -> Import {
        Import {
            local: Local {
                log,
                registry,
                subject: registry::content::IMPORT_SUBJECT.to_owned(),
            },
            storage,
            location,
        }
    }

    /// Prepares an import from the directory `root`. Returns `None` if the directory contains no data of Docker's
    /// registry.
    pub fn of_directory(
        log: Arc<dyn MetadataLog>,
        registry: Arc<Registry>,
        root: &str,
    ) -> Result<Option<Import>> {
        let repositories = std::path::Path::new(root).join("docker/registry/v2/repositories");
        if !repositories.try_exists().map_err(|error| {
            ContentError::Unavailable(format!("{}: {error}", repositories.display()))
        })? {
            return Ok(None);
        }
        let store = Arc::new(LocalFileSystem::new_with_prefix(root).map_err(store_failed)?);
        Ok(Some(Import::of_storage(
            log,
            registry,
            Storage::new(store, Lister::Disk(root.into())),
            root.trim_end_matches('/').to_owned(),
        )))
    }

    /// Runs the import, retrying until it succeeds, and sends progress messages to `pending`.
    pub async fn run(self, pending: &watch::Sender<Option<String>>) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        while let Err(error) = self.attempt(pending).await {
            if self.local.log.has_quorum() {
                // Clients can see this status, so show only `Denied` errors. Other errors may reveal paths and host
                // names.
                pending.send_replace(Some(match &error {
                    ContentError::Denied(reason) => reason.clone(),
                    _ => {
                        "retrying the import of the previous registry's storage; see the node's log"
                            .to_owned()
                    }
                }));
                tracing::warn!(%error, location = self.location, "failed to import the previous registry's storage; retrying");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Returns true if this node's state records the import as finished.
    pub fn is_done(&self) -> Result<bool> {
        Ok(self
            .local
            .look(|view| resource::get::<Imports>(view, &self.location))?
            .is_some())
    }

    async fn attempt(&self, pending: &watch::Sender<Option<String>>) -> Result<()> {
        self.local.barrier().await?;
        if self.is_done()? {
            return Ok(());
        }
        self.storage.unreadable.clear();
        self.storage.check_kind().await?;
        self.require_room().await?;
        let level = self
            .local
            .log
            .require_level(FLOOR, runtime::now() + LEVEL_TIMEOUT);
        level
            .await
            .map_err(|error| ContentError::Unavailable(error.to_string()))?;
        let (names, copier) = (
            self.storage.repository_names().await?,
            Copier::new(&self.storage, &self.local),
        );
        let (count, mut done, mut total) = (names.len(), 0, StorageImport::default());
        let mut imports = stream::iter(names)
            .map(|name| self.repository(&copier, name))
            .buffer_unordered(REPOSITORIES_AT_ONCE);
        let mut untagged = Vec::new();
        while let Some(imported) = imports.try_next().await? {
            (total.tags, done) = (total.tags + imported.tags, done + 1);
            untagged.extend(imported.untagged_repository);
            for (name, error) in imported.skipped {
                tracing::error!(image = name, %error, "failed to import an image; it is skipped");
                note_skipped(&mut total, &name, &error.to_string());
            }
            pending.send_replace(Some(format!(
                "importing the previous registry's storage: {done} of {count} repositories"
            )));
        }
        for (directory, reason) in self.storage.unlisted_directories().await? {
            tracing::error!(%directory, error = reason, "failed to list a directory; its content is skipped");
            note_skipped(&mut total, directory.as_ref(), &reason);
        }
        tracing::info!(
            repositories = count,
            tags = total.tags,
            skipped = total.skipped,
            "imported the previous registry's storage"
        );
        if let Some(warning) = oci::distribution::untagged_warning(&untagged) {
            tracing::warn!("{warning}");
            total.warnings.push(warning);
        }
        total.warnings.extend(copier.warnings());
        // Ignore a rejection: another node that imports the same storage may have finished first.
        self.local
            .propose(resource::put::<Imports>(
                &self.location,
                total,
                Some(resource::ABSENT),
            )?)
            .await
            .map(drop)
    }

    /// Fails if there is too little disk space for the blobs that remain to be imported. This check runs before
    /// anything is copied, because the old registry often uses the same disk. If the import filled that disk, the
    /// operator could not switch back to the old registry.
    async fn require_room(&self) -> Result<()> {
        let (registry, me) = (&self.local.registry, self.local.log.node_id());
        // Wait until this node is registered in the cluster. Before that, the node does not count as storing blobs, so
        // the space check would pass for any size.
        while self.local.look(|view| query::node(view, me))?.is_none() {
            tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
        }
        if registry.has_bucket() {
            return Ok(());
        }
        // The total size includes unused blobs. If it fits, so does the import. If it is too large, or unknown because
        // the listing failed, count only the blobs in use.
        if let Ok(total_bytes) = self.storage.total_bytes().await
            && registry.space_lacking(total_bytes).await == 0
        {
            return Ok(());
        }
        let mut blobs = HashMap::new();
        for repository in self.storage.repositories().await? {
            blobs.extend(self.storage.used_blobs(&repository).await?);
        }
        let mut left_bytes = 0_u64;
        for (digest, size_bytes) in blobs {
            if self
                .local
                .look(|view| query::blob(view, &digest))?
                .is_none()
            {
                left_bytes = left_bytes.saturating_add(size_bytes);
            }
        }
        match registry.space_lacking(left_bytes).await {
            0 => Ok(()),
            lacking_bytes => Err(ContentError::Denied(format!(
                "the previous registry's storage cannot be imported yet: {} are left to copy, and \
                 the disk needs {} more free space",
                ByteSize(left_bytes).display().iec(),
                ByteSize(lacking_bytes).display().iec()
            ))),
        }
    }

    /// Copies an image. If a file turns out to be unreadable during its upload, the copier returns a retryable upload
    /// error, which hides the cause. A second attempt then fails at once with the file's error, which is not retryable.
    async fn copy(&self, copier: &Copier<'_>, pair: &Pair, digest: Digest) -> Result<()> {
        loop {
            let unreadable = self.storage.unreadable.count();
            match copier.untagged(pair, digest).await {
                Err(error)
                    if error.is_retryable() && self.storage.unreadable.count() > unreadable => {}
                outcome => return outcome,
            }
        }
    }

    /// Imports one repository.
    async fn repository(&self, copier: &Copier<'_>, name: String) -> Result<Imported> {
        let mut roots = self.storage.roots(&name).await?;
        let Ok(valid) = RepositoryName::parse(&name) else {
            let skipped = roots
                .into_iter()
                .filter_map(|root| Some((root.name, root.target.err()?)));
            return Ok(Imported {
                skipped: skipped.collect(),
                ..Imported::default()
            });
        };
        let is_untagged = !roots.is_empty()
            && roots
                .iter()
                .all(|root| matches!(root.target, Ok((None, _))));
        let pair = Pair::new(valid.clone(), valid, false);
        // Import tags before untagged revisions, so that a broken image is reported only once, under its tag.
        roots.sort_by_key(|root| matches!(root.target, Ok((None, _))));
        let (mut tags, mut skipped, mut tagged) = (Vec::new(), Vec::new(), HashSet::new());
        for root in roots {
            // Stop if another node has finished the import. Continuing could bring back images that clients have
            // deleted since.
            if self.is_done()? {
                return Ok(Imported::default());
            }
            let copied = match root.target {
                Ok((None, digest)) if tagged.contains(&digest) => continue,
                Ok((tag, digest)) => {
                    tagged.insert(digest);
                    let time = Some(Timestamp(root.unix_ms)).filter(|time| time.0 > 0);
                    self.copy(copier, &pair, digest)
                        .await
                        .map(|()| tag.map(|tag| (tag, digest, time)))
                }
                Err(error) => Err(error),
            };
            match copied {
                Ok(tag) => tags.extend(tag),
                Err(error) if error.is_retryable() => return Err(error),
                Err(error) => skipped.push((root.name, error)),
            }
        }
        for batch in tags.chunks(TAGS_PER_ENTRY) {
            self.set_tags(&pair.to, batch).await?;
        }
        tracing::info!(
            repository = name,
            tags = tags.len(),
            "imported a repository"
        );
        Ok(Imported {
            tags: tags.len() as u64,
            skipped,
            untagged_repository: is_untagged.then_some(name),
        })
    }

    /// Creates the tags in `batch`. Existing tags are left unchanged.
    async fn set_tags(
        &self,
        repository: &RepositoryName,
        batch: &[(Tag, Digest, Option<Timestamp>)],
    ) -> Result<()> {
        let (mut tags, planned_at) = (Vec::new(), self.local.barrier().await?);
        for (tag, digest, source_time) in batch.iter().cloned() {
            if self
                .local
                .look(|view| query::tag(view, repository, &tag))?
                .is_none()
            {
                tags.push(TagUpdate {
                    tag,
                    digest: Some(digest),
                    exists: false,
                    source_time,
                });
            }
        }
        if tags.is_empty() || self.is_done()? {
            return Ok(());
        }
        let publish = Publish {
            repositories: vec![TagUpdates {
                repository: repository.clone(),
                tags,
            }],
            planned_at,
            ..Publish::default()
        };
        self.local
            .propose(Command::Publish(publish))
            .await?
            .map(drop)
            .map_err(ContentError::unavailable)
    }
}
