//! The two ends of a copy.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use oci::{Algorithm, Descriptor, Digest, Manifest, MediaType, Reference, RepositoryName, Tag};

use crate::error::optional;
use crate::{MirrorError, Result};

/// The bytes of a blob.
pub type ByteStream = BoxStream<'static, Result<Bytes>>;

/// A manifest whose bytes match its digest.
#[derive(Clone, Debug)]
pub struct Document {
    /// Of `body`.
    pub digest: Digest,
    /// As the source gave it.
    pub media_type: MediaType,
    /// Unchanged.
    pub body: Bytes,
}

impl Document {
    pub(crate) fn check(
        expected: Option<&Digest>,
        content_type: Option<&MediaType>,
        body: Bytes,
    ) -> Result<Document> {
        let digest = Digest::of(expected.map_or(Algorithm::Sha256, Digest::algorithm), &body);
        if let Some(expected) = expected.filter(|expected| **expected != digest) {
            return Err(MirrorError::Invalid(format!(
                "the manifest {expected} does not match its digest"
            )));
        }
        let media_type = Manifest::parse(content_type, &body)?.media_type().clone();
        Ok(Document {
            digest,
            media_type,
            body,
        })
    }

    pub(crate) fn parse(&self) -> Result<Manifest> {
        Ok(Manifest::parse(Some(&self.media_type), &self.body)?)
    }
}

/// Every lookup fails with [`MirrorError::NotFound`] for what is not there.
#[async_trait]
pub(crate) trait Source: Send + Sync {
    /// All names, in any order.
    async fn repositories(&self) -> Result<Vec<RepositoryName>>;
    /// All tags, in any order.
    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>>;
    /// Looks a manifest up without downloading it, which rate limits would count.
    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest>;
    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document>;
    async fn referrers(&self, repository: &RepositoryName, subject: &Digest)
    -> Result<Vec<Digest>>;
    /// Unverified: the destination checks it.
    async fn blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<ByteStream>;
}

#[async_trait]
pub(crate) trait Destination: Source {
    /// Whether reading a manifest here may count against a rate limit.
    fn is_metered(&self) -> bool {
        false
    }
    /// What a reference names here, if anything.
    async fn current(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<Digest>> {
        optional(self.resolve(repository, reference).await)
    }
    /// Whether the repository has the blob, perhaps after mounting it from `sibling`.
    async fn claim_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        sibling: Option<&RepositoryName>,
    ) -> Result<bool>;
    async fn put_blob(
        &self,
        repository: &RepositoryName,
        blob: &Descriptor,
        bytes: ByteStream,
    ) -> Result<()>;
    async fn put_manifest(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
    ) -> Result<()>;
}

/// The tag under which clients list referrers where a registry has no API for them. Cosign's tags start with it.
pub(crate) fn fallback_tag(subject: &Digest) -> String {
    format!("{}-{:.64}", subject.algorithm(), subject.hex())
}

/// The subject of a fallback or cosign tag, and what follows it.
pub(crate) fn attachment(tag: &Tag) -> Option<(Digest, &str)> {
    let (subject, suffix) = tag.as_str().split_once('.').unwrap_or((tag.as_str(), ""));
    Some((Digest::parse(&subject.replacen('-', ":", 1)).ok()?, suffix))
}
