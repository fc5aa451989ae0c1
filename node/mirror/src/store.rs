//! The two ends of a copy.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use oci::{Algorithm, Descriptor, Digest, Manifest, MediaType, Reference, RepositoryName, Tag};
use runtime::Pacer;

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
    /// Without `expected`, the digest is its SHA-256.
    pub fn check(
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
        let media_type = Manifest::parse_stored(content_type, &body)?
            .media_type()
            .clone();
        Ok(Document {
            digest,
            media_type,
            body,
        })
    }

    /// Its content.
    pub fn parse(&self) -> Result<Manifest> {
        Ok(Manifest::parse(Some(&self.media_type), &self.body)?)
    }
}

/// Every lookup fails with [`MirrorError::NotFound`] for what is not there.
#[async_trait]
pub trait Source: Send + Sync {
    /// All names, in any order.
    async fn repositories(&self) -> Result<Vec<RepositoryName>>;
    /// All tags, in any order.
    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>>;
    /// Looks a manifest up without downloading it, which rate limits would count.
    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest>;
    /// Checked against its digest.
    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document>;
    /// The manifests whose subject it is.
    async fn referrers(&self, repository: &RepositoryName, subject: &Digest)
    -> Result<Vec<Digest>>;
    /// Cosign's tags for a manifest, with what they point to. Each may fail by itself.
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
    /// The tags of a repository, or else all repositories, with the names that are not valid here.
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
    /// When a tag was set, in Unix milliseconds; 0: unknown.
    fn tag_time(&self, _repository: &RepositoryName, _tag: &Tag) -> Result<u64> {
        Ok(0)
    }
    /// Unverified: the destination checks it.
    async fn blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<ByteStream>;
}

/// A source that can also be written.
#[async_trait]
pub trait Destination: Source {
    /// Whether reading a manifest here may count against a rate limit.
    fn is_metered(&self) -> bool {
        false
    }
    /// Whether this writer is known to have set the tag last.
    fn has_copied(&self, _repository: &RepositoryName, _tag: &Tag) -> Result<bool> {
        Ok(false)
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
    /// Whether an upload of the blob was interrupted.
    fn has_upload(&self, _repository: &RepositoryName, _digest: &Digest) -> bool {
        false
    }

    /// How much it has of an interrupted upload. The next [`Destination::put_blob`] takes only the rest.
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
    /// [`Destination::put_manifest`] with the [`Source::tag_time`] of its tag.
    async fn put_tag(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: &Tag,
        _unix_ms: u64,
    ) -> Result<()> {
        self.put_manifest(repository, document, Some(tag)).await
    }
    /// [`Destination::put_manifest`] for an index whose other platforms were left out on purpose.
    async fn put_filtered(
        &self,
        repository: &RepositoryName,
        document: &Document,
        _left_out: Vec<Digest>,
    ) -> Result<()> {
        self.put_manifest(repository, document, None).await
    }

    /// Stores a manifest whose blobs are there.
    async fn put_manifest(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
    ) -> Result<()>;
}

pub(crate) fn paced(bytes: ByteStream, pacer: Arc<Pacer>) -> ByteStream {
    let wait = move |piece: Result<Bytes>| {
        let pacer = pacer.clone();
        async move {
            let piece = piece?;
            pacer.take(piece.len() as u64).await;
            Ok(piece)
        }
    };
    bytes.then(wait).boxed()
}

/// The part of `chunk`, which starts at `offset`, that lies in `wanted`.
pub(crate) fn part(chunk: &Bytes, offset: u64, wanted: &Range<u64>) -> Bytes {
    let index = |position: u64| {
        usize::try_from(position.saturating_sub(offset))
            .unwrap_or(usize::MAX)
            .min(chunk.len())
    };
    chunk.slice(index(wanted.start)..index(wanted.end.max(wanted.start)))
}

pub(crate) fn skipping(bytes: ByteStream, start: u64) -> ByteStream {
    let mut offset = 0;
    let rest = move |chunk: Bytes| {
        offset += chunk.len() as u64;
        part(&chunk, offset - chunk.len() as u64, &(start..u64::MAX))
    };
    bytes
        .map_ok(rest)
        .try_filter(|part| std::future::ready(!part.is_empty()))
        .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blobs_share_one_rate() {
        let (pacer, started) = (Arc::new(Pacer::new(1000)), tokio::time::Instant::now());
        let blob = || {
            paced(
                futures::stream::repeat(Ok(Bytes::from(vec![0; 1000])))
                    .take(5)
                    .boxed(),
                pacer.clone(),
            )
            .count()
        };
        assert_eq!(tokio::join!(blob(), blob()), (5, 5));
        assert_eq!(started.elapsed().as_secs(), 9, "on the test's clock");
    }
}
