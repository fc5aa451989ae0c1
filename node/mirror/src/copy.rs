//! Copies an image with all of its manifests, blobs and signatures from one store to another, or checks which of them
//! the destination lacks.

mod blob;
mod tag;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use oci::closure::{Completeness, DEPTH_MAX, Links, Step, Walk};
use oci::{Digest, Manifest, Platforms, Reference, RepositoryName, Tag};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use runtime::{Pacer, Turns};

use registry::content::optional;
use registry::content::{ContentError, Result};
use registry::content::{Destination, Document, Source};

const BLOBS_AT_ONCE: usize = 4;
const MANIFESTS_MAX: usize = 10_000;
const REMEMBERED_BLOBS: usize = 50_000;
pub(crate) const WARNINGS_MAX: usize = 20;

pub(crate) type Sibling<'a> =
    Box<dyn Fn(&Pair, &Digest) -> Result<Option<RepositoryName>> + Send + Sync + 'a>;

/// A check that runs before a copy moves a tag at the destination. The check can veto the move.
#[async_trait::async_trait]
pub(crate) trait MoveGuard: Send + Sync {
    /// Returns the reason why the tag at the destination must not be set to `digest`, or `None` if it may be.
    async fn veto(&self, pair: &Pair, tag: &Tag, digest: Digest) -> Result<Option<Copied>>;

    /// Notes that the tag has `digest` on both sides. `is_written` is true if the copy has just set it.
    async fn agreed(&self, pair: &Pair, tag: &Tag, digest: Digest, is_written: bool) -> Result<()>;
}

pub(crate) struct Copier<'a> {
    pub(crate) source: &'a dyn Source,
    /// The source to read from when [`Pair::is_named`] is true. It is `None` if such pairs use `source` too.
    pub(crate) named_source: Option<Box<dyn Source>>,
    pub(crate) destination: &'a dyn Destination,
    /// If true, the copier writes nothing and returns an error at the first difference between source and destination.
    pub(crate) only_compares: bool,
    /// If true, the copier does not check the blobs of a manifest that the destination already has.
    pub(crate) trusts_manifests: bool,
    /// True if the source's tag lists are known to include every signature and attestation.
    pub(crate) trusts_tag_lists: bool,
    /// The destination repository to which each blob was copied, so that other repositories can mount the blob from
    /// there.
    placed: Cache<Digest, RepositoryName>,
    /// A function that finds a destination repository from which a blob can be mounted, for blobs that an earlier
    /// copier stored.
    pub(crate) sibling: Option<Sibling<'a>>,
    pub(crate) guard: Option<Box<dyn MoveGuard + 'a>>,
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
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) from: RepositoryName,
    pub(crate) to: RepositoryName,
    /// The source's signature and attestation tags, keyed by the digest of the image they belong to. If this is empty,
    /// such tags are probed for each manifest, because some registries serve them without listing them.
    pub(crate) attached: Arc<HashMap<Digest, Vec<Tag>>>,
    pub(crate) overwrites: bool,
    /// True while copying a tag that a sync rule lists by its exact name rather than by a pattern. If the source is a
    /// pull-through cache, it may fetch such a tag from its upstream.
    pub(crate) is_named: bool,
}

impl Pair {
    pub(crate) fn new(from: RepositoryName, to: RepositoryName, overwrites: bool) -> Pair {
        Pair {
            from,
            to,
            attached: Arc::default(),
            overwrites,
            is_named: false,
        }
    }
}

/// The result of copying a tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Copied {
    Moved,
    Unchanged,
    /// The tag is newer at the destination, and a rule in the other direction copies it.
    Ahead,
    /// Somebody has changed the tag at the destination, so it was left alone.
    Conflict,
    /// A block refuses the image, so it was left out.
    Blocked,
    /// The tag is an OCI referrers fallback tag. The referrers were copied, but the tag was not, because the
    /// destination keeps its own list.
    Fallback,
    /// The source is a pull-through cache that has not stored enough of the image.
    Uncached,
}

/// A manifest whose children are being copied.
struct Open {
    document: Document,
    manifest: Manifest,
    is_new: bool,
}

fn lacking(what: impl std::fmt::Display) -> ContentError {
    ContentError::Invalid(format!("the destination lacks {what}"))
}

impl<'a> Copier<'a> {
    pub(crate) fn new(source: &'a dyn Source, destination: &'a dyn Destination) -> Copier<'a> {
        Copier {
            source,
            named_source: None,
            destination,
            only_compares: false,
            trusts_manifests: false,
            trusts_tag_lists: false,
            placed: Cache::new(REMEMBERED_BLOBS),
            sibling: None,
            guard: None,
            cache: None,
            turns: Turns::default(),
            bytes: AtomicU64::new(0),
            pacer: Arc::new(Pacer::new(0)),
            platforms: Platforms::default(),
            warnings: Mutex::default(),
        }
    }

    pub(crate) fn source_of(&self, pair: &Pair) -> &dyn Source {
        match &self.named_source {
            Some(source) if pair.is_named => &**source,
            _ => self.source,
        }
    }

    /// Returns the number of blob bytes that were copied since the last call.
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

    pub(crate) async fn untagged(&self, pair: &Pair, digest: Digest) -> Result<()> {
        let stored = self.closure(pair, vec![digest]).await?;
        stored
            .contains(&digest)
            .then_some(())
            .ok_or_else(|| ContentError::NotFound(format!("the manifest {digest}")))
    }

    /// Reads a manifest from the destination if it was already copied and reads there are not rate limited. Otherwise
    /// reads it from the source.
    async fn read(&self, pair: &Pair, digest: Digest, is_copied: bool) -> Result<Document> {
        let reference = Reference::Digest(digest);
        if is_copied && !self.destination.is_metered() {
            self.destination.manifest(&pair.to, &reference).await
        } else {
            self.source_of(pair).manifest(&pair.from, &reference).await
        }
    }

    /// Copies `roots` with everything they reference, and returns the manifests that the destination now has. Manifests
    /// that are listed but missing at the source are left out.
    async fn closure(&self, pair: &Pair, roots: Vec<Digest>) -> Result<HashSet<Digest>> {
        let (mut walk, mut open, mut stored) = (Walk::new(roots), Vec::new(), HashSet::new());
        while let Some(step) = walk.step() {
            match step {
                Step::Read(_) if open.len() > DEPTH_MAX || walk.size() > MANIFESTS_MAX => {
                    return Err(ContentError::Invalid(format!(
                        "more than {MANIFESTS_MAX} manifests, or nested deeper than {DEPTH_MAX}"
                    )));
                }
                Step::Read(digest) => {
                    let is_new = !self.has_manifest(pair, digest).await?;
                    if let Some(document) = optional(self.read(pair, digest, !is_new).await)? {
                        let manifest = document.parse()?;
                        let links = self.links(pair, &digest, &manifest, is_new).await?;
                        walk.follow(digest, links);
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

    /// Returns true if the destination has the manifest. If `trusts_manifests` is set, an Argosy destination also
    /// checks the blobs, and reports the manifest as absent if one is unreadable.
    async fn has_manifest(&self, pair: &Pair, digest: Digest) -> Result<bool> {
        if self.trusts_manifests {
            return self.destination.has_intact_manifest(&pair.to, digest).await;
        }
        let reference = Reference::Digest(digest);
        Ok(self
            .destination
            .current(&pair.to, &reference)
            .await?
            .is_some())
    }

    /// Turns a "denied" response to a signature or referrer lookup into a warning, because some registries respond that
    /// way for content that does not exist.
    fn probed<T>(&self, pair: &Pair, outcome: Result<Vec<T>>) -> Result<Vec<T>> {
        if let Err(error @ ContentError::Denied(_)) = &outcome {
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

    async fn links(
        &self,
        pair: &Pair,
        digest: &Digest,
        manifest: &Manifest,
        is_new: bool,
    ) -> Result<Links> {
        let (mut tags, referrers) = (
            Vec::new(),
            self.source_of(pair).referrers(&pair.from, digest).await,
        );
        let referrers = self.probed(pair, referrers)?;
        // A new image may have been pushed and signed after the tags were listed.
        if pair.attached.is_empty() && (is_new || pair.is_named || !self.trusts_tag_lists) {
            for found in self.source_of(pair).attached_tags(&pair.from, digest).await {
                let found = found.map_err(|error| match error {
                    ContentError::Invalid(reason) => ContentError::Denied(reason),
                    error => error,
                });
                tags.extend(self.probed(pair, found.map(|found| vec![found]))?);
            }
        }
        for tag in pair.attached.get(digest).into_iter().flatten() {
            let target = self
                .source_of(pair)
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

    /// Copies a manifest and its blobs. Unless the copier trusts manifests, the blobs are checked even if the destination
    /// has the manifest, so that corrupt or lost blobs are repaired.
    async fn store(&self, pair: &Pair, open: &Open, stored: &HashSet<Digest>) -> Result<()> {
        let Open {
            document,
            manifest,
            is_new,
        } = open;
        let is_partly_cached = self.check_children(pair, open, stored).await?;
        let is_missing = *is_new || !self.is_listed(pair, open).await?;
        if !is_missing && self.trusts_manifests {
            return Ok(());
        } else if is_missing && self.only_compares {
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
                cache.record_fetch(target, &document.digest).await?;
            }
            let left_out = Vec::from_iter(self.platforms.left_out(manifest));
            match self
                .destination
                .put_filtered(&pair.to, document, left_out)
                .await
            {
                Err(ContentError::Invalid(reason)) if is_partly_cached => {
                    let topic = format!("{} has images that are only partly cached", pair.from);
                    self.warn(
                        topic,
                        format_args!("the destination refuses them: {reason}"),
                    );
                    return Err(ContentError::NotFound("a platform".to_owned()));
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Fails if an index cannot be copied because too many of its manifests are missing at the source. Returns true if
    /// some of the manifests are missing because the source is a pull-through cache that has not stored them.
    async fn check_children(
        &self,
        pair: &Pair,
        open: &Open,
        stored: &HashSet<Digest>,
    ) -> Result<bool> {
        let (manifest, is_stored) = (&open.manifest, |child: &Digest| stored.contains(child));
        if let Some(platform) = self.platforms.missing(manifest, is_stored) {
            return Err(ContentError::NotFound(format!("the image for {platform}")));
        }
        let absent = match manifest.completeness(is_stored) {
            Completeness::Whole => return Ok(false),
            Completeness::Sparse(absent) => absent,
            Completeness::Hollow(child) => {
                return Err(ContentError::NotFound(format!(
                    "the listed manifest {child}"
                )));
            }
        };
        let left_out = self.platforms.left_out(manifest);
        let mut children = manifest.manifests().map(|child| child.digest);
        if children.all(|child| is_stored(&child) || left_out.contains(&child)) {
            return Ok(false);
        } else if self.source_of(pair).is_cache(&pair.from).await? {
            return Ok(true);
        }
        self.warn(
            format!("{}@{}", pair.from, open.document.digest),
            format_args!("the source lacks {absent} of its manifests"),
        );
        Ok(false)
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
            Err(ContentError::Denied(_)) => Ok(false),
            listed => Ok(listed?.contains(&open.document.digest)),
        }
    }
}
