//! Keeps a sync rule from setting back a tag that somebody has changed at the destination. See decision 73.

use metadata::query;
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::{SyncConflict, SyncProgress, SyncRule};

use super::agreements;
use super::moves::{Agreement, Moves, Side, Verdict, decide};
use super::peer::{self, Reply};
use super::worker::Worker;
use crate::copy::{Copied, MoveGuard, Pair};
use crate::headers::own_fingerprint;
use crate::remote::Remote;
use registry::content::Destination as _;
use registry::content::{ContentError, Result};

/// The [`MoveGuard`] of a sync rule.
pub(super) struct Guard<'a> {
    pub(super) worker: &'a Worker,
    pub(super) remote: &'a Remote,
}

impl Guard<'_> {
    /// Returns the tag's repository on this cluster, and then its repository at the other registry.
    fn names<'p>(&self, pair: &'p Pair) -> (&'p RepositoryName, &'p RepositoryName) {
        if self.worker.rule.is_push {
            (&pair.from, &pair.to)
        } else {
            (&pair.to, &pair.from)
        }
    }

    fn peer_fingerprint(&self) -> Result<String> {
        Ok(self
            .worker
            .progress()?
            .map(|stored| stored.body.peer_fingerprint)
            .unwrap_or_default())
    }

    /// Asks the other registry about the tag. The reply is empty unless that registry is an Argosy cluster.
    async fn ask(&self, pair: &Pair, tag: &Tag) -> Result<Reply> {
        if self.peer_fingerprint()?.is_empty() {
            return Ok(Reply::default());
        }
        let (own, theirs) = self.names(pair);
        let direction = if self.worker.rule.is_push {
            "push"
        } else {
            "pull"
        };
        let request = format!("{} {direction} {own}", own_fingerprint(&self.worker.local)?);
        let reference = Reference::Tag(tag.clone());
        let header = self
            .remote
            .ask_sync_peer(&request, Some((theirs, &reference)))
            .await?;
        Ok(peer::parse(header))
    }

    /// Returns the tag at the source and at the destination, and whether a rule copies it in the other direction.
    /// Returns `None` if one side lacks the tag.
    async fn sides(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
    ) -> Result<Option<(Side, Side, bool)>> {
        let (
            Worker {
                local, rule, name, ..
            },
            own,
        ) = (self.worker, self.names(pair).0);
        if local.look(|view| query::tag(view, own, tag))?.is_none() {
            return Ok(None);
        }
        let (reply, fingerprint) = (self.ask(pair, tag).await?, self.peer_fingerprint()?);
        let foreign = match &reply.moves {
            Some(_) => None,
            None if rule.is_push => {
                self.remote
                    .current(&pair.to, &Reference::Tag(tag.clone()))
                    .await?
            }
            None => Some(digest),
        };
        let theirs = reply
            .moves
            .or(foreign.map(|digest| Moves::without_history(digest.to_string())));
        let url = |rule: &SyncRule| rule.endpoint.clone().unwrap_or_default().url;
        let is_opposite = |other: &SyncRule, progress: &SyncProgress| {
            let is_same_peer = !fingerprint.is_empty() && progress.peer_fingerprint == fingerprint;
            other.is_push != rule.is_push && (is_same_peer || url(other) == url(rule))
        };
        local.look(|view| {
            let opposite = peer::find_rule(view, (&pair.to, &pair.from, tag), is_opposite)?;
            let is_two_way = reply.has_opposite_rule || opposite.is_some();
            let opposite = match opposite {
                Some(other) => {
                    agreements::read(view, (&other.name, &other.body), (&pair.from, tag), true)?
                }
                None => reply.agreement,
            };
            let agreement = agreements::read(view, (name, rule), (&pair.to, tag), is_two_way)?;
            let ours = Moves::read(view, own, tag)?;
            let both = if rule.is_push {
                ours.zip(theirs)
            } else {
                theirs.zip(ours)
            };
            Ok(both.map(|(source, destination)| {
                (
                    Side {
                        moves: source,
                        agreement: opposite,
                    },
                    Side {
                        moves: destination,
                        agreement,
                    },
                    is_two_way,
                )
            }))
        })
    }
}

#[async_trait::async_trait]
impl MoveGuard for Guard<'_> {
    async fn veto(&self, pair: &Pair, tag: &Tag, digest: Digest) -> Result<Option<Copied>> {
        // Signature tags have their own rules for merging.
        if tag.attachment().is_some() {
            return Ok(None);
        }
        let Some((source, destination, is_two_way)) = self.sides(pair, tag, digest).await? else {
            return Ok(None);
        };
        if source.moves.digest != digest.to_string() {
            return Err(ContentError::unavailable(
                "the tag has moved during the copy",
            ));
        } else if source.moves.digest == destination.moves.digest {
            return Ok(None);
        } else if self.worker.rule.overwrites {
            let refusal = "another rule copies this tag in the opposite direction, so the rule cannot have --overwrite";
            return if is_two_way {
                Err(ContentError::Invalid(refusal.to_owned()))
            } else {
                Ok(None)
            };
        }
        let (copied, conflict) = match decide(&source, &destination, is_two_way) {
            Verdict::Copy => return Ok(None),
            Verdict::Keep => (Copied::Ahead, None),
            Verdict::Conflict => {
                tracing::warn!(rule = self.worker.name, repository = %pair.from, %tag, "a tag has changed at the destination, so it is not copied");
                let conflict = SyncConflict {
                    repository: pair.from.to_string(),
                    tag: tag.to_string(),
                    source_digest: source.moves.digest,
                    destination_digest: destination.moves.digest,
                    is_settled: false,
                };
                (Copied::Conflict, Some(conflict))
            }
        };
        self.worker.set_conflict(&pair.from, tag, conflict).await?;
        Ok(Some(copied))
    }

    async fn agreed(&self, pair: &Pair, tag: &Tag, digest: Digest, is_written: bool) -> Result<()> {
        let Worker {
            local, rule, name, ..
        } = self.worker;
        let (known, ours) = local.look(|view| {
            let known = agreements::read(view, (name, rule), (&pair.to, tag), true)?;
            Ok((known, Moves::read(view, self.names(pair).0, tag)?))
        })?;
        let Some(ours) = ours.filter(|_| tag.attachment().is_none() && !rule.no_overwrite) else {
            return Ok(());
        };
        let mut agreement = Agreement {
            digest: digest.to_string(),
            is_written,
            ..Agreement::default()
        };
        let is_current = ours.digest == agreement.digest;
        let destination = if rule.is_push {
            agreement.source_unix_ms = match &known {
                _ if is_current => ours.set_unix_ms,
                known => known.as_ref().map_or(0, |known| known.source_unix_ms),
            };
            // Ask only about a tag that the rule has not seen with this digest, to save a request for each tag and run.
            let is_seen = known.as_ref().is_some_and(|known| {
                known.digest == agreement.digest && known.source_unix_ms == agreement.source_unix_ms
            });
            if is_written {
                None
            } else if is_seen {
                return Ok(());
            } else {
                self.ask(pair, tag).await?.moves
            }
        } else if !is_current || known.is_some_and(|known| known.holds(&ours)) {
            return Ok(());
        } else {
            Some(ours)
        };
        agreement.destination_unix_ms = destination.map_or(0, |moves| moves.set_unix_ms);
        self.worker.remember(&pair.to, tag, agreement).await
    }
}
