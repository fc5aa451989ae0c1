//! What one request has seen of the state, for answers that are refusals, too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use metadata::ids::LogIndex;
use parking_lot::Mutex;

use crate::Lag;

/// Shared by everything that works for one request. Clones note in the same place.
#[derive(Clone, Debug, Default)]
pub struct SeenState(Arc<Noted>);

#[derive(Debug, Default)]
struct Noted {
    revision: AtomicU64,
    lag: Mutex<Option<Lag>>,
    /// A barrier passed after the request began.
    is_current: AtomicBool,
    is_pull: AtomicBool,
}

impl SeenState {
    /// The newest state that was looked at, or made: what decided the answer, as looks of one node never go back.
    /// `None` while none was: the first entry of a log has index 1.
    pub fn revision(&self) -> Option<LogIndex> {
        let newest = self.0.revision.load(Ordering::Acquire);
        (newest > 0).then_some(LogIndex(newest))
    }

    /// How far behind the answer may be. `None` when it has everything that was acknowledged before it was asked for, as
    /// it has to, and when it is no answer to a read.
    pub fn lag(&self) -> Option<Lag> {
        *self.0.lag.lock()
    }

    /// The request is part of a pull, which a stalled node may serve from its own state.
    pub fn note_pull(&self) {
        self.0.is_pull.store(true, Ordering::Release);
    }

    pub(crate) fn is_pull(&self) -> bool {
        self.0.is_pull.load(Ordering::Acquire)
    }

    pub(crate) fn note(&self, revision: LogIndex) {
        self.0.revision.fetch_max(revision.0, Ordering::AcqRel);
    }

    pub(crate) fn note_current(&self) {
        self.0.is_current.store(true, Ordering::Release);
    }

    pub(crate) fn is_current(&self) -> bool {
        self.0.is_current.load(Ordering::Acquire)
    }

    /// Marks the answer as one that may be this far behind.
    pub fn note_lag(&self, lag: Lag) {
        *self.0.lag.lock() = Some(lag);
    }
}
