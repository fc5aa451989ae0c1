//! Tells an edge's cache which images are in use, and which have been replaced by newer ones.
//!
//! Blob reads alone do not show that an image is in use. A client that already has the image only checks its tag, and
//! fetches its signatures only once.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metadata::event::{self, Event};
use metadata::profile::BlobDuty;
use metadata::query::{self, Attachments, browse};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName, Tag};
use parking_lot::{Mutex, MutexGuard};
use replication::cache::Rank;

use super::PAGE;
use crate::{Registry, Result};

type Image = (RepositoryName, Digest);
type Read<T> = std::result::Result<T, ViewError>;

const INTERVAL: Duration = Duration::from_millis(250);
const PULLS_MAX: usize = 1024;
/// The maximum number of manifests examined for one image.
const MANIFESTS_MAX: usize = 256;
/// If this many manifests reference a blob, the blob is assumed to be needed, and the remaining manifests are not
/// checked.
const USERS_MAX: usize = 16;

/// The images whose manifests were pulled since the last round.
#[derive(Default)]
pub(crate) struct Pulls {
    is_edge: AtomicBool,
    images: Mutex<HashSet<Image>>,
}

impl Pulls {
    fn images(&self) -> MutexGuard<'_, HashSet<Image>> {
        self.images.lock()
    }
}

pub(super) fn start(registry: &Arc<Registry>) {
    let cursor = Arc::new(tokio::sync::Mutex::new(None));
    let job = registry.job(
        "cache-rank",
        "update the eviction order of cached images",
        INTERVAL,
    );
    registry.repeat(job, move |registry| {
        let cursor = cursor.clone();
        async move { registry.rank_images(&mut *cursor.lock().await).await }
    });
}

/// Returns true if a tagged manifest or a referrer references `digest`, directly or through an index. Also returns true
/// once `USERS_MAX` referencing manifests are found.
fn is_needed(view: &dyn MetadataView, name: &RepositoryName, digest: Digest) -> Read<bool> {
    let mut users = query::referencing(view, name, &digest, USERS_MAX)?;
    let mut next = 0;
    while let Some(user) = users.get(next).copied() {
        if users.len() >= USERS_MAX
            || !browse::tags_of(view, name, &user, 1)?.is_empty()
            || query::manifest(view, name, &user)?.is_some_and(|record| record.subject.is_some())
        {
            return Ok(true);
        }
        users.extend(query::referencing(view, name, &user, USERS_MAX)?);
        next += 1;
    }
    Ok(false)
}

/// Returns the cached blobs that `event` made obsolete. If the event deleted an image or moved a tag to another image,
/// these are the blobs that only the old image needs.
fn superseded(
    view: &dyn MetadataView,
    event: &Event,
    cached: impl Fn(&Digest) -> bool,
) -> Read<Vec<Digest>> {
    let (Some(name), mut blobs) = (event::repository(event), Vec::new()) else {
        return Ok(Vec::new());
    };
    let mut pending = Vec::from_iter(
        Digest::parse(&event.digest)
            .ok()
            .filter(|_| event.action == "manifest.delete"),
    );
    for tag in event.tags.iter().flat_map(|tag| Tag::parse(tag)) {
        let mut history = query::tag_history(view, &name, &tag, USERS_MAX)?.into_iter();
        pending.extend(
            history
                .find(|change| change.index.0 < event.revision)
                .and_then(|change| change.digest),
        );
    }
    for _ in 0..MANIFESTS_MAX {
        let Some(digest) = pending.pop() else { break };
        let named = query::references(view, &name, &digest)?.unwrap_or_default();
        pending.extend(named.manifests);
        for blob in named.blobs.into_iter().filter(&cached) {
            if !is_needed(view, &name, blob)?
                && !query::is_linked_by(view, &blob, |other| *other != name)?
            {
                blobs.push(blob);
            }
        }
    }
    Ok(blobs)
}

impl Registry {
    /// Records that a client pulled this manifest, so that an edge keeps the image and its signatures cached for
    /// longer.
    pub fn note_pull(&self, repository: &RepositoryName, digest: Digest) {
        let pulls = &self.warming.pulls;
        if pulls.is_edge.load(Ordering::Relaxed) {
            let mut images = pulls.images();
            if images.len() < PULLS_MAX {
                images.insert((repository.clone(), digest));
            }
        }
    }

    /// Updates the cache's eviction order from recent tag changes and pulls. `cursor` is the sequence number of the
    /// last event processed.
    async fn rank_images(&self, cursor: &mut Option<u64>) -> Result<()> {
        let (cache, pulls) = (self.replication.cache(), &self.warming.pulls);
        let own = self
            .look(|view| query::node(view, self.log.node_id()))?
            .value;
        let is_edge = own.is_some_and(|own| own.profile.blobs == BlobDuty::Cache);
        pulls.is_edge.store(is_edge, Ordering::Relaxed);
        if !is_edge || cache.status().is_none() {
            return Ok(());
        }
        let after = match *cursor {
            Some(after) => after,
            None => self.look(event::chain)?.value.last,
        };
        let is_wanted = |event: &Event| !event.tags.is_empty() || event.action == "manifest.delete";
        let page = self
            .look(|view| event::after(view, after, PAGE, is_wanted))?
            .value;
        *cursor = Some(page.cursor);
        for event in &page.events {
            let blobs = self
                .look(|view| superseded(view, event, |blob| cache.contains(blob)))?
                .value;
            blobs
                .iter()
                .for_each(|blob| cache.set_rank(blob, Rank::Superseded));
            tokio::task::coop::consume_budget().await;
        }
        let pulled = std::mem::take(&mut *pulls.images());
        for (name, digest) in pulled {
            let image = self
                .look(|view| {
                    query::closure(view, &name, [digest], Attachments::ALL, MANIFESTS_MAX)
                })?
                .value;
            image
                .manifests
                .iter()
                .flat_map(|(.., named)| &named.blobs)
                .for_each(|blob| cache.touch(blob));
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }
}
