//! When a tag in an image set moves, an edge keeps the tag's previous image until it has all blobs of the new one. It
//! can serve the previous image if it is disconnected in the meantime.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::imageset;
use metadata::query::{self, Attachments};
use metadata::record::TagChange;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, Platforms, RepositoryName, Tag};

use crate::{Caller, Lag, ReadLevel, Registry, Result, Seen};

type Read<T> = std::result::Result<T, ViewError>;

/// The maximum number of entries of a tag's history that are searched for a fully cached image.
const MOVES_MAX: usize = 64;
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
    for change in query::tag_history(view, name, tag, MOVES_MAX)? {
        // Stop at a deletion of the tag. Images from before the deletion were withdrawn and must not be served.
        let Some(digest) = change.digest else { break };
        if is_whole(view, has_all, (name, digest), platforms)? {
            return Ok(successor.map(|successor| (digest, successor)));
        }
        successor = Some(change);
    }
    Ok(None)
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

    /// Returns the blobs of the tag's current and previous images that are on this node's disk.
    async fn stored_blobs(
        &self,
        tag: (&RepositoryName, &Tag),
        platforms: &Platforms,
    ) -> Result<BTreeSet<Digest>> {
        let (mut named, mut stored) = (BTreeSet::new(), BTreeSet::new());
        let mut collect = |blobs| {
            named.extend(blobs);
            false
        };
        self.look(|view| former(view, &mut collect, tag, platforms))?;
        for blob in named {
            stored.extend(self.blobs.stat(&blob).await.ok().flatten().map(|_| blob));
        }
        Ok(stored)
    }

    /// Returns a previous image of the tag to serve instead of `current`, if this edge is disconnected and lacks blobs
    /// of `current`.
    ///
    /// The tag must belong to an image set that this edge keeps, and the caller's read level must accept data from
    /// before the tag moved.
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
        let Some(platforms) = self.held_platforms(name, tag) else {
            return Ok(None);
        };
        let cache = self.replication.cache();
        // After a restart, the cache does not know its contents until the node has reached the cluster. Check the disk
        // directly in that case.
        let on_disk = match cache.status() {
            Some(_) => BTreeSet::new(),
            None => self.stored_blobs((name, tag), &platforms).await?,
        };
        let has = |blob: &Digest| cache.contains(blob) || on_disk.contains(blob);
        let seen = self.look(|view| match query::tag(view, name, tag)? {
            Some(record) if record.digest == current => former(
                view,
                &mut |blobs| blobs.iter().all(has),
                (name, tag),
                &platforms,
            ),
            _ => Ok(None),
        })?;
        let Some((digest, moved)) = seen.value else {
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
