//! Lets a sync rule follow the event feed of another Argosy cluster and pull its changes.

use std::time::Duration;

use metadata::{query, resource};
use proto::resource::SyncProgress;

use super::Progress;
use super::events::{BATCH_EVENTS, Followed};
use super::worker::{Worker, is_due};
use crate::remote::Remote;
use registry::content::{ContentError, Result};

/// How long a request for new events waits. It is shorter than the request timeout and the timeouts of common proxies.
const LONG_POLL: Duration = Duration::from_secs(20);
const RUN_POLL: Duration = Duration::from_millis(250);

impl Worker {
    /// Waits for a batch of events from the source and syncs their changes. Stops waiting when `interrupted` completes.
    pub(super) async fn follow_source(
        &self,
        remote: &Remote,
        progress: &SyncProgress,
        interrupted: impl Future<Output = Result<()>>,
    ) -> Result<Followed> {
        // After a failure, poll without waiting, so that the error is cleared as soon as the source responds.
        let wait = if progress.error.is_empty() {
            LONG_POLL
        } else {
            Duration::ZERO
        };
        let feed = tokio::select! {
            feed = remote.feed(progress.event_cursor, BATCH_EVENTS, wait) => feed?,
            outcome = interrupted => return outcome.map(|()| Followed::Events),
        };
        match feed.filter(|feed| {
            feed.cluster_id == progress.source_cluster_id
                && feed.scope == progress.source_scope
                && !feed.omits_tags
        }) {
            // Events may be missing, so request a full sync.
            None => {
                return self
                    .update(|progress| progress.requested += 1)
                    .await
                    .map(|()| Followed::Gap);
            }
            Some(feed) if feed.next == progress.event_cursor && progress.error.is_empty() => {}
            Some(mut feed) => {
                self.handle_all(remote, &feed.take_events(), feed.next)
                    .await?
            }
        }
        Ok(Followed::Events)
    }

    pub(super) async fn until_run_is_wanted(&self) -> Result<()> {
        let is_idle = |progress: &SyncProgress| {
            progress.requested <= progress.finished
                && !is_due(&self.rule, progress, self.cache.now_ms())
        };
        while self.progress()?.is_some_and(|stored| is_idle(&stored.body)) {
            tokio::time::sleep(RUN_POLL).await;
        }
        Ok(())
    }

    /// Determines, before a full sync, the position from which to follow the source's events. If the source was
    /// restored or replaced, pauses the rule and returns false.
    pub(super) async fn check_source(
        &self,
        remote: &Remote,
        progress: &SyncProgress,
    ) -> Result<bool> {
        let is_new = progress.source_cluster_id.is_empty();
        let source = match remote.feed_position().await {
            // A rule that only prunes needs no event feed, so its source can be any registry.
            Err(_) if is_new && !self.rule.on_events => return Ok(true),
            // The source used to have an event feed, so it must have been replaced by another registry.
            Err(ContentError::Invalid(_)) if !self.rule.on_events => return self.pause().await,
            source => source?,
        };
        let cursor = match source.continued(&progress.source_cluster_id, progress.event_cursor) {
            Some(cursor) => cursor,
            None if is_new => source.latest,
            None => return self.pause().await,
        };
        // Only a full sync that starts from the beginning can make up for missed events. A resumed sync does not
        // revisit the tags that it has already processed.
        let covers_all = progress.current.is_none();
        let skips_events = is_new
            || !self.rule.on_events
            || (covers_all && self.lacks_events(remote, cursor).await?);
        let takes_scope = skips_events || (covers_all && source.scope != progress.source_scope);
        if takes_scope || source.cluster_id != progress.source_cluster_id {
            self.update(|progress| {
                if takes_scope {
                    progress.source_scope = source.scope.clone();
                }
                progress.source_cluster_id = source.cluster_id.clone();
                progress.event_cursor = if skips_events { source.latest } else { cursor };
            })
            .await?;
        }
        Ok(true)
    }

    /// Pauses the rule after its source was restored or replaced, because this cluster may hold the only copy of images
    /// that the source has lost.
    async fn pause(&self) -> Result<bool> {
        tracing::warn!(
            rule = self.name,
            "the source was restored or replaced, so the sync rule is paused; `clusterctl sync \
             run` resumes the rule"
        );
        if let Some(stored) = self.progress()? {
            drop(
                self.local
                    .propose(resource::delete::<Progress>(
                        &self.name,
                        Some(stored.revision),
                    ))
                    .await?,
            );
        }
        Ok(false)
    }

    pub(super) fn reads_own_cluster(&self) -> Result<bool> {
        let own = self.local.look(query::cluster)?;
        Ok(own
            .zip(self.progress()?)
            .is_some_and(|(own, progress)| own.cluster_id == progress.body.source_cluster_id))
    }

    /// Returns true if the source's events after `cursor` are incomplete. If the events are complete, the caller must
    /// process them, because a full sync does not detect deletions of untagged manifests.
    async fn lacks_events(&self, remote: &Remote, cursor: u64) -> Result<bool> {
        Ok(remote
            .feed(cursor, BATCH_EVENTS, Duration::ZERO)
            .await?
            .is_none_or(|feed| feed.omits_tags))
    }
}
