//! Copies an image with all of its manifests, blobs and signatures from one store to another, or checks which of them
//! the destination lacks.

mod blob;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use oci::closure::{Completeness, DEPTH_MAX, Links, Step, Walk};
use oci::{Digest, Manifest, MediaType, Platforms, Reference, RepositoryName, Tag};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use runtime::{Pacer, Turns};

use crate::error::optional;
use crate::store::{Destination, Document, Source};
use crate::{MirrorError, Result};

const BLOBS_AT_ONCE: usize = 4;
const MANIFESTS_MAX: usize = 10_000;
const REMEMBERED_BLOBS: usize = 50_000;
pub(crate) const WARNINGS_MAX: usize = 20;

pub(crate) type Sibling<'a> =
    Box<dyn Fn(&Pair, &Digest) -> Result<Option<RepositoryName>> + Send + Sync + 'a>;

pub(crate) struct Copier<'a> {
    pub(crate) source: &'a dyn Source,
    pub(crate) destination: &'a dyn Destination,
    /// If true, the copier writes nothing and returns an error at the first difference between source and destination.
    pub(crate) only_compares: bool,
    /// The destination repository to which each blob was copied, so that other repositories can mount the blob from
    /// there.
    placed: Cache<Digest, RepositoryName>,
    /// A function that finds a destination repository from which a blob can be mounted, for blobs that an earlier
    /// copier stored.
    pub(crate) sibling: Option<Sibling<'a>>,
    /// Per-blob locks shared by concurrent copiers, so that each blob is transferred only once.
    pub(crate) turns: Turns<Digest>,
    /// The pull-through cache that is being filled, if any. Each manifest is recorded as cached before it is stored.
    pub(crate) cache: Option<(&'a crate::cache::Cache, &'a crate::cache::Target)>,
    bytes: AtomicU64,
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) platforms: Platforms,
    /// The warnings raised so far, keyed by topic. Only the first warning for each topic is kept.
    warnings: Mutex<HashMap<String, String>>,
}

/// A source repository and the destination repository that it is copied to.
pub(crate) struct Pair {
    pub(crate) from: RepositoryName,
    pub(crate) to: RepositoryName,
    /// The source's signature and attestation tags, keyed by the digest of the image they belong to. If this is empty,
    /// such tags are probed for each manifest, because some registries serve them without listing them.
    pub(crate) attached: HashMap<Digest, Vec<Tag>>,
    pub(crate) overwrites: bool,
}

/// The result of copying a tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Copied {
    Moved,
    Unchanged,
    /// The tag is an OCI referrers fallback tag. The referrers were copied, but the tag was not, because the
    /// destination keeps its own list.
    Fallback,
}

/// A manifest whose children are being copied.
struct Open {
    document: Document,
    manifest: Manifest,
    is_new: bool,
}

fn lacking(what: impl std::fmt::Display) -> MirrorError {
    MirrorError::Invalid(format!("the destination lacks {what}"))
}

impl<'a> Copier<'a> {
    pub(crate) fn new(source: &'a dyn Source, destination: &'a dyn Destination) -> Copier<'a> {
        Copier {
            source,
            destination,
            only_compares: false,
            placed: Cache::new(REMEMBERED_BLOBS),
            sibling: None,
            cache: None,
            turns: Turns::default(),
            bytes: AtomicU64::new(0),
            pacer: Arc::new(Pacer::new(0)),
            platforms: Platforms::default(),
            warnings: Mutex::default(),
        }
    }

    /// The bytes of blobs copied since the last call.
    pub(crate) fn take_bytes(&self) -> u64 {
        self.bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns warnings about content that may not have been copied even though no error occurred.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let warnings = self.warnings.lock();
        warnings.values().cloned().collect()
    }

    pub(crate) fn warn(&self, topic: String, detail: impl std::fmt::Display) {
        let mut warnings = self.warnings.lock();
        if !warnings.contains_key(&topic) {
            let warning = format!("{topic:.400}: {:.300}", detail.to_string());
            tracing::warn!("{warning}");
            if warnings.len() < WARNINGS_MAX {
                warnings.insert(topic, warning);
            }
        }
    }

    /// Copies a tag and its image. The tag is written last, so that a client never sees the image without its
    /// signatures.
    pub(crate) async fn tag(&self, pair: &Pair, tag: &Tag) -> Result<Copied> {
        let digest = self
            .source
            .resolve(&pair.from, &Reference::Tag(tag.clone()))
            .await?;
        if let Some(referrers) = self.fallback_list(pair, tag, digest).await? {
            return self
                .closure(pair, referrers)
                .await
                .map(|_| Copied::Fallback);
        }
        let Some(current) = self.replaceable(pair, tag, digest).await? else {
            return Ok(Copied::Unchanged);
        };
        if self.only_compares && current != Some(digest) {
            return self.set_tag(pair, tag, digest, current).await;
        }
        self.untagged(pair, digest).await?;
        self.set_tag(pair, tag, digest, current).await
    }

    pub(crate) async fn untagged(&self, pair: &Pair, digest: Digest) -> Result<()> {
        let stored = self.closure(pair, vec![digest]).await?;
        stored
            .contains(&digest)
            .then_some(())
            .ok_or_else(|| MirrorError::NotFound(format!("the manifest {digest}")))
    }

    /// Returns the referrers that `tag` lists if it is an OCI referrers fallback tag. The content must be inspected,
    /// because oc-mirror gives tags of the same form to ordinary images.
    pub(crate) async fn fallback_list(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
    ) -> Result<Option<Vec<Digest>>> {
        let Some((subject, "")) = tag.attachment().filter(|(subject, _)| *subject != digest) else {
            return Ok(None);
        };
        let read = async |digest| {
            self.source
                .manifest(&pair.from, &Reference::Digest(digest))
                .await?
                .parse()
        };
        let index = read(digest).await?;
        let listed = Vec::from_iter(index.manifests().map(|child| child.digest));
        if *index.media_type() != MediaType::oci_index() || index.blobs().next().is_some() {
            return Ok(None);
        }
        for child in &listed {
            if let Some(child) = optional(read(*child).await)? {
                return Ok(child
                    .subject()
                    .is_some_and(|own| own.digest == subject)
                    .then_some(listed));
            }
        }
        Ok(Some(listed))
    }

    /// Returns `None` if the destination's tag must not be overwritten. Otherwise returns `Some` with the tag's current
    /// digest, if it has one.
    async fn replaceable(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
    ) -> Result<Option<Option<Digest>>> {
        let current = self
            .destination
            .current(&pair.to, &Reference::Tag(tag.clone()))
            .await?;
        if let Some(current) = current.filter(|current| *current != digest && pair.overwrites)
            && self.has_own_signatures(pair, tag, digest, current).await?
        {
            return Ok(None);
        }
        if pair.overwrites || self.only_compares || current.is_none_or(|current| current == digest)
        {
            return Ok(Some(current));
        }
        self.warn(
            format!("{}:{tag}", pair.from),
            "it differs at the destination, and is not overwritten",
        );
        Ok(None)
    }

    /// Returns true if the destination's tag holds the source's signatures plus others that were added at the
    /// destination. Cosign keeps all of an image's signatures under one tag, so overwriting the tag would lose the
    /// added signatures. Fails if the source has new signatures as well.
    async fn has_own_signatures(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
        current: Digest,
    ) -> Result<bool> {
        if !matches!(tag.attachment(), Some((_, "sig" | "att"))) {
            return Ok(false);
        }
        let new = self
            .source
            .manifest(&pair.from, &Reference::Digest(digest))
            .await?
            .parse()?;
        let old = self
            .destination
            .manifest(&pair.to, &Reference::Digest(current))
            .await?
            .parse()?;
        let covers = |all: &Manifest, some: &Manifest| {
            some.layers()
                .iter()
                .all(|layer| all.layers().contains(layer))
        };
        // If the source still has the old manifest, then the source made the change, for example by withdrawing a
        // signature, and overwriting is safe.
        if covers(&new, &old)
            || optional(
                self.source
                    .resolve(&pair.from, &Reference::Digest(current))
                    .await,
            )?
            .is_some()
            || self.destination.has_copied(&pair.to, tag)?
        {
            return Ok(false);
        }
        covers(&old, &new).then_some(true).ok_or_else(|| MirrorError::Invalid(format!(
        "each side has signatures in {tag} that the other lacks; delete that tag at the destination, and sign again after the next run"
    )))
    }

    async fn set_tag(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
        current: Option<Digest>,
    ) -> Result<Copied> {
        match current {
            Some(current) if current == digest => Ok(Copied::Unchanged),
            Some(current) if self.only_compares => Err(MirrorError::Invalid(format!(
                "the tag {tag} is {digest} at the source and {current} at the destination"
            ))),
            None if self.only_compares => Err(lacking(format_args!("the tag {tag}"))),
            _ => {
                let document = self.read(pair, digest, true).await?;
                self.destination
                    .put_tag(
                        &pair.to,
                        &document,
                        tag,
                        self.source.tag_time(&pair.from, tag)?,
                    )
                    .await
                    .map(|()| Copied::Moved)
            }
        }
    }

    /// Reads a manifest from the destination if it was already copied and reads there are not rate limited. Otherwise
    /// reads it from the source.
    async fn read(&self, pair: &Pair, digest: Digest, is_copied: bool) -> Result<Document> {
        let reference = Reference::Digest(digest);
        if is_copied && !self.destination.is_metered() {
            self.destination.manifest(&pair.to, &reference).await
        } else {
            self.source.manifest(&pair.from, &reference).await
        }
    }

    /// Copies `roots` with everything they reference, and returns the manifests that the destination now has. Manifests
    /// that are listed but missing at the source are left out.
    async fn closure(&self, pair: &Pair, roots: Vec<Digest>) -> Result<HashSet<Digest>> {
        let (mut walk, mut open, mut stored) = (Walk::new(roots), Vec::new(), HashSet::new());
        while let Some(step) = walk.step() {
            match step {
                Step::Read(_) if open.len() > DEPTH_MAX || walk.size() > MANIFESTS_MAX => {
                    return Err(MirrorError::Invalid(format!(
                        "more than {MANIFESTS_MAX} manifests, or nested deeper than {DEPTH_MAX}"
                    )));
                }
                Step::Read(digest) => {
                    let is_new = self
                        .destination
                        .current(&pair.to, &Reference::Digest(digest))
                        .await?
                        .is_none();
                    if let Some(document) = optional(self.read(pair, digest, !is_new).await)? {
                        let manifest = document.parse()?;
                        walk.follow(digest, self.links(pair, &digest, &manifest).await?);
                        open.push(Open {
                            document,
                            manifest,
                            is_new,
                        });
                    } else if open.is_empty() && !stored.is_empty() {
                        self.warn(
                            format!("{}@{digest}", pair.from),
                            "the source lists this signature or referrer, but does not have it",
                        );
                    }
                }
                Step::Store(digest) => {
                    if let Some(open) = open.pop() {
                        self.store(pair, &open, &stored).await?;
                    }
                    stored.insert(digest);
                }
                Step::Tag(tag, digest) => {
                    if let Some(current) = self.replaceable(pair, &tag, digest).await? {
                        self.set_tag(pair, &tag, digest, current).await?;
                    }
                }
            }
        }
        Ok(stored)
    }

    /// Turns a "denied" response to a signature or referrer lookup into a warning, because some registries respond that
    /// way for content that does not exist.
    fn probed<T>(&self, pair: &Pair, outcome: Result<Vec<T>>) -> Result<Vec<T>> {
        if let Err(error @ MirrorError::Denied(_)) = &outcome {
            self.warn(
                format!(
                    "{} may have signatures or referrers that are not copied",
                    pair.from
                ),
                error,
            );
            return Ok(Vec::new());
        }
        outcome
    }

    async fn links(&self, pair: &Pair, digest: &Digest, manifest: &Manifest) -> Result<Links> {
        let (mut tags, referrers) = (Vec::new(), self.source.referrers(&pair.from, digest).await);
        let referrers = self.probed(pair, referrers)?;
        if pair.attached.is_empty() {
            for found in self.source.attached_tags(&pair.from, digest).await {
                let found = found.map_err(|error| match error {
                    MirrorError::Invalid(reason) => MirrorError::Denied(reason),
                    error => error,
                });
                tags.extend(self.probed(pair, found.map(|found| vec![found]))?);
            }
        }
        for tag in pair.attached.get(digest).into_iter().flatten() {
            let target = self
                .source
                .resolve(&pair.from, &Reference::Tag(tag.clone()))
                .await;
            tags.extend(optional(target)?.map(|target| (tag.clone(), target)));
        }
        Ok(Links {
            children: self.platforms.children(manifest),
            referrers,
            tags,
        })
    }

    /// Copies a manifest and its blobs. The blobs are checked even if the destination has the manifest, so that corrupt
    /// or lost blobs are repaired.
    async fn store(&self, pair: &Pair, open: &Open, stored: &HashSet<Digest>) -> Result<()> {
        let Open {
            document,
            manifest,
            is_new,
        } = open;
        let left_out = self.platforms.left_out(manifest);
        if let Some(platform) = self
            .platforms
            .missing(manifest, |child| stored.contains(child))
        {
            return Err(MirrorError::NotFound(format!("the image for {platform}")));
        }
        match manifest.completeness(|child| stored.contains(child)) {
            Completeness::Whole => {}
            Completeness::Sparse(_)
                if manifest.manifests().all(|child| {
                    stored.contains(&child.digest) || left_out.contains(&child.digest)
                }) => {}
            Completeness::Sparse(absent) => self.warn(
                format!("{}@{}", pair.from, document.digest),
                format_args!("the source lacks {absent} of its manifests"),
            ),
            Completeness::Hollow(child) => {
                return Err(MirrorError::NotFound(format!(
                    "the listed manifest {child}"
                )));
            }
        }
        let is_missing = *is_new || !self.is_listed(pair, open).await?;
        if is_missing && self.only_compares {
            return Err(lacking(format_args!(
                "the manifest or referrer {}",
                document.digest
            )));
        }
        let copies = Vec::from_iter(
            manifest
                .carried_blobs()
                .into_iter()
                .map(|(blob, is_required)| self.blob(pair, blob, is_required)),
        );
        stream::iter(copies)
            .buffer_unordered(BLOBS_AT_ONCE)
            .try_collect::<()>()
            .await?;
        if is_missing {
            if let Some((cache, target)) = self.cache {
                cache.record_use(target, &document.digest).await?;
            }
            self.destination
                .put_filtered(&pair.to, document, Vec::from_iter(left_out))
                .await?;
        }
        Ok(())
    }

    /// Returns false if the manifest is a referrer that the destination does not list. On a registry without the
    /// referrers API, updating the list is a separate request that may have failed.
    async fn is_listed(&self, pair: &Pair, open: &Open) -> Result<bool> {
        let Some(subject) = open
            .manifest
            .subject()
            .filter(|_| self.destination.is_metered())
        else {
            return Ok(true);
        };
        match self.destination.referrers(&pair.to, &subject.digest).await {
            Err(MirrorError::Denied(_)) => Ok(false),
            listed => Ok(listed?.contains(&open.document.digest)),
        }
    }
}
