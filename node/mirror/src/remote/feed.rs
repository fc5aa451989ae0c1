//! The event feed of another Argosy cluster.

use std::time::Duration;

use input::Limits;
use metadata::event::Event;
use reqwest::{Method, StatusCode};
use serde::Deserialize;

use super::error::request_failed;
use super::{Remote, http};
use registry::content::{ContentError, Result};

const PAGE: Limits = Limits {
    bytes: 8 << 20,
    values: 200_000,
    ..Limits::SMALL
};

#[derive(Deserialize)]
pub(crate) struct Feed {
    events: Vec<Change>,
    pub(crate) next: u64,
    pub(crate) latest: u64,
    pub(crate) cluster_id: String,
    /// True if the events do not list all changed tags. This field is required on purpose: version 0.2.0 does not send
    /// it, so following that version could miss changes.
    pub(crate) omits_tags: bool,
    pub(crate) scope: String,
    #[serde(default)]
    predecessors: Vec<Predecessor>,
}

#[derive(Deserialize)]
struct Predecessor {
    cluster_id: String,
    last_event: u64,
}

#[derive(Deserialize)]
struct Change {
    action: String,
    target: String,
    digest: String,
    tags: Vec<String>,
    #[serde(default)]
    revision: u64,
}

impl Feed {
    /// Translates `cursor`, a position in the feed of the cluster `cluster_id`, into a position in this feed. Returns
    /// `None` if the source may have lost images since then, for example through a restore.
    pub(crate) fn continued(&self, cluster_id: &str, cursor: u64) -> Option<u64> {
        if cluster_id == self.cluster_id {
            return Some(cursor).filter(|cursor| *cursor <= self.latest);
        }
        let known = self
            .predecessors
            .iter()
            .find(|one| one.cluster_id == cluster_id)?;
        // The previous cluster's events after `last_event` were never acknowledged, and the new cluster reuses their
        // sequence numbers.
        Some(cursor.min(known.last_event))
    }

    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        let event = |Change {
                         action,
                         target,
                         digest,
                         tags,
                         revision,
                     }| Event {
            action,
            target,
            digest,
            tags,
            revision,
            ..Event::default()
        };
        self.events.drain(..).map(event).collect()
    }
}

impl Remote {
    /// Fetches the events after the sequence number `since`. Returns `None` if that position has expired or is unknown
    /// to the source.
    pub(crate) async fn feed(
        &self,
        since: u64,
        limit: usize,
        wait: Duration,
    ) -> Result<Option<Feed>> {
        let mut url = self.base.clone();
        url.set_path("/api/v1/events");
        url.set_query(Some(&format!(
            "since={since}&limit={limit}&wait={}",
            wait.as_secs()
        )));
        let mut request = self.small(Method::GET, url);
        if let Some(login) = self.authenticator.credentials().await? {
            request = request.basic_auth(login.username, Some(login.secret));
        }
        let response = self
            .execute(request.build().map_err(request_failed)?)
            .await?;
        match response.status() {
            StatusCode::GONE | StatusCode::BAD_REQUEST => return Ok(None),
            StatusCode::NOT_FOUND => return Err(self.no_feed()),
            _ => {}
        }
        let body = http::read(http::success(response, "the event feed").await?, PAGE.bytes).await?;
        let feed = PAGE
            .json::<Feed>(&body)
            .ok()
            .filter(|feed| (1..=128).contains(&feed.cluster_id.len()) && feed.scope.len() <= 128);
        feed.map(Some).ok_or_else(|| self.no_feed())
    }

    /// Fetches a minimal page of the feed, to learn the source's cluster ID and latest sequence number.
    pub(crate) async fn feed_position(&self) -> Result<Feed> {
        self.feed(0, 1, Duration::ZERO)
            .await?
            .ok_or_else(|| self.no_feed())
    }

    fn no_feed(&self) -> ContentError {
        ContentError::Invalid(format!(
            "{} has no event feed at /api/v1/events; only Argosy 0.3.0 or later can be followed, so use --every for other registries",
            self.base.authority()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_carries_over_only_from_a_predecessor_without_loss() {
        let feed = r#"{"events": [], "next": 0, "latest": 20, "cluster_id": "new", "omits_tags": false, "scope": "",
            "predecessors": [{"cluster_id": "old", "last_event": 9}]}"#;
        let feed: Feed = serde_json::from_str(feed).unwrap();
        let continued = [
            ("new", 20),
            ("new", 21),
            ("old", 5),
            ("old", 12),
            ("lossy", 5),
        ]
        .map(|(cluster, cursor)| feed.continued(cluster, cursor));
        assert_eq!(continued, [Some(20), None, Some(5), Some(9), None]);
    }
}
