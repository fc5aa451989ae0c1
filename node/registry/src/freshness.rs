//! Brings this node's state up to date before a request is authorized against it.

use std::time::Duration;

use metadata::log::LogError;

use crate::{Caller, ReadLevel, Registry, RegistryError, Result, SeenState};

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
}

impl Registry {
    /// Waits until the state is fresh enough. A barrier that this passes also serves the request's reads.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn refresh(&self, caller: &Caller, freshness: Freshness) -> Result<()> {
        self.catch_up(caller).await?;
        let offline = match freshness {
            Freshness::SinceStart => {
                if self.confirmed.last().is_none() {
                    self.barrier_unless_lost(caller).await?;
                }
                return Ok(());
            }
            Freshness::Current => return self.barrier(caller.deadline).await,
            Freshness::Blob => self.options.offline_reads,
            Freshness::Configured => Duration::ZERO,
        };
        let promise = self.options.reads.promise(None);
        let is_current =
            promise.level == ReadLevel::Available && self.barrier_unless_lost(caller).await?;
        // The lag in the response is that of the read itself.
        let unnoted = SeenState::default();
        if is_current
            || (self
                .own_answer(&unnoted, &promise, |_| Ok(Ok(())))?
                .is_none()
                && self.ask_cluster(caller, offline).await?)
        {
            caller.seen.note_current();
        }
        Ok(())
    }

    /// False if there is no quorum.
    pub(crate) async fn barrier_unless_lost(&self, caller: &Caller) -> Result<bool> {
        if caller.seen.is_current() {
            return Ok(true);
        }
        match self.barrier_while_quorum(caller.deadline).await {
            Ok(()) => Ok(true),
            Err(RegistryError::Unavailable(LogError::NoLeader | LogError::QuorumLost)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
