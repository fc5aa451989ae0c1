//! The owner object: a line with the cluster ID, and from feature level 4 on a line with the last heartbeat.
//!
//! Version 0.2.0 compares all of it with its cluster ID, so the second line also fences a copy that runs that version.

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
/// An owner that has missed this many heartbeats has stopped.
const LEASE_BEATS: u32 = 3;

/// A heartbeat. Its session and number are in the log before they are in the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Head {
    pub(crate) session: String,
    pub(crate) beat: u64,
    pub(crate) heartbeat_ms: u32,
    /// The owner has shut down, so nobody need wait for its lease.
    pub(crate) is_released: bool,
    pub(crate) journal: Option<Journal>,
    /// The leader's [`objects::further_settings`], for a restore.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) settings: BTreeMap<String, String>,
}

/// The objects that make up the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Journal {
    pub(crate) cluster_id: String,
    /// Its key below the prefix.
    pub(crate) checkpoint: String,
    pub(crate) checkpoint_index: u64,
    pub(crate) checkpoint_unix_ms: u64,
    /// The sessions whose segments follow it. A fenced writer's do not count.
    pub(crate) writers: BTreeSet<String>,
    /// The segments reach at least this far.
    pub(crate) end_index: u64,
    /// One node without placement rules, so that an empty one can take its place unasked.
    pub(crate) is_self_contained: bool,
    /// The journal before its checkpoint. It stays, in case that checkpoint gets damaged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) previous: Option<Box<Journal>>,
}

impl Journal {
    /// The same metadata, from the checkpoint before.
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

    /// Numbers it above any that a copy of this state could know, also one that never reached the bucket.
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

/// How an owner object relates to a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    Own,
    /// It names the cluster that this one was recovered or restored from.
    Predecessor,
    /// It has this cluster's ID, and a heartbeat that this state never made.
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

/// An owner object as it was read.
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

    /// Whether a cluster keeps, or kept, its blobs under this prefix.
    pub async fn has_owner(&self) -> Result<bool> {
        match self.owner().await {
            Err(BucketError::OwnerDamaged) => Ok(true),
            read => Ok(read?.is_some()),
        }
    }

    /// The settings of the client that last wrote a registry here, such as encryption. `None` if the prefix has no registry.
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

    /// For a prefix without an owner object.
    pub(crate) async fn require_unused(&self) -> Result<()> {
        let mut blobs = self
            .client
            .objects
            .list(Some(&self.path(crate::keys::BLOBS)));
        let is_unused =
            promptly(blobs.try_next()).await?.is_none() && self.list_metadata().await?.is_empty();
        is_unused.then_some(()).ok_or(BucketError::Ownerless)
    }

    /// Replaces `read`. Stores refuse conditional writes in many ways, so after any error the content decides.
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

    /// Unconditional, for an object that cannot be read or a store that refuses the conditional write.
    pub(crate) async fn overwrite_owner(&self, new: &Owner) -> Result<()> {
        let (path, text) = (self.path(OWNER), new.text()?);
        promptly(self.client.objects.put(&path, text.into()))
            .await
            .map(drop)
    }

    /// Watches the owner object for one lease. It compares no clocks.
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
            assert!(matches!(
                owner.relation("new", Some("old"), &fenced),
                Relation::Diverged | Relation::Foreign
            ));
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
