//! What an edge fetches before anybody asks: the images to which tags of chosen repositories begin to point.
//!
//! It follows the log, which costs next to nothing while no tag is set in these repositories. How far it came is noted on
//! disk. After a restart, and when this node does not remember far enough back, the chosen repositories are searched for tags
//! that were set since. What is here already is skipped, so doing something twice does no harm.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use metadata::ids::LogIndex;
use metadata::placement::Topology;
use metadata::query;
use metadata::set_tags::SetTag;
use oci::{Digest, RepositoryName, Tag};
use runtime::Backoff;
use tokio::sync::Mutex;

use crate::error::not_stored;
use crate::heal::every;
use crate::{Registry, Result};

/// Between two looks at the log.
const ROUND: Duration = Duration::from_secs(1);
/// The note that tells how far the log was followed.
const NOTE: &str = "prefetch";
/// Names read at once.
const PAGE: usize = 1_000;
/// Blobs of one image that are fetched; further ones come when they are asked for.
const IMAGE_BLOBS: usize = 10_000;
/// How often a blob is tried, and how long it waits in between.
const ATTEMPTS: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Starts to follow the log, unless nothing is chosen. Ends with `registry`.
pub(crate) fn start(registry: &Arc<Registry>) {
    if registry.options.prefetch.repositories.is_empty() {
        return;
    }
    let followed = Arc::new(Mutex::new(None::<LogIndex>));
    every(registry, "prefetch", ROUND, move |registry| {
        let followed = followed.clone();
        Box::pin(async move {
            if !registry.replication.cache().is_open().await {
                return;
            }
            if let Err(error) = registry.follow_tags(&mut *followed.lock().await).await {
                tracing::warn!(%error, "failed to prefetch images");
            }
        })
    });
}

impl Registry {
    /// Fetches what tags were set to since the last look.
    async fn follow_tags(self: &Arc<Self>, followed: &mut Option<LogIndex>) -> Result<()> {
        // First: what is set while this works is told again.
        let applied = self.look(|view| Ok(view.applied()))?.value;
        let since = match *followed {
            Some(since) if since == applied => return Ok(()),
            Some(since) => since,
            None => self.noted_index().await?.unwrap_or(applied),
        };
        let is_any_new = match self.log.tags_set_since(since) {
            Some(tags) => self.prefetch_tags(&tags).await?,
            None => self.search_tags(since).await?,
        };
        // A note is a synced write. Without a new tag the older one says as much.
        if is_any_new || followed.is_none() {
            let note = applied.0.to_be_bytes().to_vec();
            let saved = self.blobs.save_note(NOTE, note).await;
            saved.map_err(not_stored)?;
        }
        *followed = Some(applied);
        Ok(())
    }

    /// How far the log was followed before this process; `None` when it never was.
    async fn noted_index(&self) -> Result<Option<LogIndex>> {
        let note = self.blobs.note(NOTE).await.map_err(not_stored)?;
        let bytes = note.and_then(|note| note.try_into().ok());
        Ok(bytes.map(|bytes| LogIndex(u64::from_be_bytes(bytes))))
    }

    /// Whether any of the tags is in a chosen repository.
    async fn prefetch_tags(self: &Arc<Self>, tags: &[SetTag]) -> Result<bool> {
        let mut is_any = false;
        for SetTag { repository, tag } in tags {
            let name = self.look(|view| query::repository_name(view, *repository))?;
            if let Some(name) = name.value.filter(|name| self.is_chosen(name)) {
                is_any = true;
                self.prefetch_image(&name, tag).await?;
            }
        }
        Ok(is_any)
    }

    /// The same for all tags that were set behind an entry.
    async fn search_tags(self: &Arc<Self>, since: LogIndex) -> Result<bool> {
        let (mut is_any, mut after) = (false, None::<RepositoryName>);
        loop {
            let after_name = after.as_ref().map(RepositoryName::as_str);
            let names = self.look(|view| query::repositories(view, after_name, PAGE))?;
            for name in names.value.iter().filter(|name| self.is_chosen(name)) {
                is_any |= self.search_repository(name, since).await?;
            }
            match names.value.last() {
                Some(last) => after = Some(last.clone()),
                None => return Ok(is_any),
            }
        }
    }

    async fn search_repository(
        self: &Arc<Self>,
        name: &RepositoryName,
        since: LogIndex,
    ) -> Result<bool> {
        let mut after = None;
        loop {
            let tags =
                self.look(|view| query::tags_set_since(view, name, since, after.as_ref(), PAGE))?;
            for (tag, _) in &tags.value {
                self.prefetch_image(name, tag).await?;
            }
            match tags.value.last() {
                Some((last, _)) => after = Some(last.clone()),
                None => return Ok(after.is_some()),
            }
        }
    }

    fn is_chosen(&self, name: &RepositoryName) -> bool {
        let chosen = &self.options.prefetch.repositories;
        chosen.iter().any(|pattern| pattern.matches(name))
    }

    /// Fetches the blobs of the image to which a tag points now.
    async fn prefetch_image(self: &Arc<Self>, name: &RepositoryName, tag: &Tag) -> Result<()> {
        let seen = self.look(|view| {
            let Some(tag) = query::tag(view, name, tag)? else {
                return Ok(Vec::new());
            };
            let (topology, me) = (Topology::load(view)?, self.log.node_id());
            let mut blobs = Vec::new();
            for digest in query::blobs_of_image(view, name, &tag.digest, IMAGE_BLOBS)? {
                let blob = query::blob(view, &digest)?;
                // What may not be in this region is never kept here.
                let blob = blob.filter(|blob| topology.may_store(&blob.rule_ids(), me));
                blobs.extend(blob.map(|blob| (digest, blob.size_bytes)));
            }
            Ok(blobs)
        });
        let blobs = seen?.value;
        let size_bytes: u64 = blobs.iter().map(|(_, size_bytes)| size_bytes).sum();
        if !self.replication.cache().could_hold(size_bytes) {
            tracing::info!(repository = %name, %tag, size_bytes, "an image is too large for the cache");
            return Ok(());
        }
        futures::stream::iter(blobs)
            .for_each_concurrent(self.options.prefetch.parallel, |(digest, size_bytes)| {
                self.prefetch_blob(digest, size_bytes)
            })
            .await;
        Ok(())
    }

    async fn prefetch_blob(self: &Arc<Self>, digest: Digest, size_bytes: u64) {
        let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        for _ in 0..ATTEMPTS {
            let blob = self.look(|view| query::blob(view, &digest));
            let is_here = matches!(self.blobs.stat(&digest).await, Ok(Some(_)));
            let Some(blob) = blob.ok().and_then(|seen| seen.value).filter(|_| !is_here) else {
                return;
            };
            let copied = self
                .replication
                .copy_here(&digest, size_bytes, blob.holders);
            match copied.await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(%digest, %error, "failed to prefetch a blob in this attempt")
                }
            }
            tokio::time::sleep(pauses.next_delay()).await;
        }
        tracing::info!(%digest, "failed to prefetch a blob; it will be fetched on demand");
    }
}
