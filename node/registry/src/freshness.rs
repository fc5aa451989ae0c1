//! Brings this node's state up to date before a request is authorized against it.

use std::time::Duration;

use metadata::log::{Behind, LogError};
use oci::Reference;
use runtime::Age as _;

use crate::read_level::Promise;
use crate::{Caller, ReadLevel, Registry, RegistryError, Result, Seen, SeenState};

/// The maximum age of the state from which a stalled node still serves pulls. The node may keep accepting revoked
/// credentials for this long.
const STALLED_MAX_AGE: Duration = Duration::from_secs(60);
const BEHIND_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How up to date the state must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The state must have been up to date at least once since this process started. This is waived if there is no
    /// quorum.
    SinceStart,
    /// The requirement for reading a blob. It is like `Configured`, but a recent state is also accepted while the
    /// quorum is lost.
    Blob,
    /// The state must meet the node's configured read level, regardless of the level that the request asks for.
    Configured,
    /// The state must include every acknowledged write, as for a linearizable read.
    Current,
    /// The requirement for reading a manifest by its digest.
    Digest,
    /// The requirement for a write that carries a [`Permit`](crate::Permit). Bounded staleness is enough while there is
    /// a quorum. Otherwise a linearizable read is required.
    Recent,
}

impl Freshness {
    /// Returns the freshness required to read the manifest that `reference` names.
    pub fn of(reference: &Reference) -> Freshness {
        match reference {
            Reference::Tag(_) => Freshness::Configured,
            Reference::Digest(_) => Freshness::Digest,
        }
    }
}

impl Registry {
    /// Returns true if a quorum has responded recently.
    pub fn has_quorum(&self) -> bool {
        self.log.has_quorum()
    }

    /// Waits until this node's state is as up to date as `freshness` requires. If that takes a read barrier, the
    /// request's later reads reuse it.
    ///
    /// # Errors
    /// Returns `Unavailable` if the state cannot be brought up to date in time.
    pub async fn refresh(&self, caller: &Caller, freshness: Freshness) -> Result<()> {
        self.catch_up(caller).await?;
        match freshness {
            Freshness::SinceStart => {
                if self.confirmed.last().is_none() {
                    self.barrier_unless_lost(caller).await?;
                }
                return Ok(());
            }
            Freshness::Recent
                if self.log.has_quorum()
                    && self.keeps(&Promise {
                        level: ReadLevel::Bounded,
                        bounds: self.options.get().reads.bounds,
                    })? =>
            {
                return Ok(());
            }
            Freshness::Current | Freshness::Recent => return self.barrier(caller.deadline).await,
            Freshness::Blob | Freshness::Configured | Freshness::Digest => {}
        }
        let promise = self.options.get().reads.promise(None);
        if let Some(bounded) = self.relaxed(&promise, freshness)
            && self.keeps(&bounded)?
        {
            return Ok(());
        }
        let is_current = promise.level.falls_back() && self.barrier_unless_lost(caller).await?;
        // Record here how stale the state is, so that the response can report the staleness. A token request does not
        // read the state again, so there would be no later chance to record it.
        let unmarked = SeenState::default();
        let marks = promise.level.falls_back() && freshness == Freshness::Blob;
        let seen = if marks { &caller.seen } else { &unmarked };
        if is_current
            || (self.own_answer(seen, &promise, |_| Ok(Ok(())))?.is_none()
                && self.ask_cluster(caller, self.offline(freshness)).await?)
        {
            caller.seen.note_current();
        }
        Ok(())
    }

    /// Catches up with the leader before the caller concludes that a record does not exist. Call this after
    /// [`Registry::refresh`]. It only has an effect at the read level `Tags`. At that level, a stale state is trusted
    /// when it has a record, but not when it lacks the record.
    ///
    /// # Errors
    /// Returns `Unavailable` if the state cannot be brought up to date in time.
    pub async fn refresh_for_absence(&self, caller: &Caller) -> Result<()> {
        if self.options.get().reads.level == ReadLevel::Tags
            && self.barrier_unless_lost(caller).await?
        {
            caller.seen.note_current();
        }
        Ok(())
    }

    /// Returns true if this node's state is fresh enough for `promise`. This does not record the lag for the response,
    /// because the actual read does that later.
    fn keeps(&self, promise: &Promise) -> Result<bool> {
        Ok(self
            .own_answer(&SeenState::default(), promise, |_| Ok(Ok(())))?
            .is_some())
    }

    /// Returns the weaker consistency guarantee that a read by digest may try first, or `None` if there is none.
    pub(crate) fn relaxed(&self, promise: &Promise, freshness: Freshness) -> Option<Promise> {
        self.options
            .get()
            .reads
            .by_digest(promise)
            .filter(|_| matches!(freshness, Freshness::Blob | Freshness::Digest))
    }

    pub(crate) fn offline(&self, freshness: Freshness) -> Duration {
        if freshness == Freshness::Blob {
            self.options.get().offline_reads
        } else {
            Duration::ZERO
        }
    }

    /// Returns true if this node may serve stale data although it has a quorum. That is allowed while the node catches
    /// up after an outage. Pulls may also be served for a short time after the node has stalled. Both cases apply only
    /// to read levels that can fall back to the local state.
    pub(crate) fn is_excused(&self, is_pull: bool) -> bool {
        match self.log.behind() {
            // A node that has never caught up must not serve its state. It is replaying old states, such as a state
            // from before logins were required.
            Some(Behind::AfterOutage) => self.was_ever_current(),
            Some(Behind::Stalled(_)) => is_pull && self.has_just_stalled(),
            None => false,
        }
    }

    fn was_ever_current(&self) -> bool {
        let before_restart = |seen: Seen<()>| self.confirmed.covers(seen.revision);
        self.confirmed.last().is_some() || self.look(|_| Ok(())).is_ok_and(before_restart)
    }

    fn has_just_stalled(&self) -> bool {
        let last = self.confirmed.last();
        last.is_some_and(|last| last.age() < STALLED_MAX_AGE)
    }

    /// Waits until this node has caught up with the leader. Returns false if there is no quorum, or if this node lags
    /// too far to wait for.
    pub(crate) async fn barrier_unless_lost(&self, caller: &Caller) -> Result<bool> {
        if caller.seen.is_current() {
            return Ok(true);
        }
        let is_pull = caller.seen.is_pull();
        let excused = async {
            while !self.is_excused(is_pull) {
                tokio::time::sleep(BEHIND_POLL_INTERVAL).await;
            }
        };
        let passed = tokio::select! {
            biased;
            () = excused => return Ok(false),
            passed = self.barrier_while_quorum(caller.deadline) => passed,
        };
        match passed {
            Ok(()) => Ok(true),
            Err(RegistryError::Unavailable(LogError::Lagging))
                if is_pull && self.has_just_stalled() =>
            {
                Ok(false)
            }
            Err(RegistryError::Unavailable(LogError::NoLeader | LogError::QuorumLost)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
