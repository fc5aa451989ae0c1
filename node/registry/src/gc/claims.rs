//! The blobs that pushes through this node may rely on. A HEAD leaves no trace in the log, so only its node knows of it.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::time::Duration;

use metadata::command::Command;
use metadata::ids::LogIndex;
use oci::{Digest, RepositoryName};
use parking_lot::{Mutex, MutexGuard};
use runtime::Age as _;
use tokio::time::Instant;

use super::GcError;
use crate::Registry;
use crate::sessions::Session;

/// A push that has been silent for longer counts as abandoned.
pub(super) const PUSH_TIME: Duration = Duration::from_secs(3600);
/// For so long after a report every HEAD is written to the log. Far longer than a proposal may take.
const TOUCH_TIME: Duration = Duration::from_secs(120);
/// About 5 MiB.
const CLAIMS_MAX: usize = 100_000;
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// What one node, or all of them, have seen of a blob in a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobUse {
    /// Time since the last HEAD, mount or upload.
    pub claim_age: Option<Duration>,
    /// The state in which that happened.
    pub claimed_at: LogIndex,
    /// The last push of a manifest that names the blob.
    pub settled_at: LogIndex,
    /// Of the repository's oldest open upload.
    pub upload_age: Option<Duration>,
}

impl BlobUse {
    pub(super) fn merge(self, other: BlobUse) -> BlobUse {
        BlobUse {
            claim_age: self.claim_age.into_iter().chain(other.claim_age).min(),
            claimed_at: self.claimed_at.max(other.claimed_at),
            settled_at: self.settled_at.max(other.settled_at),
            upload_age: self.upload_age.max(other.upload_age),
        }
    }

    /// For how much longer a push may rely on a link that was last written `link_age` ago. A later manifest ends a claim, and
    /// an upload in progress extends it.
    pub(super) fn time_left(self, link_age: Duration) -> Option<Duration> {
        let window = PUSH_TIME + self.upload_age.unwrap_or_default();
        let age = self.claim_age.map_or(link_age, |age| age.min(link_age));
        window
            .checked_sub(age)
            .filter(|_| self.claimed_at >= self.settled_at)
    }
}

/// For how much longer a silent upload counts as in progress. Clients do not resume one that was refused for lack of space.
pub(super) fn time_left(session: &Session) -> Option<Duration> {
    PUSH_TIME
        .checked_sub(session.silence())
        .filter(|_| !session.is_refused())
}

#[derive(Clone, Copy)]
struct Claim {
    when: Instant,
    claimed_at: LogIndex,
    settled_at: LogIndex,
}

#[derive(Default)]
struct State {
    /// By a keyed hash of repository and digest.
    claims: HashMap<u64, Claim>,
    /// The last claim that found no room stands for every blob.
    overflow: Option<Claim>,
    pruned: Option<Instant>,
    reported: Option<Instant>,
}

impl State {
    fn entry(&mut self, repository: &RepositoryName, digest: &Digest) -> &mut Claim {
        let (key, when) = (
            self.claims.hasher().hash_one((repository, digest)),
            Instant::now(),
        );
        if self.claims.len() >= CLAIMS_MAX
            && self
                .pruned
                .is_none_or(|pruned| when - pruned > PRUNE_INTERVAL)
        {
            self.claims
                .retain(|_, claim| when - claim.when <= PUSH_TIME);
            self.pruned = Some(when);
        }
        let new = Claim {
            when,
            claimed_at: LogIndex(0),
            settled_at: LogIndex(0),
        };
        let claim = if self.claims.len() < CLAIMS_MAX || self.claims.contains_key(&key) {
            self.claims.entry(key).or_insert(new)
        } else {
            self.overflow.get_or_insert(new)
        };
        claim.when = when;
        claim
    }
}

#[derive(Default)]
pub(crate) struct Claims(Mutex<State>);

impl Claims {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// True if a collection may have missed this claim, which must then go through the log.
    pub(crate) fn claim(&self, repository: &RepositoryName, digest: &Digest, at: LogIndex) -> bool {
        let mut state = self.lock();
        let claim = state.entry(repository, digest);
        claim.claimed_at = claim.claimed_at.max(at);
        state
            .reported
            .is_some_and(|reported| reported.elapsed() < TOUCH_TIME)
    }

    pub(crate) fn settle(
        &self,
        repository: &RepositoryName,
        blobs: impl Iterator<Item = Digest>,
        at: LogIndex,
    ) {
        let mut state = self.lock();
        blobs.for_each(|digest| state.entry(repository, &digest).settled_at = at);
    }
}

impl Registry {
    /// Call it before the proposal, so that no collection sees the link without the claim.
    pub(crate) fn claim_for(&self, command: &Command) {
        let (repository, digest) = match command {
            Command::CommitBlob(commit) => (&commit.repository, &commit.digest),
            Command::MountBlob(mount) => (&mount.repository, &mount.digest),
            _ => return,
        };
        let applied = self
            .gc_look(|view| Ok(view.applied()))
            .unwrap_or(LogIndex(u64::MAX));
        self.gc.claims.claim(repository, digest, applied);
    }

    /// This node's part of [`Registry::collect_now`].
    pub async fn blob_uses(
        &self,
        links: &[(RepositoryName, Digest)],
    ) -> Result<Vec<BlobUse>, GcError> {
        self.gc_barrier().await?;
        let mut uploads = HashMap::<_, Duration>::new();
        let sessions = self.sessions.all();
        for session in sessions.iter().filter(|one| time_left(one).is_some()) {
            let oldest = uploads.entry(session.repository.clone()).or_default();
            *oldest = session.opened.age().max(*oldest);
        }
        let mut state = self.gc.claims.lock();
        state.reported = Some(Instant::now());
        let overflow = state
            .overflow
            .filter(|claim| claim.when.elapsed() <= PUSH_TIME)
            .map(|claim| Claim {
                settled_at: LogIndex(0),
                ..claim
            });
        let uses = links.iter().map(|(repository, digest)| {
            let own = state
                .claims
                .get(&state.claims.hasher().hash_one((repository, digest)))
                .copied();
            let seen = own.into_iter().chain(overflow).map(|claim| BlobUse {
                claim_age: Some(claim.when.elapsed()),
                claimed_at: claim.claimed_at,
                settled_at: claim.settled_at,
                upload_age: None,
            });
            seen.fold(
                BlobUse {
                    upload_age: uploads.get(repository).copied(),
                    ..BlobUse::default()
                },
                BlobUse::merge,
            )
        });
        Ok(uses.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_on_any_node_ends_a_claim_and_an_upload_extends_one() {
        let head = |index, age| BlobUse {
            claim_age: Some(age),
            claimed_at: LogIndex(index),
            ..BlobUse::default()
        };
        let manifest = BlobUse {
            settled_at: LogIndex(7),
            ..BlobUse::default()
        };
        let upload = BlobUse {
            upload_age: Some(PUSH_TIME),
            ..BlobUse::default()
        };
        let (old, half) = (9 * PUSH_TIME, PUSH_TIME / 2);
        assert_eq!(BlobUse::default().time_left(half), Some(half));
        assert_eq!(head(7, half).merge(manifest).time_left(old), Some(half));
        let settled = head(6, half).merge(manifest).merge(upload);
        assert_eq!(settled.time_left(half), None);
        assert_eq!(head(7, 3 * half).time_left(old), None);
        assert_eq!(head(7, 3 * half).merge(upload).time_left(old), Some(half));
    }
}
