//! A read-only view of the cluster with uncommitted changes applied, so that a dry run can reuse the code that serves
//! requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use metadata::changes::{Changes, Overlay};
use metadata::command::Command;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{LogError, MetadataLog};
use metadata::response::Outcome;
use metadata::view::{MetadataView, ViewError};
use metadata::{difference, query};
use oci::{Digest, Reference, RepositoryName, Tag};

use super::{ByteStream, ContentError, Document, Local, Result, Source};

struct AssumedLog {
    real: Arc<dyn MetadataLog>,
    changes: Changes,
}

#[async_trait]
impl MetadataLog for AssumedLog {
    async fn propose(
        &self,
        _: Command,
        _: &str,
        _: Instant,
    ) -> std::result::Result<Outcome, LogError> {
        Err(LogError::DryRun)
    }

    async fn barrier(&self, deadline: Instant) -> std::result::Result<LogIndex, LogError> {
        self.real.barrier(deadline).await
    }

    async fn wait_applied(
        &self,
        index: LogIndex,
        deadline: Instant,
    ) -> std::result::Result<(), LogError> {
        self.real.wait_applied(index, deadline).await
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> std::result::Result<(), ViewError>,
    ) -> std::result::Result<(), ViewError> {
        self.real
            .read(&mut |view| reader(&Overlay::with_changes(view, &self.changes)))
    }

    fn node_id(&self) -> NodeId {
        self.real.node_id()
    }

    fn is_leader(&self) -> bool {
        false
    }
}

/// An image source that shows the registry's content as it would be after a set of uncommitted changes.
pub struct Assumed {
    /// A handle that reads the state with the changes applied. Its Raft proposals always fail.
    pub local: Local,
    real: Local,
    lenders: BTreeSet<RepositoryName>,
}

impl Assumed {
    /// Creates a view of `real` with `changes` applied. If the changes mount blobs from other repositories, `lenders`
    /// lists those repositories, so that the blobs can be read there.
    pub fn new(real: &Local, changes: Changes, lenders: BTreeSet<RepositoryName>) -> Assumed {
        let log = Arc::new(AssumedLog {
            real: real.log.clone(),
            changes,
        });
        Assumed {
            local: Local {
                log,
                ..real.clone()
            },
            real: real.clone(),
            lenders,
        }
    }
}

#[async_trait]
impl Source for Assumed {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        self.local.repositories().await
    }

    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>> {
        self.local.tags(repository).await
    }

    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest> {
        let found = self
            .local
            .look(|view| difference::resolve(view, repository, reference))?;
        found.ok_or_else(|| ContentError::NotFound(format!("the manifest {reference}")))
    }

    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document> {
        let digest = self.resolve(repository, reference).await?;
        let stored = self.local.look(|view| {
            let record = query::manifest(view, repository, &digest)?;
            Ok(record.zip(query::manifest_body(view, repository, &digest)?))
        })?;
        let (record, body) =
            stored.ok_or_else(|| ContentError::NotFound(format!("the manifest {digest}")))?;
        Ok(Document {
            digest,
            media_type: record.media_type,
            body,
        })
    }

    async fn referrers(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Result<Vec<Digest>> {
        self.local
            .look(|view| query::manifest_digests(view, repository, Some(subject)))
    }

    async fn blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        let holder = self.real.look(|view| {
            for name in [repository].into_iter().chain(&self.lenders) {
                if query::linked_blob(view, name, digest)?.is_some() {
                    return Ok(name);
                }
            }
            Ok(repository)
        })?;
        self.real.blob(holder, digest).await
    }
}
