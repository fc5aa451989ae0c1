//! The earlier image of a set's tag, which an edge keeps and serves until the new one is whole.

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

/// How often a tag may move before any of its images arrives.
const MOVES_MAX: usize = 64;
const MANIFESTS_MAX: usize = 10_000;

/// The tags of the sets that this edge holds, each with the platforms of its oldest set.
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

/// The last image of a tag that is whole here, with the change that replaced it. `None` if that is its current one.
pub(super) fn former(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    (name, tag): (&RepositoryName, &Tag),
    platforms: &Platforms,
) -> Read<Option<(Digest, TagChange)>> {
    let mut successor = None;
    for change in query::tag_history(view, name, tag, MOVES_MAX)? {
        // Whoever deletes a tag takes its images back.
        let Some(digest) = change.digest else { break };
        if is_whole(view, has_all, (name, digest), platforms)? {
            return Ok(successor.map(|successor| (digest, successor)));
        }
        successor = Some(change);
    }
    Ok(None)
}

impl Registry {
    /// False on nearly every request, which then need not ask for [`Registry::former_image`].
    pub fn is_cut_off(&self) -> bool {
        !self.log.has_quorum()
    }

    fn held_platforms(&self, name: &RepositoryName, tag: &Tag) -> Option<Platforms> {
        let held = self.warming.held_tags.read();
        held.get(&(name.clone(), tag.clone())).cloned()
    }

    /// Those of a tag's images, current and earlier, that are on this node's disk.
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

    /// The image to serve in place of `current`, whose blobs this edge lacks and cannot fetch. Only for a tag of a set that it
    /// holds, and where the caller accepts a state as old as the tag's move.
    ///
    /// # Errors
    /// The state cannot be read.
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
        // The cache lists its blobs only once it has reached the cluster after a start.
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
