//! What an edge fetches before anybody asks: the images to which tags of chosen repositories begin to point.
//!
//! It follows the log, which costs next to nothing while no tag is set in these repositories. How far it came is noted on
//! disk. After a restart, and when this node does not remember far enough back, the chosen repositories are searched for tags
//! that were set since. What is here already is skipped, so doing something twice does no harm.

mod backfill;
mod events;
mod former;
mod image;
mod sets;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::query;
use metadata::set_tags::SetTag;
use oci::{RepositoryName, Tag};
use tokio::sync::Mutex;

pub(crate) use self::image::Warming;
pub use self::image::{EdgeImage, WarmProgress, WarmState};
use crate::error::not_stored;
use crate::{Registry, Result};

/// Between two looks at the log.
const ROUND: Duration = Duration::from_secs(1);
/// The note that tells how far the log was followed.
const NOTE: &str = "prefetch";
/// Names read at once.
const PAGE: usize = 1_000;

/// Starts the tasks of an edge. They end with `registry`.
pub(crate) fn start(registry: &Arc<Registry>) {
    usage::start(registry);
    sets::start(registry);
    if registry.options.get().prefetch.repositories.is_empty() {
        return;
    }
    backfill::start(registry);
    let followed = Arc::new(Mutex::new(None::<LogIndex>));
    let job = registry.job("prefetch", "prefetch images", ROUND);
    registry.repeat(job, move |registry| {
        let followed = followed.clone();
        async move {
            if !registry.replication.cache().is_open().await {
                return Ok(());
            }
            registry.follow_tags(&mut *followed.lock().await).await
        }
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
        let is_any_new = self.follow_events(since, applied).await? || is_any_new;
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

    /// The same for the tags that were set after an entry.
    async fn search_tags(self: &Arc<Self>, since: LogIndex) -> Result<bool> {
        let images = self.newest_images(since).await?;
        for (_, image) in &images {
            self.fetch_or_postpone(image.clone()).await;
        }
        Ok(!images.is_empty())
    }

    fn is_chosen(&self, name: &RepositoryName) -> bool {
        let chosen = &self.options.get().prefetch.repositories;
        chosen.iter().any(|pattern| pattern.matches(name))
    }

    /// Fetches the image to which a tag points now.
    async fn prefetch_image(self: &Arc<Self>, name: &RepositoryName, tag: &Tag) -> Result<()> {
        if let Some(tagged) = self.look(|view| query::tag(view, name, tag))?.value {
            self.fetch_or_postpone(self.edge_image(name.clone(), tagged.digest))
                .await;
        }
        Ok(())
    }
}
