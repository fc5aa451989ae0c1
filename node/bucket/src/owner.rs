//! The object `argosy/owner`, which records the cluster that owns the prefix. Its first line is the cluster ID. From
//! feature level 4 on, a second line holds the last heartbeat.
//!
//! Version 0.2.0 compares the whole object with its cluster ID, so the second line also fences a clone that runs that
//! version.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::TryStreamExt as _;
use metadata::resource::Invalid;
use object_store::{ObjectStoreExt as _, PutMode, UpdateVersion};
use objects::Failure;
use proto::resource::{BucketHistory, BucketSession};
use serde::{Deserialize, Serialize};

use crate::{BucketError, Result, Store, promptly};

pub(crate) const OWNER: &str = "argosy/owner";
const OWNER_MAX_BYTES: u64 = 64 << 10;
const CLUSTER_ID_BYTES: usize = 32;
const SESSIONS_MAX: usize = 32;
/// The lease expires after its holder has missed this many heartbeats.
const LEASE_BEATS: u32 = 3;

/// A heartbeat as stored in the owner object. The leader commits the heartbeat's session and sequence number to the
/// Raft log before it writes the heartbeat to the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Head {
    pub(crate) session: String,
    pub(crate) beat: u64,
    pub(crate) heartbeat_ms: u32,
    /// True if the owner has shut down and released the lease, so that the next process need not wait for it to expire.
    pub(crate) is_released: bool,
    pub(crate) journal: Option<Journal>,
    /// The leader's additional client settings ([`objects::further_settings`]), such as encryption, so that a restore
    /// can reuse them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) settings: BTreeMap<String, String>,
}

/// Describes the checkpoint and the log segments that make up the metadata in the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Journal {
    pub(crate) cluster_id: String,
    /// The object key of the checkpoint, relative to the prefix.
    pub(crate) checkpoint: String,
    pub(crate) checkpoint_index: u64,
    pub(crate) checkpoint_unix_ms: u64,
    /// The sessions whose log segments follow the checkpoint. Segments of any other session, such as a fenced writer,
    /// are ignored.
    pub(crate) writers: BTreeSet<String>,
    /// The log segments contain all entries up to at least this index.
    pub(crate) end_index: u64,
    /// True if the cluster is a single node without placement rules. An empty node may then restore the cluster
    /// automatically.
    pub(crate) is_self_contained: bool,
    /// The journal that started at the previous checkpoint. It is kept in case the current checkpoint gets damaged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) previous: Option<Box<Journal>>,
}

impl Journal {
    /// Returns a journal that restores the same metadata, but starts from the previous checkpoint.
    pub(crate) fn fallback(&self) -> Option<Journal> {
        let previous = self.previous.as_deref()?;
        Some(Journal {
            writers: &previous.writers | &self.writers,
            end_index: self.end_index.max(self.checkpoint_index),
            previous: None,
            ..previous.clone()
        })
    }
}

impl Head {
    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms.into())
            * if self.is_released { 0 } else { LEASE_BEATS }
    }

    /// Raises this heartbeat's number above every number in `history`, including the numbers of heartbeats that never
    /// reached the bucket. A node that runs on an earlier copy of the state then cannot mistake this heartbeat for one
    /// that it wrote.
    pub(crate) fn after(mut self, history: &BucketHistory) -> Head {
        let known = history.sessions.iter().map(|session| session.beat);
        self.beat = known.fold(self.beat, |beat, known| beat.max(known.saturating_add(1)));
        self
    }

    fn is_in(&self, history: &BucketHistory) -> bool {
        history
            .sessions
            .iter()
            .any(|session| session.id == self.session && session.beat >= self.beat)
    }

    pub(crate) fn add_to(&self, history: &mut BucketHistory) {
        let sessions = &mut history.sessions;
        let known = sessions
            .iter()
            .position(|session| session.id == self.session)
            .map(|at| sessions.remove(at).beat);
        sessions.push(BucketSession {
            id: self.session.clone(),
            beat: self.beat.max(known.unwrap_or(0)),
        });
        sessions.drain(..sessions.len().saturating_sub(SESSIONS_MAX));
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) cluster_id: String,
    pub(crate) head: Option<Head>,
}

/// How the cluster named in the owner object is related to this node's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    Own,
    /// The owner is the cluster that this cluster was recovered or restored from.
    Predecessor,
    /// The owner has this cluster's ID, but this node's state lacks the owner's last heartbeat or is marked as fenced.
    Diverged,
    Foreign,
}

impl Owner {
    fn parse(bytes: &[u8]) -> Result<Owner> {
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.trim().lines();
        let cluster_id = format!("{:.128}", lines.next().unwrap_or_default());
        let head = lines.next().map(serde_json::from_str).transpose();
        Ok(Owner {
            cluster_id,
            head: head.map_err(|_| BucketError::OwnerDamaged)?,
        })
    }

    fn text(&self) -> Result<String> {
        let head = self
            .head
            .as_ref()
            .map(serde_json::to_string)
            .transpose()
            .map_err(|error| Invalid(error.to_string()))?;
        Ok(Vec::from_iter([self.cluster_id.clone()].into_iter().chain(head)).join("\n"))
    }

    pub(crate) fn is_held_by(&self, session: &str) -> bool {
        self.head
            .as_ref()
            .is_some_and(|head| head.session == session)
    }

    pub(crate) fn relation(
        &self,
        cluster_id: &str,
        predecessor: Option<&str>,
        history: &BucketHistory,
    ) -> Relation {
        if self.cluster_id != cluster_id {
            let has_run_again = self.cluster_id == history.restored_owner
                && !self.is_held_by(&history.restored_session);
            if predecessor == Some(&self.cluster_id) && !history.is_fenced && !has_run_again {
                Relation::Predecessor
            } else {
                Relation::Foreign
            }
        } else if !history.is_fenced && self.head.as_ref().is_none_or(|head| head.is_in(history)) {
            Relation::Own
        } else {
            Relation::Diverged
        }
    }
}

/// The contents of the owner object, with the version needed to update it conditionally.
pub(crate) struct Read {
    pub(crate) owner: Owner,
    pub(crate) version: UpdateVersion,
}

impl Store {
    pub(crate) async fn create_owner(&self, cluster_id: String) -> Result<()> {
        self.replace_owner(
            None,
            &Owner {
                cluster_id,
                head: None,
            },
        )
        .await
    }

    /// Returns the client settings, such as encryption, of the registry that last wrote to this prefix. Returns `None`
    /// if the prefix has no registry.
    pub async fn registry_settings(&self) -> Result<Option<BTreeMap<String, String>>> {
        Ok(match self.owner().await {
            Ok(Some(read)) => Some(read.owner.head.unwrap_or_default().settings),
            Ok(None) if self.list_metadata().await?.is_empty() => None,
            Ok(None) | Err(BucketError::OwnerDamaged) => Some(BTreeMap::new()),
            Err(error) => return Err(error),
        })
    }

    pub(crate) async fn owner(&self) -> Result<Option<Read>> {
        let read = async {
            let object = self.client.read(&self.path(OWNER), 0).await?;
            if object.meta.size > OWNER_MAX_BYTES {
                return Ok(None);
            }
            let pieces: Vec<_> = object.bytes.try_collect().await?;
            Ok(Some((object.meta, pieces.concat())))
        };
        let (meta, bytes) = match promptly(Box::pin(read)).await {
            Err(BucketError::Store(error)) => {
                return match Failure::of(&error) {
                    Failure::Absent => Ok(None),
                    Failure::Unreadable => Err(BucketError::OwnerDamaged),
                    _ => Err(error.into()),
                };
            }
            read => read?.ok_or(BucketError::OwnerDamaged)?,
        };
        let owner = Owner::parse(&bytes)?;
        if owner.head.is_none() && owner.cluster_id.len() != CLUSTER_ID_BYTES {
            return Err(BucketError::OwnerDamaged);
        }
        Ok(Some(Read {
            owner,
            version: UpdateVersion {
                e_tag: meta.e_tag,
                version: meta.version,
            },
        }))
    }

    /// Fails if the prefix contains blobs or metadata. This is called when the owner object is missing.
    pub(crate) async fn require_unused(&self) -> Result<()> {
        let mut blobs = self
            .client
            .objects
            .list(Some(&self.path(crate::keys::BLOBS)));
        let is_unused =
            promptly(blobs.try_next()).await?.is_none() && self.list_metadata().await?.is_empty();
        is_unused.then_some(()).ok_or(BucketError::Ownerless)
    }

    /// Replaces the owner object if it has not changed since `read`. Stores report failed or unsupported conditional
    /// writes in many ways, so after any store error this reads the object back to see what happened.
    pub(crate) async fn replace_owner(&self, read: Option<&Read>, new: &Owner) -> Result<()> {
        let (path, text) = (self.path(OWNER), new.text()?);
        let mode = read.map_or(PutMode::Create, |read| {
            PutMode::Update(read.version.clone())
        });
        match promptly(
            self.client
                .objects
                .put_opts(&path, text.into(), mode.into()),
        )
        .await
        {
            Err(BucketError::Store(_)) => {}
            outcome => return outcome.map(drop),
        }
        match self.owner().await?.as_ref().map(|now| &now.owner) {
            now if now == Some(new) => Ok(()),
            now if now == read.map(|read| &read.owner) => self.overwrite_owner(new).await,
            _ => Err(BucketError::Contested),
        }
    }

    /// Writes the owner object unconditionally. This is used if the object is unreadable, or if the store does not
    /// support conditional writes.
    pub(crate) async fn overwrite_owner(&self, new: &Owner) -> Result<()> {
        let (path, text) = (self.path(OWNER), new.text()?);
        promptly(self.client.objects.put(&path, text.into()))
            .await
            .map(drop)
    }

    /// Returns true if the owner object stays unchanged for one lease period. This does not depend on synchronized
    /// clocks.
    pub(crate) async fn has_stopped(&self, owner: &Owner) -> Result<bool> {
        const LOOKS: u32 = 15;
        let lease = owner.head.as_ref().map_or(Duration::ZERO, Head::lease);
        for _ in 0..if lease.is_zero() { 0 } else { LOOKS } {
            tokio::time::sleep(lease / LOOKS).await;
            if self.owner().await?.is_none_or(|now| now.owner != *owner) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn head(session: &str, beat: u64) -> Head {
        Head {
            session: session.to_owned(),
            beat,
            ..Head::default()
        }
    }

    #[test]
    fn only_the_history_that_made_a_heartbeat_owns_the_bucket() {
        let mut history = BucketHistory::default();
        [head("a", 5), head("b", 6), head("a", 4)]
            .iter()
            .for_each(|head| head.add_to(&mut history));
        for (cluster, head, expected) in [
            ("new", None, Relation::Own),
            ("new", Some(head("a", 5)), Relation::Own),
            ("new", Some(head("b", 1)), Relation::Own),
            ("new", Some(head("b", 7)), Relation::Diverged),
            ("new", Some(head("c", 1)), Relation::Diverged),
            ("old", Some(head("c", 9)), Relation::Predecessor),
            ("other", Some(head("a", 5)), Relation::Foreign),
        ] {
            let owner = Owner {
                cluster_id: cluster.to_owned(),
                head,
            };
            let saved = owner.text().unwrap().replace('\n', "\r\n") + "\r\n";
            assert_eq!(Owner::parse(saved.as_bytes()).unwrap(), owner);
            assert_eq!(owner.relation("new", Some("old"), &history), expected);
            let fenced = BucketHistory {
                is_fenced: true,
                ..history.clone()
            };
            assert_matches!(
                owner.relation("new", Some("old"), &fenced),
                Relation::Diverged | Relation::Foreign
            );
        }
    }

    #[test]
    fn a_restored_state_does_not_succeed_a_cluster_that_has_run_since() {
        let history = BucketHistory {
            restored_owner: "old".to_owned(),
            restored_session: "restore".to_owned(),
            ..BucketHistory::default()
        };
        for (session, expected) in [
            ("restore", Relation::Predecessor),
            ("later", Relation::Foreign),
        ] {
            let owner = Owner {
                cluster_id: "old".to_owned(),
                head: Some(head(session, 9)),
            };
            assert_eq!(owner.relation("new", Some("old"), &history), expected);
        }
    }

    #[test]
    fn a_truncated_heartbeat_is_not_taken_for_none() {
        let text = Owner {
            cluster_id: "c".to_owned(),
            head: Some(head("a", 1)),
        }
        .text()
        .unwrap();
        assert!((3..text.len()).all(|length| Owner::parse(&text.as_bytes()[..length]).is_err()));
    }
}
