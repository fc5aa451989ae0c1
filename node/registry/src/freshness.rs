//! Brings this node's state up to date before a request is authorized against it.

use std::time::Duration;

use metadata::log::{Behind, LogError};
use oci::Reference;
use runtime::Age as _;

use crate::read_level::Promise;
use crate::{Caller, ReadLevel, Registry, RegistryError, Result, Seen, SeenState};

/// The oldest state from which a stalled node serves pulls. It may miss a revocation for that long.
const STALLED_MAX_AGE: Duration = Duration::from_secs(60);
const BEHIND_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How up to date the state must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Up to date at some time since this process started, if a quorum can tell.
    SinceStart,
    /// As for a blob: like `Configured`, but a recent state does during an outage.
    Blob,
    /// At the configured read level, whatever the request asks for.
    Configured,
    /// Linearizable.
    Current,
    /// As for a manifest that its digest names.
    Digest,
    /// For a write with a [`Permit`](crate::Permit): as at `Bounded` while there is a quorum, and otherwise linearizable.
    Recent,
}

impl Freshness {
    /// For a read of this manifest.
    pub fn of(reference: &Reference) -> Freshness {
        match reference {
            Reference::Tag(_) => Freshness::Configured,
            Reference::Digest(_) => Freshness::Digest,
        }
    }
}

impl Registry {
    /// Whether a quorum responded lately.
    pub fn has_quorum(&self) -> bool {
        self.log.has_quorum()
    }

    /// Waits until the state is fresh enough. A barrier that this passes also serves the request's reads.
    ///
    /// # Errors
    /// `Unavailable`.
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
                        bounds: self.options.reads.bounds,
                    })? =>
            {
                return Ok(());
            }
            Freshness::Current | Freshness::Recent => return self.barrier(caller.deadline).await,
            Freshness::Blob | Freshness::Configured | Freshness::Digest => {}
        }
        let promise = self.options.reads.promise(None);
        if let Some(bounded) = self.relaxed(&promise, freshness)
            && self.keeps(&bounded)?
        {
            return Ok(());
        }
        let is_current = promise.level.falls_back() && self.barrier_unless_lost(caller).await?;
        // A token reads nothing else that would mark its response.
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

    /// After [`Registry::refresh`], before acting on what the state lacks: the level `Tags` relaxes only what is present.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn refresh_for_absence(&self, caller: &Caller) -> Result<()> {
        if self.options.reads.level == ReadLevel::Tags && self.barrier_unless_lost(caller).await? {
            caller.seen.note_current();
        }
        Ok(())
    }

    /// Whether this node's state keeps the promise. The lag in the response is that of the read itself.
    fn keeps(&self, promise: &Promise) -> Result<bool> {
        Ok(self
            .own_answer(&SeenState::default(), promise, |_| Ok(Ok(())))?
            .is_some())
    }

    /// A weaker promise that is tried first.
    pub(crate) fn relaxed(&self, promise: &Promise, freshness: Freshness) -> Option<Promise> {
        self.options
            .reads
            .by_digest(promise)
            .filter(|_| matches!(freshness, Freshness::Blob | Freshness::Digest))
    }

    pub(crate) fn offline(&self, freshness: Freshness) -> Duration {
        if freshness == Freshness::Blob {
            self.options.offline_reads
        } else {
            Duration::ZERO
        }
    }

    /// Whether this node, at a level that falls back, serves its own state although it has a quorum.
    pub(crate) fn is_excused(&self, is_pull: bool) -> bool {
        match self.log.behind() {
            // A new node passes through states that nobody may see any more, such as one without logins.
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

    /// False if there is no quorum, or this node is too far behind it.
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
