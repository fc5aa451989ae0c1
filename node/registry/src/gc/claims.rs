//! Tracks the blobs that pushes through this node may rely on, so that `gc run --now` keeps them. A HEAD, mount or
//! upload *claims* a blob. A HEAD request is usually not written to the log, so only the node that served it knows
//! about the claim.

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

/// A push that has been idle for longer than this counts as abandoned.
pub(super) const PUSH_TIME: Duration = Duration::from_secs(3600);
/// After this node has told the garbage collector which blobs are in use, the node records every HEAD request in the
/// Raft log for this long. This time is far longer than the collector's proposals may take.
const TOUCH_TIME: Duration = Duration::from_secs(120);
/// The maximum number of blobs tracked individually, which takes about 5 MiB of memory.
const CLAIMS_MAX: usize = 100_000;
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The recent use of a blob in a repository by pushes, as seen by one node or merged from all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobUse {
    /// The time since the last HEAD, mount or upload of the blob, or the last push of a manifest that references it.
    pub claim_age: Option<Duration>,
    /// The applied log index at the time of the last HEAD, mount or upload.
    pub claimed_at: LogIndex,
    /// The log index of the last push of a manifest that references the blob.
    pub settled_at: LogIndex,
    /// The age of the repository's oldest open upload.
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

    /// Returns how much longer an unfinished push may still need the blob. `link_age` is the time since the blob's link
    /// to the repository was last written. An upload in progress extends the time.
    ///
    /// Returns `None` if the time is over, or if a manifest that references the blob was pushed after the blob's last
    /// use.
    pub(super) fn time_left(self, link_age: Duration) -> Option<Duration> {
        let window = PUSH_TIME + self.upload_age.unwrap_or_default();
        let age = self.claim_age.map_or(link_age, |age| age.min(link_age));
        window
            .checked_sub(age)
            .filter(|_| self.claimed_at >= self.settled_at)
    }
}

/// Returns how much longer an idle upload counts as in progress. Returns `None` for an upload that was refused for lack
/// of space, because clients do not resume those.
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
    /// The most recent use of each blob, indexed by a randomly seeded hash of repository and digest.
    claims: HashMap<u64, Claim>,
    /// The most recent use that did not fit into `claims`. To be safe, that use is treated as a use of every blob.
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

    /// Records that a push relies on the blob. Returns true if a running garbage collection may have missed this use of
    /// the blob. The caller must then also record the use in the Raft log.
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
    /// Marks the blob that `command` commits or mounts as in use by a push. Call this before proposing the command, so
    /// that garbage collection never sees the new link without the mark.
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

    /// Returns how pushes through this node have recently used each of `links`. [`Registry::collect_now`] calls this on
    /// every node.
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
