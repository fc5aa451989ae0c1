//! The one-time import of the storage that Docker's registry left behind.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::log::MetadataLog;
use metadata::resource::{self, Kind};
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use oci::{Reference, RepositoryName};
use proto::resource::StorageImport;
use registry::Registry;
use runtime::Backoff;
use tokio::sync::watch;

use crate::copy::{Copier, Pair};
use crate::distribution::Storage;
use crate::error::optional;
use crate::local::Local;
use crate::store::Source as _;
use crate::{MirrorError, Result};

const REPOSITORIES_AT_ONCE: usize = 4;

struct Imports;

impl Kind for Imports {
    type Body = StorageImport;
    const NAME: &'static str = "storage-import";

    fn redact(body: StorageImport) -> StorageImport {
        body
    }

    fn summary(body: &StorageImport) -> String {
        format!("{} tags, {} skipped", body.tags, body.skipped)
    }
}

/// Copies a registry's storage into the cluster, unless that was done before.
pub struct Import {
    local: Local,
    storage: Storage,
    location: String,
}

impl Import {
    /// `store` contains `docker/registry/v2`; `location` identifies it for good.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        registry: Arc<Registry>,
        store: Arc<dyn ObjectStore>,
        location: String,
    ) -> Import {
        Import {
            local: Local {
                log,
                registry,
                subject: "import".to_owned(),
            },
            storage: Storage(store),
            location,
        }
    }

    /// `None` if that registry has stored nothing there.
    pub fn of_directory(
        log: Arc<dyn MetadataLog>,
        registry: Arc<Registry>,
        root: &str,
    ) -> Result<Option<Import>> {
        let repositories = std::path::Path::new(root).join("docker/registry/v2/repositories");
        if !repositories.try_exists().map_err(|error| {
            MirrorError::Unavailable(format!("{}: {error}", repositories.display()))
        })? {
            return Ok(None);
        }
        let store = Arc::new(LocalFileSystem::new_with_prefix(root)?);
        Ok(Some(Import::new(
            log,
            registry,
            store,
            root.trim_end_matches('/').to_owned(),
        )))
    }

    /// Retries until it is done, and reports its progress to `pending`.
    pub async fn run(self, pending: &watch::Sender<Option<String>>) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        while let Err(error) = self.attempt(pending).await {
            if self.local.log.has_quorum() {
                pending.send_replace(Some(
                    "retrying the import of the previous registry's storage; see the node's log"
                        .to_owned(),
                ));
                tracing::warn!(%error, location = self.location, "failed to import the previous registry's storage; retrying");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// As far as this node has applied the log.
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
        let (names, copier) = (
            self.storage.repositories().await?,
            Copier::new(&self.storage, &self.local),
        );
        let (count, mut done, mut total) = (names.len(), 0, StorageImport::default());
        let mut imports = stream::iter(names)
            .map(|name| self.repository(&copier, name))
            .buffer_unordered(REPOSITORIES_AT_ONCE);
        while let Some(one) = imports.try_next().await? {
            (total.tags, total.skipped, done) =
                (total.tags + one.tags, total.skipped + one.skipped, done + 1);
            pending.send_replace(Some(format!(
                "importing the previous registry's storage: {done} of {count} repositories"
            )));
        }
        tracing::info!(
            repositories = count,
            tags = total.tags,
            skipped = total.skipped,
            "imported the previous registry's storage"
        );
        self.local
            .propose(resource::put::<Imports>(&self.location, total, None)?)
            .await
            .map(drop)
    }

    async fn repository(&self, copier: &Copier<'_>, name: RepositoryName) -> Result<StorageImport> {
        let mut counts = StorageImport::default();
        let mut skip = |reference: String, outcome: Result<()>| match outcome {
            Err(error) if !error.is_retryable() => {
                tracing::error!(repository = %name, reference, %error, "failed to import an image; it is skipped");
                counts.skipped += 1;
                Ok(false)
            }
            outcome => outcome.map(|()| true),
        };
        // No tag is an attachment here: all are copied anyway.
        let pair = Pair {
            from: name.clone(),
            to: name.clone(),
            tags: Some(Vec::new()),
            overwrites: false,
        };
        let mut tags = 0;
        for tag in self.storage.tags(&name).await? {
            // Another node with the same storage has finished, and clients may be deleting by now.
            if self.is_done()? {
                return Ok(StorageImport::default());
            }
            tags += u64::from(skip(
                tag.to_string(),
                copier.tag(&pair, &tag).await.map(drop),
            )?);
        }
        for digest in self.storage.revisions(&name).await? {
            let exists = optional(
                self.storage
                    .resolve(&name, &Reference::Digest(digest))
                    .await,
            );
            if !matches!(exists, Ok(None)) && !self.is_done()? {
                skip(digest.to_string(), copier.untagged(&pair, digest).await)?;
            }
        }
        tracing::info!(repository = %name, tags, "imported a repository");
        Ok(StorageImport { tags, ..counts })
    }
}
