//! Lets this cluster act as the source or destination of an image copy.

use std::sync::Arc;
use std::time::Duration;

use crate::{Caller, Chunk, Registry};
use async_trait::async_trait;
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::command::{Command, ManifestReference, MountBlob};
use metadata::ids::LogIndex;
use metadata::keep::Deleter;
use metadata::log::{self, MetadataLog};
use metadata::query;
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use oci::{Descriptor, Digest, Reference, RepositoryName, Tag};

use super::error::optional;
use super::store::{ByteStream, Destination, Document, Source};
use super::{ContentError, Result};

const TIMEOUT: Duration = Duration::from_secs(15);

/// A handle through which background tasks read from and write to this cluster's registry.
#[derive(Clone)]
pub struct Local {
    /// The Raft log and the replicated metadata.
    pub log: Arc<dyn MetadataLog>,
    /// The registry that stores manifests and blobs.
    pub registry: Arc<Registry>,
    /// The principal that the audit log records for writes through this handle.
    pub subject: String,
}

impl Local {
    /// Returns the current wall-clock time and replicated log time, for deciding what is old enough to delete. Stores
    /// the offset between the two clocks if needed, except in a dry run.
    pub async fn now(&self, unix_ms: u64) -> Result<metadata::age::Now> {
        let now = self.look(|view| metadata::age::Now::read(view, unix_ms))?;
        if !runtime::DryRun::is_active()
            && let Some(command) = self.look(|view| now.record(view))?
            && self.propose(command).await?.is_err()
        {
            // Another node stored a clock offset first, so read the time again with that offset.
            return self.look(|view| metadata::age::Now::read(view, unix_ms));
        }
        Ok(now)
    }

    /// Returns a copy of this handle whose writes are attributed to `subject`.
    pub fn acting_as(&self, subject: String) -> Local {
        Local {
            subject,
            ..self.clone()
        }
    }

    fn caller(&self) -> Caller {
        Caller {
            subject: self.subject.clone(),
            ..Caller::until(runtime::now() + TIMEOUT)
        }
    }

    /// Runs `query` on this node's copy of the state, which may lag behind the leader.
    pub fn look<T>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> std::result::Result<T, ViewError>,
    ) -> Result<T> {
        Ok(log::read(&*self.log, query)?)
    }

    /// Runs `query` on a blocking thread. Use this for queries whose cost grows with the size of the state.
    pub async fn scan<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> std::result::Result<T, ViewError> + Send + 'static,
    ) -> Result<T> {
        let local = self.clone();
        runtime::blocking(move || local.look(query))
            .await
            .map_err(ContentError::unavailable)?
    }

    /// Waits until this node has applied all committed entries, so that subsequent reads are linearizable.
    pub async fn barrier(&self) -> Result<LogIndex> {
        Ok(self.log.barrier(runtime::now() + TIMEOUT).await?)
    }

    /// Proposes a command through Raft. The inner result holds its log index, or the reason why the state machine
    /// rejected it.
    pub async fn propose(
        &self,
        command: Command,
    ) -> Result<std::result::Result<LogIndex, Rejection>> {
        let outcome = self
            .log
            .propose(command, &self.subject, runtime::now() + TIMEOUT)
            .await?;
        Ok(match outcome.response {
            Response::Rejected(rejection) => Err(rejection),
            _ => Ok(outcome.index),
        })
    }

    /// Proposes a command that deletes tags or manifests, with `deleter` recorded as its cause. A delete without a
    /// cause would be treated as a user's.
    pub async fn delete(
        &self,
        deleter: Deleter,
        command: Command,
    ) -> Result<std::result::Result<LogIndex, Rejection>> {
        let command = command.caused_by(deleter);
        self.propose(command).await
    }

    /// Returns a log index at which the repository has the blob, or `None` if it does not have it.
    pub async fn has_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<LogIndex>> {
        let found = self
            .registry
            .blob_info(&self.caller(), repository, digest)
            .await;
        Ok(optional(found.map_err(ContentError::from))?.map(|seen| seen.revision))
    }

    /// Mounts a blob into `repository` and returns the log index. Returns `None` if the mount is rejected or the blob
    /// would not be readable.
    pub async fn mount(
        &self,
        from: Option<&RepositoryName>,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<LogIndex>> {
        let mount = MountBlob {
            from: from.cloned(),
            repository: repository.clone(),
            digest: *digest,
        };
        if !self.registry.is_mountable(&self.caller(), &mount).await? {
            return Ok(None);
        }
        Ok(self.propose(Command::MountBlob(mount)).await?.ok())
    }

    /// Stores a blob if it matches its digest, and returns the log index.
    pub async fn store_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        length_bytes: Option<u64>,
        bytes: ByteStream,
    ) -> Result<LogIndex> {
        let chunk = Chunk {
            range: None,
            length_bytes,
            body: Box::pin(bytes.err_into()),
        };
        Ok(self
            .registry
            .fill_blob(&self.caller(), repository, digest, chunk)
            .await?
            .revision)
    }
}

#[async_trait]
impl Source for Local {
    fn tag_time(&self, repository: &RepositoryName, tag: &Tag) -> Result<u64> {
        self.look(|view| super::age::unix_ms(view, repository, tag))
    }

    async fn is_cache(&self, repository: &RepositoryName) -> Result<bool> {
        self.look(|view| metadata::cached::is_cached(view, repository))
    }

    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        self.barrier().await?;
        self.scan(|view| query::repositories(view, None, usize::MAX))
            .await
    }

    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>> {
        let name = repository.clone();
        let tags = self
            .scan(move |view| query::tags(view, &name, None, usize::MAX))
            .await?;
        tags.ok_or_else(|| ContentError::NotFound(format!("the repository {repository}")))
    }

    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest> {
        Ok(self
            .registry
            .manifest_info(&self.caller(), repository, reference)
            .await?
            .value
            .digest)
    }

    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document> {
        let (info, body) = self
            .registry
            .manifest(&self.caller(), repository, reference)
            .await?
            .value;
        Ok(Document {
            digest: info.digest,
            media_type: info.media_type,
            body,
        })
    }

    async fn referrers(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Result<Vec<Digest>> {
        let mut found = Vec::new();
        loop {
            let page = self
                .registry
                .referrers(&self.caller(), repository, subject, None, found.last())
                .await?
                .value;
            found.extend(page.items.iter().map(|referrer| referrer.digest));
            if !page.more {
                return Ok(found);
            }
        }
    }

    async fn attached_tags(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Vec<Result<(Tag, Digest)>> {
        match self.look(|view| {
            query::tags_with_prefix(view, repository, &format!("{}.", Tag::fallback(subject)))
        }) {
            Ok(tags) => tags.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }
    }

    async fn blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        let blob = self
            .registry
            .open_blob(&self.caller(), repository, digest)
            .await?
            .value;
        Ok(blob.stream(0, u64::MAX).err_into().boxed())
    }
}

#[async_trait]
impl Destination for Local {
    fn has_copied(&self, repository: &RepositoryName, tag: &Tag) -> Result<bool> {
        Ok(self
            .look(|view| query::tag_history(view, repository, tag, 1))?
            .pop()
            .is_some_and(|last| last.subject == self.subject))
    }

    async fn claim_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        sibling: Option<&RepositoryName>,
    ) -> Result<bool> {
        // Mount only from `sibling`. If any repository could be used, a remote manifest could expose a private blob by
        // naming its digest.
        Ok(self.has_blob(repository, digest).await?.is_some()
            || (sibling.is_some() && self.mount(sibling, repository, digest).await?.is_some()))
    }

    async fn put_blob(
        &self,
        repository: &RepositoryName,
        blob: &Descriptor,
        bytes: ByteStream,
    ) -> Result<()> {
        self.store_blob(repository, &blob.digest, Some(blob.size_bytes), bytes)
            .await
            .map(drop)
    }

    async fn put_manifest(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
    ) -> Result<()> {
        self.store_manifest(repository, document, tag, Vec::new())
            .await
    }

    async fn put_filtered(
        &self,
        repository: &RepositoryName,
        document: &Document,
        left_out: Vec<Digest>,
    ) -> Result<()> {
        self.store_manifest(repository, document, None, left_out)
            .await
    }
}

impl Local {
    async fn store_manifest(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
        left_out: Vec<Digest>,
    ) -> Result<()> {
        let mut prepared = self.registry.prepare_manifest(
            repository,
            document.digest,
            &document.media_type,
            document.body.clone(),
        )?;
        for digest in prepared.foreign {
            let linked = self.look(|view| query::linked_blob(view, repository, &digest))?;
            prepared
                .put
                .facts
                .blobs
                .extend(linked.map(|blob| ManifestReference {
                    digest,
                    size_bytes: blob.size_bytes,
                }));
        }
        prepared.put.tags = tag.into_iter().cloned().collect();
        // Allow an index whose manifests are incomplete. A cache holds only the platforms that were pulled, and other
        // sources may lack platforms too.
        prepared.put.allows_missing_manifests = prepared.put.facts.is_index;
        prepared.put.left_out = left_out;
        let put = [prepared.put];
        let propose = || self.propose(Command::PutManifest(put[0].clone()));
        let mut outcome = propose().await?;
        if matches!(outcome, Err(Rejection::TooFewCopies { .. })) {
            Box::pin(self.registry.complete_copies(&put)).await?;
            outcome = propose().await?;
        }
        match outcome {
            Ok(_) => Ok(()),
            Err(rejection @ (Rejection::TooFewCopies { .. } | Rejection::RequestTooOld)) => {
                Err(ContentError::unavailable(rejection))
            }
            Err(rejection @ (Rejection::Immutable { .. } | Rejection::QuotaExceeded { .. })) => {
                Err(ContentError::Denied(crate::error::describe(&rejection)))
            }
            Err(rejection) => Err(ContentError::Invalid(rejection.to_string())),
        }
    }
}
