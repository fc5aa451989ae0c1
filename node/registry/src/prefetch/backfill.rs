//! Prefetches existing tags after a startup, an import or a change of placement rules. It fetches the newest tags
//! first, and never evicts anything to make space.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::placement::Topology;
use metadata::query;
use oci::RepositoryName;
use replication::cache::Rank;
use runtime::Job;

use super::image::EdgeImage;
use super::{PAGE, ROUND, WarmState};
use crate::{Registry, Result};

const TAGS_MAX: usize = 10_000;

pub(super) fn start(registry: &Arc<Registry>) {
    let edge = registry.clone();
    registry
        .shutdown
        .background("prefetch existing tags", async move {
            // Wait until the prefetching of new tags has started, so that no tag is missed by both jobs.
            while !edge.replication.cache().is_open().await
                || !matches!(edge.noted_index().await, Ok(Some(_)))
            {
                tokio::time::sleep(ROUND).await;
            }
            let job = Job::new(
                &edge.shutdown,
                "prefetch-existing",
                "prefetch existing tags",
                Duration::ZERO,
            );
            let mut job = job.woken_by(edge.warming.rescan.clone());
            loop {
                if let Some(Ok(())) = job.run(edge.backfill()).await {
                    job.run_next_in(crate::jobs::UNTIL_WOKEN);
                }
            }
        });
}

impl Registry {
    async fn backfill(self: &Arc<Self>) -> Result<()> {
        // Wait until changed placement rules have been applied to all blobs. Until then, some blobs still carry the old
        // rules.
        while self.look(Topology::load)?.value.rules.recount.is_some() {
            tokio::time::sleep(ROUND).await;
        }
        let mut fetched = Vec::new();
        for (_, image) in self.newest_images(LogIndex(0)).await?.into_iter().rev() {
            let progress = self.survey(&image).await?.progress;
            if progress.state != WarmState::Fetching {
                continue;
            } else if !self
                .replication
                .cache()
                .has_room(progress.size_bytes.saturating_sub(progress.received_bytes))
                .await
            {
                break;
            }
            self.fetch_or_postpone(image.clone()).await;
            fetched.push(image);
        }
        // The images were fetched newest first. Touch them in reverse order, so that the cache evicts the oldest image
        // first.
        for image in fetched.iter().rev() {
            self.raise_cached(&self.survey(image).await?, Rank::Prefetched);
        }
        Ok(())
    }

    /// Returns the images of the newest `TAGS_MAX` tags that were set after `since` in the repositories configured for
    /// prefetching. The oldest comes first.
    pub(super) async fn newest_images(
        &self,
        since: LogIndex,
    ) -> Result<BTreeSet<(LogIndex, EdgeImage)>> {
        let (mut newest, mut name) = (BTreeSet::new(), None::<RepositoryName>);
        loop {
            let names = self
                .look(|view| {
                    query::repositories(view, name.as_ref().map(RepositoryName::as_str), PAGE)
                })?
                .value;
            for name in names.iter().filter(|name| self.is_chosen(name)) {
                let mut after = None;
                while let tags @ [.., (last, _)] = &self
                    .look(|view| query::tags_set_since(view, name, since, after.as_ref(), PAGE))?
                    .value[..]
                {
                    newest
                        .extend(tags.iter().map(|(_, tag)| {
                            (tag.index, self.edge_image(name.clone(), tag.digest))
                        }));
                    while newest.len() > TAGS_MAX {
                        newest.pop_first();
                    }
                    after = Some(last.clone());
                    tokio::task::yield_now().await;
                }
            }
            name = names.last().cloned();
            if name.is_none() {
                return Ok(newest);
            }
        }
    }
}
