//! Two-way sync. If rules copy a tag in both directions between two Argosy clusters, and both clusters have moved the
//! tag, the rules leave it alone and record a conflict. See decision 73.

use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::event::Event;
use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::{SyncConflict, SyncProgress, SyncRule};
use runtime::Age as _;
use serde::{Deserialize, Serialize};

use super::moves::{Moves, Verdict, decide};
use super::worker::Worker;
use super::{FAILURES_LISTED, Progress, Rules};
use crate::cache::Cache;
use crate::copy::{Copier, MoveGuard, Pair};
use crate::remote::Remote;
use crate::{MirrorError, Result, headers, optional, rule_scope};

/// How often a rule that runs on events checks whether its conflicts were settled on the other cluster.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const FINGERPRINT_MAX_BYTES: usize = 64;

/// The value of the response header [`headers::SYNC`].
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Reply {
    fingerprint: String,
    /// True if the responding cluster has a rule that copies the tag in the opposite direction.
    has_opposite_rule: bool,
    moves: Option<Moves>,
}

/// Returns true if some rule copies `tag` from `from` to `to`, may overwrite it, and satisfies `matches`.
fn has_rule(
    view: &dyn MetadataView,
    (from, to, tag): (&RepositoryName, &RepositoryName, &Tag),
    matches: impl Fn(&SyncRule, &SyncProgress) -> bool,
) -> std::result::Result<bool, ViewError> {
    for stored in resource::list::<Rules>(view, "", None, usize::MAX)? {
        let rule = &stored.body;
        if !rule.no_overwrite
            && rule_scope::wants(rule, from.as_str())
            && rule_scope::wants_tag(rule, tag.as_str())
            && rule_scope::destination(rule, from) == to.as_str()
            && resource::get::<Progress>(view, &stored.name)?
                .is_some_and(|progress| matches(rule, &progress.body))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Builds the [`headers::SYNC`] header of a response. `request` is the value of the same header in the request. `image`
/// is the requested tag, if the caller may pull it.
pub fn reply_to_peer(
    cache: &Cache,
    request: &str,
    image: Option<(&RepositoryName, &Tag)>,
) -> Result<String> {
    let mut reply = Reply {
        fingerprint: cache.local().fingerprint()?,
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
        (reply.has_opposite_rule, reply.moves) = cache.local().look(|view| {
            let has_opposite_rule = has_rule(view, (from, to, tag), is_opposite)?;
            Ok((has_opposite_rule, Moves::read(view, own, tag)?))
        })?;
    }
    serde_json::to_string(&reply).map_err(MirrorError::unavailable)
}

/// Returns one warning for each conflict that nobody has settled yet.
pub fn conflict_warnings(view: &dyn MetadataView) -> std::result::Result<Vec<String>, ViewError> {
    let mut warnings = Vec::new();
    for stored in resource::list::<Rules>(view, "", None, usize::MAX)? {
        let (name, rule) = (&stored.name, &stored.body);
        let progress = resource::get::<Progress>(view, name)?;
        for conflict in progress.iter().flat_map(|one| &one.body.conflicts) {
            let Some((from, tag)) = image_of(conflict).filter(|_| !conflict.is_settled) else {
                continue;
            };
            let (source, destination) = (&conflict.source_digest, &conflict.destination_digest);
            let (own, here, there) = if rule.is_push {
                (from.to_string(), source, destination)
            } else {
                (rule_scope::destination(rule, &from), destination, source)
            };
            let Ok(own) = RepositoryName::parse(&own) else {
                continue;
            };
            if query::tag(view, &own, &tag)?.is_some_and(|now| now.digest.to_string() == *here) {
                warnings.push(format!(
                    "sync:{name} has stopped copying {own}:{tag}, because both clusters have moved \
                     the tag: it is {here} here and {there} at {}. Push the right image under that \
                     tag to either cluster",
                    rule.endpoint.clone().unwrap_or_default().url
                ));
            }
        }
    }
    Ok(warnings)
}

fn image_of(conflict: &SyncConflict) -> Option<(RepositoryName, Tag)> {
    let repository = RepositoryName::parse(&conflict.repository).ok()?;
    Some((repository, Tag::parse(&conflict.tag).ok()?))
}

fn concerns(conflict: &SyncConflict, from: &RepositoryName, tag: &Tag) -> bool {
    conflict.repository == from.as_str() && conflict.tag == tag.as_str()
}

/// A guard that keeps a two-way sync from overwriting a tag that is in conflict or is newer at the destination.
pub(super) struct TwoWayGuard<'a> {
    pub(super) worker: &'a Worker,
    pub(super) remote: &'a Remote,
}

impl TwoWayGuard<'_> {
    /// Returns the tag's history at the source and at the destination. Returns `None` if the sync is one-way, or if one
    /// side lacks the tag.
    async fn histories(
        &self,
        peer: &str,
        pair: &Pair,
        tag: &Tag,
    ) -> Result<Option<(Moves, Moves)>> {
        let (local, rule) = (&self.worker.local, &self.worker.rule);
        let (direction, own, theirs) = if rule.is_push {
            ("push", &pair.from, &pair.to)
        } else {
            ("pull", &pair.to, &pair.from)
        };
        if local.look(|view| query::tag(view, own, tag))?.is_none() {
            return Ok(None);
        }
        let request = format!("{} {direction} {own}", local.fingerprint()?);
        let reference = Reference::Tag(tag.clone());
        let reply = self
            .remote
            .ask_sync_peer(&request, Some((theirs, &reference)));
        let reply = parse(reply.await?);
        let url = |rule: &SyncRule| rule.endpoint.clone().unwrap_or_default().url;
        let is_opposite = |other: &SyncRule, progress: &SyncProgress| {
            other.is_push != rule.is_push
                && (progress.peer_fingerprint == peer || url(other) == url(rule))
        };
        local.look(|view| {
            if !reply.has_opposite_rule
                && !has_rule(view, (&pair.to, &pair.from, tag), is_opposite)?
            {
                return Ok(None);
            }
            let own = Moves::read(view, own, tag)?;
            Ok(if rule.is_push {
                own.zip(reply.moves)
            } else {
                reply.moves.zip(own)
            })
        })
    }
}

/// Parses the other cluster's reply, and drops any part of it that is not safe to store or to show.
fn parse(header: Option<String>) -> Reply {
    let parsed = header.and_then(|text| input::Limits::SMALL.json::<Reply>(text.as_bytes()).ok());
    let mut reply = parsed
        .filter(|reply| reply.fingerprint.len() <= FINGERPRINT_MAX_BYTES)
        .unwrap_or_default();
    reply
        .moves
        .take_if(|moves| Digest::parse(&moves.digest).is_err());
    reply
}

#[async_trait::async_trait]
impl MoveGuard for TwoWayGuard<'_> {
    async fn allows(&self, pair: &Pair, tag: &Tag, digest: Digest) -> Result<bool> {
        let progress = self.worker.progress()?.map(|stored| stored.body);
        let progress = progress.unwrap_or_default();
        // Signature tags have their own rules for merging.
        if progress.peer_fingerprint.is_empty() || tag.attachment().is_some() {
            return Ok(true);
        }
        let histories = self.histories(&progress.peer_fingerprint, pair, tag);
        let Some((source, destination)) = histories.await? else {
            return Ok(true);
        };
        if source.digest != digest.to_string() {
            return Err(MirrorError::unavailable(
                "the tag has moved during the copy",
            ));
        } else if source.digest == destination.digest {
            return Ok(true);
        }
        let mut conflicts = progress.conflicts.iter();
        let open = conflicts.find(|one| concerns(one, &pair.from, tag));
        let record = match (decide(&source, &destination, open), open) {
            (Verdict::Copy, _) => return Ok(true),
            (Verdict::Keep, open) => open.map(|open| SyncConflict {
                is_settled: true,
                ..open.clone()
            }),
            (Verdict::Conflict, Some(open))
                if (&open.source_digest, &open.destination_digest)
                    == (&source.digest, &destination.digest) =>
            {
                Some(open.clone())
            }
            (Verdict::Conflict, _) => {
                tracing::warn!(rule = self.worker.name, repository = %pair.from, %tag, "both clusters have moved a tag, so it is not copied");
                Some(SyncConflict {
                    repository: pair.from.to_string(),
                    tag: tag.to_string(),
                    source_digest: source.digest,
                    destination_digest: destination.digest,
                    source_revision: source.revision,
                    ..SyncConflict::default()
                })
            }
        };
        self.worker.set_conflict(&pair.from, tag, record).await?;
        Ok(false)
    }
}

impl Worker {
    /// Records the fingerprint of the remote cluster, so that the sync rules of the two clusters can recognise each
    /// other. After the first success, this function does nothing unless `again` is true. A failed request is ignored,
    /// because the copy that follows reports the failure.
    pub(super) async fn identify_peer(&self, remote: &Remote, again: bool) -> Result<()> {
        if self.is_peer_identified.load(Ordering::Relaxed) && !again {
            return Ok(());
        }
        let Ok(reply) = remote.ask_sync_peer(&self.local.fingerprint()?, None).await else {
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

    fn conflicts(&self) -> Result<Vec<SyncConflict>> {
        Ok(self
            .progress()?
            .map_or(Vec::new(), |stored| stored.body.conflicts))
    }

    /// Replaces or removes the tag's conflict record. Writes nothing if that would not change the rule's progress.
    pub(super) async fn set_conflict(
        &self,
        from: &RepositoryName,
        tag: &Tag,
        record: Option<SyncConflict>,
    ) -> Result<()> {
        let conflicts = self.conflicts()?;
        let known = conflicts.iter().find(|one| concerns(one, from, tag));
        if known == record.as_ref() || (known.is_none() && conflicts.len() >= FAILURES_LISTED) {
            return Ok(());
        }
        self.update(|progress| {
            progress.conflicts.retain(|one| !concerns(one, from, tag));
            progress.conflicts.extend(record.clone());
        })
        .await
    }

    /// Records that a conflicting tag was pushed to the source again. A push of the same digest leaves no trace in the
    /// tag's history, so the push can only be detected from its event.
    pub(super) async fn note_push(&self, from: &RepositoryName, event: &Event) -> Result<()> {
        for conflict in self.conflicts()? {
            if let Some((_, tag)) = image_of(&conflict).filter(|(name, _)| name == from)
                && event.tags.contains(&conflict.tag)
                && event.digest == conflict.source_digest
                && event.revision > conflict.source_revision
            {
                let record = SyncConflict {
                    is_pushed_again: true,
                    ..conflict
                };
                self.set_conflict(from, &tag, Some(record)).await?;
            }
        }
        Ok(())
    }

    /// Copies each conflicting tag again if it has changed on either cluster. The tags must be polled, because no event
    /// announces a change at the destination.
    pub(super) async fn recheck_conflicts(&self, copier: &Copier<'_>) -> Result<()> {
        for conflict in self.conflicts()? {
            let Some((from, tag)) = image_of(&conflict) else {
                continue;
            };
            let pair = self.pair(&from).ok();
            let pair = pair.filter(|_| self.wants(from.as_str()) && self.wants_tag(tag.as_str()));
            let (reference, mut digests) = (Reference::Tag(tag.clone()), None);
            if let Some(pair) = &pair {
                let source = copier.source.resolve(&pair.from, &reference).await;
                let destination = copier.destination.current(&pair.to, &reference).await;
                // A scan or signature rule on either cluster may refuse the tag. Its conflict then stays as it is.
                if [source.as_ref().err(), destination.as_ref().err()]
                    .into_iter()
                    .any(|error| matches!(error, Some(MirrorError::Denied(_))))
                {
                    continue;
                }
                digests = optional(source)?.zip(destination?);
            }
            match pair.zip(digests) {
                Some((_, (source, destination)))
                    if source.to_string() == conflict.source_digest
                        && destination.to_string() == conflict.destination_digest => {}
                Some((pair, _)) => drop(self.copy(copier, &pair, &reference).await?),
                None => self.set_conflict(&from, &tag, None).await?,
            }
        }
        Ok(())
    }

    /// Returns true at most once in each [`RECHECK_INTERVAL`].
    pub(super) fn is_recheck_due(&self) -> bool {
        let mut last = self.rechecked_at.lock();
        let is_due = last.is_none_or(|at| at.age() >= RECHECK_INTERVAL);
        if is_due {
            *last = Some(runtime::now());
        }
        is_due
    }
}
