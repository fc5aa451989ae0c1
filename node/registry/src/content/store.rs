//! The `Source` and `Destination` traits, between which images are copied.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use oci::{Algorithm, Descriptor, Digest, Manifest, MediaType, Reference, RepositoryName, Tag};

use super::error::optional;
use super::{ContentError, Result};

/// The bytes of a blob.
pub type ByteStream = BoxStream<'static, Result<Bytes>>;

/// A manifest whose bytes match its digest.
#[derive(Clone, Debug)]
pub struct Document {
    /// The digest of `body`.
    pub digest: Digest,
    /// The manifest's media type, as the source reported it or as determined from `body`.
    pub media_type: MediaType,
    /// The manifest's bytes, exactly as received.
    pub body: Bytes,
}

impl Document {
    /// Parses a manifest and verifies it against the `expected` digest. If no digest is given, computes its SHA-256
    /// digest.
    pub fn check(
        expected: Option<&Digest>,
        content_type: Option<&MediaType>,
        body: Bytes,
    ) -> Result<Document> {
        let digest = Digest::of(expected.map_or(Algorithm::Sha256, Digest::algorithm), &body);
        if let Some(expected) = expected.filter(|expected| **expected != digest) {
            return Err(ContentError::Invalid(format!(
                "the manifest {expected} does not match its digest"
            )));
        }
        let media_type = Manifest::parse_stored(content_type, &body)?
            .media_type()
            .clone();
        Ok(Document {
            digest,
            media_type,
            body,
        })
    }

    /// Parses the manifest's bytes.
    pub fn parse(&self) -> Result<Manifest> {
        Ok(Manifest::parse(Some(&self.media_type), &self.body)?)
    }
}

/// A store from which images can be read. Lookups of missing content fail with [`ContentError::NotFound`].
#[async_trait]
pub trait Source: Send + Sync {
    /// Returns the names of all repositories, in any order.
    async fn repositories(&self) -> Result<Vec<RepositoryName>>;
    /// Returns all tags of `repository`, in any order.
    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>>;
    /// Returns a manifest's digest. Avoids downloading the manifest, because downloads count against rate limits.
    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest>;
    /// Fetches a manifest and verifies it against its digest.
    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document>;
    /// Returns the digests of the manifests that refer to `subject`.
    async fn referrers(&self, repository: &RepositoryName, subject: &Digest)
    -> Result<Vec<Digest>>;
    /// Returns the Cosign tags of `subject`, such as its signature tag, with their digests. Each lookup has its own
    /// result.
    async fn attached_tags(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Vec<Result<(Tag, Digest)>> {
        let probes = Tag::COSIGN_SUFFIXES.map(async |suffix| {
            let tag = Tag::attached(subject, suffix);
            let found = optional(self.resolve(repository, &Reference::Tag(tag.clone())).await);
            found
                .map(|found| found.map(|digest| (tag, digest)))
                .transpose()
        });
        futures::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .collect()
    }
    /// Lists the tags of `repository`, or all repositories if it is `None`. The list includes names that Argosy
    /// considers invalid.
    async fn names(&self, repository: Option<&RepositoryName>) -> Result<Vec<String>> {
        Ok(match repository {
            Some(repository) => self
                .tags(repository)
                .await?
                .iter()
                .map(Tag::to_string)
                .collect(),
            None => self
                .repositories()
                .await?
                .iter()
                .map(RepositoryName::to_string)
                .collect(),
        })
    }
    /// Returns true if `repository` is a pull-through cache. Only the tags and platforms that such a cache has stored
    /// are read from it.
    async fn is_cache(&self, _repository: &RepositoryName) -> Result<bool> {
        Ok(false)
    }
    /// Returns true if the manifest does not exist. A manifest that a cache has merely evicted does not count as
    /// deleted.
    async fn is_deleted(&self, repository: &RepositoryName, reference: &Reference) -> Result<bool> {
        Ok(optional(self.manifest(repository, reference).await)?.is_none())
    }
    /// Returns when a tag was set, in Unix milliseconds, or 0 if that is unknown.
    fn tag_time(&self, _repository: &RepositoryName, _tag: &Tag) -> Result<u64> {
        Ok(0)
    }
    /// Streams a blob without verifying it. The destination must check the digest.
    async fn blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<ByteStream>;
}

/// A store to which images can be copied. It can also be read as a [`Source`].
#[async_trait]
pub trait Destination: Source {
    /// Returns true if reading a manifest from this destination may count against a rate limit.
    fn is_metered(&self) -> bool {
        false
    }
    /// Returns true if the tag's last change is known to have been made by this writer, such as the same sync rule.
    fn has_copied(&self, _repository: &RepositoryName, _tag: &Tag) -> Result<bool> {
        Ok(false)
    }
    /// Returns the digest that `reference` currently has at the destination, or `None` if it does not exist.
    async fn current(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<Digest>> {
        optional(self.resolve(repository, reference).await)
    }
    /// Returns true if the repository has the manifest, unless the destination says that a blob of it is unreadable.
    async fn has_intact_manifest(
        &self,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<bool> {
        let current = self.current(repository, &Reference::Digest(digest)).await;
        Ok(current?.is_some())
    }
    /// Returns true if the repository has the blob. If the blob is missing, first tries to mount it from the repository
    /// `sibling`.
    async fn claim_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        sibling: Option<&RepositoryName>,
    ) -> Result<bool>;
    /// Returns true if an upload of the blob was interrupted.
    fn has_upload(&self, _repository: &RepositoryName, _digest: &Digest) -> bool {
        false
    }

    /// Returns how many bytes of an interrupted upload the destination has received. The next [`Destination::put_blob`]
    /// must send only the remaining bytes.
    async fn uploaded_bytes(&self, _repository: &RepositoryName, _digest: &Digest) -> Result<u64> {
        Ok(0)
    }

    /// Stores a blob if it matches its descriptor.
    async fn put_blob(
        &self,
        repository: &RepositoryName,
        blob: &Descriptor,
        bytes: ByteStream,
    ) -> Result<()>;
    /// Stores a manifest under `tag`, passing on the time at which the tag was set at the source
    /// ([`Source::tag_time`]).
    async fn put_tag(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: &Tag,
        _unix_ms: u64,
    ) -> Result<()> {
        self.put_manifest(repository, document, Some(tag)).await
    }
    /// Stores a manifest without a tag. If the manifest is an index, `_left_out` lists the manifests of the platforms
    /// that were deliberately not copied.
    async fn put_filtered(
        &self,
        repository: &RepositoryName,
        document: &Document,
        _left_out: Vec<Digest>,
    ) -> Result<()> {
        self.put_manifest(repository, document, None).await
    }

    /// Stores a manifest. Its blobs must already be at the destination.
    async fn put_manifest(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
    ) -> Result<()>;
}
