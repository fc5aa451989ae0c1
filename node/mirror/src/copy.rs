//! Copies an image with everything that it needs, and with what refers to it.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use oci::{Descriptor, Digest, Reference, RepositoryName, Tag};
use quick_cache::sync::Cache;

use crate::error::optional;
use crate::store::{Destination, Document, Source};
use crate::{MirrorError, Result};

const BLOBS_AT_ONCE: usize = 4;
/// Indexes in indexes, and referrers of referrers.
const DEPTH_MAX: usize = 16;
const MANIFESTS_MAX: usize = 10_000;
const REMEMBERED_BLOBS: usize = 50_000;
const COSIGN_SUFFIXES: [&str; 3] = ["sig", "att", "sbom"];

pub(crate) struct Copier<'a> {
    pub(crate) source: &'a dyn Source,
    pub(crate) destination: &'a dyn Destination,
    /// Where a blob of this source went, so that another repository can mount it.
    placed: Cache<Digest, RepositoryName>,
    bytes: AtomicU64,
}

/// One repository on both sides.
pub(crate) struct Pair {
    pub(crate) from: RepositoryName,
    pub(crate) to: RepositoryName,
    /// The source's tags, sorted, if they are known. They save looking for cosign's tags one by one.
    pub(crate) tags: Option<Vec<Tag>>,
    pub(crate) overwrites: bool,
}

impl<'a> Copier<'a> {
    pub(crate) fn new(source: &'a dyn Source, destination: &'a dyn Destination) -> Copier<'a> {
        Copier {
            source,
            destination,
            placed: Cache::new(REMEMBERED_BLOBS),
            bytes: AtomicU64::new(0),
        }
    }

    /// The bytes of blobs copied since the last call.
    pub(crate) fn take_bytes(&self) -> u64 {
        self.bytes.swap(0, Ordering::Relaxed)
    }

    /// False if the destination's tag stayed as it was.
    pub(crate) async fn tag(&self, pair: &Pair, tag: &Tag) -> Result<bool> {
        self.tagged(pair, tag, &mut HashSet::new(), 0).await
    }

    pub(crate) async fn untagged(&self, pair: &Pair, digest: Digest) -> Result<()> {
        self.manifest(pair, digest, &mut HashSet::new(), 0).await
    }

    /// The tag moves last, so that a client never sees an image without its signatures.
    async fn tagged(
        &self,
        pair: &Pair,
        tag: &Tag,
        seen: &mut HashSet<Digest>,
        depth: usize,
    ) -> Result<bool> {
        let reference = Reference::Tag(tag.clone());
        let digest = self.source.resolve(&pair.from, &reference).await?;
        let current = self.destination.current(&pair.to, &reference).await?;
        if !pair.overwrites && current.is_some_and(|current| current != digest) {
            return Ok(false);
        }
        self.manifest(pair, digest, seen, depth).await?;
        if current != Some(digest) {
            let document = self.read(pair, digest, true).await?;
            self.destination
                .put_manifest(&pair.to, &document, Some(tag))
                .await?;
        }
        Ok(current != Some(digest))
    }

    /// From the side where it costs less.
    async fn read(&self, pair: &Pair, digest: Digest, is_copied: bool) -> Result<Document> {
        if is_copied && !self.destination.is_metered() {
            self.destination
                .manifest(&pair.to, &Reference::Digest(digest))
                .await
        } else {
            self.source
                .manifest(&pair.from, &Reference::Digest(digest))
                .await
        }
    }

    fn manifest<'f>(
        &'f self,
        pair: &'f Pair,
        digest: Digest,
        seen: &'f mut HashSet<Digest>,
        depth: usize,
    ) -> BoxFuture<'f, Result<()>> {
        async move {
            if !seen.insert(digest) {
                return Ok(());
            } else if depth > DEPTH_MAX || seen.len() > MANIFESTS_MAX {
                return Err(MirrorError::Invalid(format!(
                    "more than {MANIFESTS_MAX} manifests, or nested deeper than {DEPTH_MAX}"
                )));
            }
            let is_new = self
                .destination
                .current(&pair.to, &Reference::Digest(digest))
                .await?
                .is_none();
            let document = self.read(pair, digest, !is_new).await?;
            let parsed = document.parse()?;
            for child in parsed.manifests() {
                // An index may name platforms that the source never had.
                let child = Reference::Digest(child.digest);
                if let Some(child) = optional(self.source.resolve(&pair.from, &child).await)? {
                    self.manifest(pair, child, seen, depth + 1).await?;
                }
            }
            if is_new {
                let mut digests = HashSet::new();
                let blobs = parsed
                    .config()
                    .into_iter()
                    .chain(parsed.layers())
                    .filter(|blob| digests.insert(blob.digest));
                let copies: Vec<_> = blobs.map(|blob| self.blob(pair, blob)).collect();
                stream::iter(copies)
                    .buffer_unordered(BLOBS_AT_ONCE)
                    .try_collect::<()>()
                    .await?;
                self.destination
                    .put_manifest(&pair.to, &document, None)
                    .await?;
            }
            self.attachments(pair, &digest, seen, depth + 1).await
        }
        .boxed()
    }

    async fn attachments(
        &self,
        pair: &Pair,
        subject: &Digest,
        seen: &mut HashSet<Digest>,
        depth: usize,
    ) -> Result<()> {
        for referrer in self.source.referrers(&pair.from, subject).await? {
            // A fallback tag may list what was deleted.
            if optional(
                self.source
                    .resolve(&pair.from, &Reference::Digest(referrer))
                    .await,
            )?
            .is_some()
            {
                self.manifest(pair, referrer, seen, depth).await?;
            }
        }
        for suffix in COSIGN_SUFFIXES {
            let tag = Tag::attached(subject, suffix);
            let exists = match &pair.tags {
                Some(tags) => tags.binary_search(&tag).is_ok(),
                None => optional(
                    self.source
                        .resolve(&pair.from, &Reference::Tag(tag.clone()))
                        .await,
                )?
                .is_some(),
            };
            if exists {
                self.tagged(pair, &tag, seen, depth).await?;
            }
        }
        Ok(())
    }

    async fn blob(&self, pair: &Pair, blob: &Descriptor) -> Result<()> {
        let sibling = self.placed.get(&blob.digest);
        if self
            .destination
            .claim_blob(&pair.to, &blob.digest, sibling.as_ref())
            .await?
        {
            return Ok(());
        }
        let bytes = match self.source.blob(&pair.from, &blob.digest).await {
            Err(MirrorError::NotFound(_)) if blob.media_type.is_nondistributable() => return Ok(()),
            bytes => bytes?,
        };
        self.destination.put_blob(&pair.to, blob, bytes).await?;
        self.placed.insert(blob.digest, pair.to.clone());
        self.bytes.fetch_add(blob.size_bytes, Ordering::Relaxed);
        Ok(())
    }
}
