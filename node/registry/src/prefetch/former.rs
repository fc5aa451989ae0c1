//! When a tag in an image set moves, an edge keeps the tag's previous image until it has all blobs of the new image. If
//! the edge is disconnected in the meantime, it can serve the previous image. For a tag of the pull-through cache, a
//! disconnected edge also serves an earlier image if it still has one.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::profile::BlobDuty;
use metadata::query::{self, Attachments};
use metadata::record::TagChange;
use metadata::view::{MetadataView, ViewError};
use metadata::{cached, imageset};
use oci::{Digest, Platforms, RepositoryName, Tag};

use crate::{Caller, Lag, ReadLevel, Registry, Result, Seen};

type Read<T> = std::result::Result<T, ViewError>;

const MANIFESTS_MAX: usize = 10_000;

/// The tags of the image sets that this edge keeps, each with the platforms to keep. If a tag is in several sets, the
/// first set that is read decides.
pub(super) type HeldTags = HashMap<(RepositoryName, Tag), Platforms>;

fn is_whole(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    (name, digest): (&RepositoryName, Digest),
    platforms: &Platforms,
) -> Read<bool> {
    let image = query::closure_for(
        view,
        name,
        [digest],
        Attachments::None,
        platforms,
        MANIFESTS_MAX,
    )?;
    let blobs = image
        .manifests
        .into_iter()
        .flat_map(|(.., named)| named.blobs);
    Ok(has_all(blobs.collect()) && imageset::lacking(view, name, digest, platforms)?.is_empty())
}

/// Returns the tag's most recent image that is fully stored on this node, and the tag change that replaced that image.
/// Returns `None` if the current image is fully stored, or if no image is.
pub(super) fn former(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    (name, tag): (&RepositoryName, &Tag),
    platforms: &Platforms,
) -> Read<Option<(Digest, TagChange)>> {
    let mut successor = None;
    for (digest, change) in query::tag_moves(view, name, tag)? {
        if is_whole(view, has_all, (name, digest), platforms)? {
            return Ok(successor.map(|successor| (digest, successor)));
        }
        successor = Some(change);
    }
    Ok(None)
}

/// Like [`former`], but also handles tags of the pull-through cache, for which `platforms` is `None`. For such a tag,
/// an image needs only the platforms that were pulled through this node.
fn search(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    (name, tag): (&RepositoryName, &Tag),
    platforms: Option<&Platforms>,
) -> Read<Option<(Digest, TagChange)>> {
    if let Some(platforms) = platforms {
        return former(view, has_all, (name, tag), platforms);
    }
    let fallback = cached::pullable_with(view, has_all, name, tag)?.map(|images| images.fallback);
    Ok(fallback.and_then(|image| Some((image.digest, image.replaced_by?))))
}

impl Registry {
    /// Returns true if this node has no contact with a quorum. Only then do callers need to try
    /// [`Registry::former_image`].
    pub fn is_cut_off(&self) -> bool {
        !self.log.has_quorum()
    }

    fn held_platforms(&self, name: &RepositoryName, tag: &Tag) -> Option<Platforms> {
        let held = self.warming.held_tags.read();
        held.get(&(name.clone(), tag.clone())).cloned()
    }

    /// Returns true if this node is an edge, the tag belongs to the pull-through cache, and `digest` is the tag's
    /// fallback.
    fn is_cached_for_edge(&self, name: &RepositoryName, tag: &Tag, digest: Digest) -> Result<bool> {
        let seen = self.look(|view| {
            let own = query::node(view, self.log.node_id())?;
            Ok(own.is_some_and(|own| own.profile.blobs == BlobDuty::Cache)
                && cached::is_cached_tag(view, name, tag)?
                && cached::pullable(view, name, tag)?
                    .is_some_and(|images| images.fallback.digest == digest))
        })?;
        Ok(seen.value)
    }

    /// Returns the blobs of the tag's current and previous images that are on this node's disk.
    async fn stored_blobs(
        &self,
        tag: (&RepositoryName, &Tag),
        platforms: Option<&Platforms>,
    ) -> Result<BTreeSet<Digest>> {
        let (mut named, mut stored) = (BTreeSet::new(), BTreeSet::new());
        let mut collect = |blobs| {
            named.extend(blobs);
            false
        };
        self.look(|view| search(view, &mut collect, tag, platforms))?;
        for blob in named {
            stored.extend(self.blobs.stat(&blob).await.ok().flatten().map(|_| blob));
        }
        Ok(stored)
    }

    /// Returns a previous image of the tag to serve instead of `current`, if this edge is disconnected and lacks blobs
    /// of `current`.
    ///
    /// The tag must belong to the pull-through cache, or to an image set that this edge keeps. The caller's read level
    /// must accept data from before the tag moved.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn former_image(
        &self,
        caller: &Caller,
        name: &RepositoryName,
        tag: &Tag,
        current: Digest,
    ) -> Result<Option<(Seen<Digest>, Lag)>> {
        let promise = self.promise(caller);
        if self.log.has_quorum()
            || !(promise.level.falls_back() || promise.level == ReadLevel::Local)
        {
            return Ok(None);
        }
        let held = self.held_platforms(name, tag);
        let platforms = held.as_ref();
        if platforms.is_none() && !self.is_cached_for_edge(name, tag, current)? {
            return Ok(None);
        }
        let cache = self.replication.cache();
        // After a restart, the cache does not know its contents until the node has reached the cluster. Check the disk
        // directly in that case.
        let on_disk = match cache.status() {
            Some(_) => BTreeSet::new(),
            None => self.stored_blobs((name, tag), platforms).await?,
        };
        let has = |blob: &Digest| cache.contains(blob) || on_disk.contains(blob);
        let seen = self.look(|view| {
            let is_current = query::tag(view, name, tag)?.is_some_and(|tag| tag.digest == current);
            if platforms.is_some() && !is_current {
                return Ok(None);
            }
            let mut has_all = |blobs: Vec<Digest>| blobs.iter().all(has);
            search(view, &mut has_all, (name, tag), platforms)
        })?;
        let Some((digest, moved)) = seen.value.filter(|(digest, _)| *digest != current) else {
            return Ok(None);
        };
        let revision = LogIndex(moved.index.0.saturating_sub(1));
        let since_move = Duration::from_millis(
            self.shutdown
                .clock()
                .unix_ms()
                .saturating_sub(moved.proposed_at.0),
        );
        let lag = Lag {
            age: Some(since_move.max(self.state_age().unwrap_or_default())),
            entries: Some(seen.revision.0 - revision.0),
        };
        let is_accepted =
            promise.is_kept_by(&lag) && caller.min_revision.is_none_or(|least| least <= revision);
        Ok(is_accepted.then_some((
            Seen {
                revision,
                value: digest,
            },
            lag,
        )))
    }
}
