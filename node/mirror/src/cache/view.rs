//! A cached repository as a source, for what has to read its signatures.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use oci::{Digest, Reference, RepositoryName, Tag};
use registry::Caller;

use super::{Blob, Cache, Target};
use crate::Result;
use crate::store::{ByteStream, Document, Source};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Reads through the cache, so what it has read outlasts the upstream. It ignores the names that it is given.
pub struct View<'a> {
    cache: &'a Arc<Cache>,
    target: &'a Target,
}

impl Cache {
    /// The repository of `target`.
    pub fn view<'a>(self: &'a Arc<Self>, target: &'a Target) -> View<'a> {
        View {
            cache: self,
            target,
        }
    }
}

#[async_trait]
impl Source for View<'_> {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        Ok(vec![self.target.local.clone()])
    }

    async fn tags(&self, _: &RepositoryName) -> Result<Vec<Tag>> {
        match self.cache.tags(self.target).await? {
            Some(tags) => Ok(tags),
            None => self.cache.local.tags(&self.target.local).await,
        }
    }

    async fn resolve(&self, name: &RepositoryName, reference: &Reference) -> Result<Digest> {
        Ok(self.manifest(name, reference).await?.digest)
    }

    async fn manifest(&self, _: &RepositoryName, reference: &Reference) -> Result<Document> {
        let (info, body) = self
            .cache
            .manifest(
                &Caller::until(Instant::now() + TIMEOUT),
                self.target,
                reference,
            )
            .await?
            .value;
        Ok(Document {
            digest: info.digest,
            media_type: info.media_type,
            body,
        })
    }

    async fn referrers(&self, _: &RepositoryName, subject: &Digest) -> Result<Vec<Digest>> {
        match self.cache.referrers(self.target, subject).await? {
            Some(found) => Ok(found.iter().map(|referrer| referrer.digest).collect()),
            None => {
                self.cache
                    .local
                    .referrers(&self.target.local, subject)
                    .await
            }
        }
    }

    async fn blob(&self, _: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        match self.cache.blob(self.target, digest, false).await? {
            Blob::Arriving(_, bytes) => Ok(bytes),
            Blob::Stored(_) => self.cache.local.blob(&self.target.local, digest).await,
        }
    }
}
