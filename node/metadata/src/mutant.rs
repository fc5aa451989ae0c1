//! Deliberate bugs, which the simulator switches on to prove that its oracles notice them (`node/docs/simulation.md`).
//!
//! Without the feature `simulation`, [`Mutant::is_on`] is the constant `false`, so a release contains none of the bugs.
//! The module is in this crate because every crate with a mutant depends on it.

#[cfg(feature = "simulation")]
use std::sync::OnceLock;

/// A deliberate bug. Switching a bug on also disables the checks that would otherwise hide its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A node confirms that it holds a copy of a pushed blob, although it has not stored the copy.
    UnstoredCopy,
    /// A push is acknowledged with one copy.
    SingleCopy,
    /// Garbage collection deletes a condemned blob although a push has linked it again.
    RevivedBlobDeleted,
    /// A follower serves linearizable reads without asking the leader for its commit index.
    SkippedBarrier,
    /// Repair makes copies outside the regions of a placement rule.
    RepairIgnoresRule,
    /// Repair skips small blobs, and the count of missing copies leaves them out.
    SmallBlobsSkipped,
    /// `health` reports only the problems of the node that was asked.
    HealthIgnoresPeers,
    /// A node acknowledges log entries before it has synced them.
    UnsyncedEntries,
    /// A node serves stored chunks without comparing their checksums.
    UncheckedChunks,
    /// A manifest push that has failed is answered with 201.
    FailedManifestAcknowledged,
    /// Autopilot lets one zone have a majority of the votes.
    VotesIgnoreZones,
    /// A snapshot of the state leaves out some records.
    SnapshotDropsRecords,
}

#[cfg(feature = "simulation")]
static ACTIVE: OnceLock<Mutant> = OnceLock::new();

impl Mutant {
    /// Switches this bug on for the rest of the process. Only the first call has an effect.
    #[cfg(feature = "simulation")]
    pub fn switch_on(self) {
        ACTIVE.get_or_init(|| self);
    }

    /// Returns true if the simulator has switched this bug on.
    #[cfg(feature = "simulation")]
    pub fn is_on(self) -> bool {
        ACTIVE.get() == Some(&self)
    }

    /// Returns false, because this build has no mutants.
    #[cfg(not(feature = "simulation"))]
    #[inline]
    pub const fn is_on(self) -> bool {
        false
    }
}
