//! The header by which the sync rules of two Argosy clusters learn of each other, and of each other's tags.

use std::sync::atomic::Ordering;

use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName, Tag};
use proto::resource::{SyncProgress, SyncRule};
use serde::{Deserialize, Serialize};

use super::moves::{Agreement, Moves};
use super::worker::Worker;
use super::{Progress, Rules, agreements};
use crate::cache::Cache;
use crate::headers::own_fingerprint;
use crate::remote::Remote;
use crate::{headers, rule_scope};
use registry::content::{ContentError, Result};

const FINGERPRINT_MAX_BYTES: usize = 64;

/// The value of the response header [`headers::SYNC`].
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Reply {
    fingerprint: String,
    /// True if the responding cluster has a rule that copies the tag in the opposite direction.
    pub(super) has_opposite_rule: bool,
    /// That rule's last agreement on the tag.
    pub(super) agreement: Option<Agreement>,
    pub(super) moves: Option<Moves>,
}

/// Returns a rule that copies `tag` from `from` to `to`, may move it, and satisfies `matches`.
pub(super) fn find_rule(
    view: &dyn MetadataView,
    (from, to, tag): (&RepositoryName, &RepositoryName, &Tag),
    matches: impl Fn(&SyncRule, &SyncProgress) -> bool,
) -> std::result::Result<Option<Stored<SyncRule>>, ViewError> {
    for stored in resource::list::<Rules>(view, "", None, usize::MAX)? {
        let rule = &stored.body;
        if !rule.no_overwrite
            && rule_scope::wants(rule, from.as_str())
            && rule_scope::wants_tag(rule, tag.as_str())
            && rule_scope::destination(rule, from) == to.as_str()
            && resource::get::<Progress>(view, &stored.name)?
                .is_some_and(|progress| matches(rule, &progress.body))
        {
            return Ok(Some(stored));
        }
    }
    Ok(None)
}

/// Builds the [`headers::SYNC`] header of a response. `request` is the value of the same header in the request. `image`
/// is the requested tag, if the caller may pull it.
pub fn reply_to_peer(
    cache: &Cache,
    request: &str,
    image: Option<(&RepositoryName, &Tag)>,
) -> Result<String> {
    let mut reply = Reply {
        fingerprint: own_fingerprint(cache.local())?,
        ..Reply::default()
    };
    if let Some((own, tag)) = image
        && let [peer, direction, theirs] = Vec::from_iter(request.splitn(3, ' '))[..]
    {
        let (is_push, theirs) = (direction == "push", RepositoryName::parse(theirs)?);
        let (from, to) = if is_push {
            (own, &theirs)
        } else {
            (&theirs, own)
        };
        // Two pull rules, or two push rules, copy in opposite directions if each cluster has one of them.
        let is_opposite = |rule: &SyncRule, progress: &SyncProgress| {
            rule.is_push == is_push
                && (progress.peer_fingerprint == peer
                    || headers::fingerprint(&progress.source_cluster_id) == peer)
        };
        cache.local().look(|view| {
            if let Some(rule) = find_rule(view, (from, to, tag), is_opposite)? {
                reply.has_opposite_rule = true;
                reply.agreement =
                    agreements::read(view, (&rule.name, &rule.body), (to, tag), true)?;
            }
            reply.moves = Moves::read(view, own, tag)?;
            Ok(())
        })?;
    }
    serde_json::to_string(&reply).map_err(ContentError::unavailable)
}

/// Parses the other cluster's reply, and drops any part of it that is not safe to store or to show.
pub(super) fn parse(header: Option<String>) -> Reply {
    let parsed = header.and_then(|text| input::Limits::SMALL.json::<Reply>(text.as_bytes()).ok());
    let mut reply = parsed
        .filter(|reply| reply.fingerprint.len() <= FINGERPRINT_MAX_BYTES)
        .unwrap_or_default();
    reply
        .moves
        .take_if(|moves| Digest::parse(&moves.digest).is_err());
    reply
}

impl Worker {
    /// Records the fingerprint of the remote cluster, so that the sync rules of the two clusters can recognise each
    /// other. After the first success, this function does nothing unless `again` is true. A failed request is ignored,
    /// because the copy that follows reports the failure.
    pub(super) async fn identify_peer(&self, remote: &Remote, again: bool) -> Result<()> {
        if self.is_peer_identified.load(Ordering::Relaxed) && !again {
            return Ok(());
        }
        let Ok(reply) = remote
            .ask_sync_peer(&own_fingerprint(&self.local)?, None)
            .await
        else {
            return Ok(());
        };
        let peer = parse(reply).fingerprint;
        // The registry sent no fingerprint. Ask again next time, because the registry may be behind a maintenance page,
        // or may be upgraded later.
        if peer.is_empty() {
            return Ok(());
        } else if self
            .progress()?
            .is_some_and(|stored| stored.body.peer_fingerprint != peer)
        {
            self.update(|progress| progress.peer_fingerprint.clone_from(&peer))
                .await?;
        }
        self.is_peer_identified.store(true, Ordering::Relaxed);
        Ok(())
    }
}
