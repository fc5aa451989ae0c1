//! A pull rule that follows the event feed of an Argosy source.

use std::time::Duration;

use metadata::{query, resource};
use proto::resource::SyncProgress;

use super::Progress;
use super::events::{BATCH_EVENTS, Followed};
use super::worker::{Worker, is_due};
use crate::remote::Remote;
use crate::{MirrorError, Result};

/// Below the timeout of a request, and that of common proxies.
const LONG_POLL: Duration = Duration::from_secs(20);
const RUN_POLL: Duration = Duration::from_millis(250);

impl Worker {
    /// `interrupted` ends the wait for events.
    pub(super) async fn follow_source(
        &self,
        remote: &Remote,
        progress: &SyncProgress,
        interrupted: impl Future<Output = Result<()>>,
    ) -> Result<Followed> {
        // After a failure, the next success is to show at once.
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
            // A full run makes up for the missing events.
            None => {
                return self
                    .update(|progress| progress.requested += 1)
                    .await
                    .map(|()| Followed::Gap);
            }
            Some(feed) if feed.next == progress.event_cursor && progress.error.is_empty() => {}
            Some(mut feed) => {
                self.handle_all(&self.copier(remote), &feed.take_events(), feed.next)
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

    /// Before a full run: finds the position from which events follow it. False if the rule is paused instead.
    pub(super) async fn check_source(
        &self,
        remote: &Remote,
        progress: &SyncProgress,
    ) -> Result<bool> {
        let is_new = progress.source_cluster_id.is_empty();
        let source = match remote.feed_position().await {
            // Any registry can be pruned from.
            Err(_) if is_new && !self.rule.on_events => return Ok(true),
            // It was Argosy, and now is another registry.
            Err(MirrorError::Invalid(_)) if !self.rule.on_events => return self.pause().await,
            source => source?,
        };
        let cursor = match source.continued(&progress.source_cluster_id, progress.event_cursor) {
            Some(cursor) => cursor,
            None if is_new => source.latest,
            None => return self.pause().await,
        };
        // A resumed run does not repeat what has changed behind it.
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

    /// This site may have the only copy of what the source has lost.
    async fn pause(&self) -> Result<bool> {
        tracing::warn!(
            rule = self.name,
            "the source was restored or replaced; the rule is paused until `sync run`"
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

    /// Otherwise the cursor stays: only events tell of deleted manifests without a tag.
    async fn lacks_events(&self, remote: &Remote, cursor: u64) -> Result<bool> {
        Ok(remote
            .feed(cursor, BATCH_EVENTS, Duration::ZERO)
            .await?
            .is_none_or(|feed| feed.omits_tags))
    }
}
