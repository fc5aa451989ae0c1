//! The copy of the state that other nodes get.
//!
//! There is one, for all who need the state at the same time. It outlives a transfer that breaks, and even this process, so
//! that the next try sends only the rest. Whoever has it goes on with the log, so the log behind it is not purged
//! meanwhile: a node that takes long to get a large state would otherwise need the next copy as soon as it has this one.
//!
//! Making a copy and removing its files take long. The apply loop looks at what is kept, so that is not locked meanwhile.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::ids::LogIndex;
use parking_lot::{Mutex, MutexGuard};
use runtime::Age as _;
use storage::error::StorageError;
use storage::state::{Applied, StateCheckpoint, StateStore};

/// See the module.
pub(crate) struct Outgoing {
    state: Arc<dyn StateStore>,
    /// For so long the copy waits for somebody to come back for it.
    resume: Duration,
    /// The log behind the copy may get so long.
    entries_max: u64,
    /// Held while a copy is made or given up: two take more of the disk than one.
    changing: Mutex<()>,
    /// Held for a moment.
    kept: Mutex<Option<Kept>>,
}

struct Kept {
    /// What the copy has applied; while it is made, what it will have applied at least.
    applied: Applied,
    /// `None` while it is made.
    copy: Option<Arc<dyn StateCheckpoint>>,
    /// Transfers under way.
    lent: usize,
    /// When the last one ended, or the copy was made.
    touched: Instant,
}

impl Outgoing {
    /// Of the live state, which has all that any copy has.
    pub(crate) fn gaps(&self) -> Result<metadata::history::Gaps, metadata::view::ViewError> {
        crate::facts::gaps(&*self.state)
    }

    pub(crate) fn new(state: Arc<dyn StateStore>, resume: Duration, entries_max: u64) -> Outgoing {
        Outgoing {
            state,
            resume,
            entries_max,
            changing: Mutex::default(),
            kept: Mutex::default(),
        }
    }

    /// Goes on with the copy that the process before this one left, if the log, purged through `purged`, does so, too.
    pub(crate) fn take_up(&self, purged: LogIndex) {
        let left = self.state.left_checkpoint();
        let left = left.filter(|copy| copy.applied().index >= purged);
        *self.kept() = left.map(|copy| Kept::of(copy.into(), 0));
    }

    /// What a node that needs the state gets: what the copy has applied, or the state where there is none.
    pub(crate) fn offered(&self) -> Result<Applied, StorageError> {
        let kept = self.kept().as_ref().map(|kept| kept.applied.clone());
        kept.map_or_else(|| self.state.applied(), Ok)
    }

    /// A copy that has applied `index`: the one there is, or a new one in its place. Blocking.
    pub(crate) fn lend(self: Arc<Self>, index: LogIndex) -> Result<Lent, StorageError> {
        let changing = self.changing.lock();
        let copy = match self.lend_kept(index) {
            Some(copy) => copy,
            None => self.make()?,
        };
        drop(changing);
        Ok(Lent {
            outgoing: self,
            copy,
            is_done: false,
        })
    }

    fn lend_kept(&self, index: LogIndex) -> Option<Arc<dyn StateCheckpoint>> {
        let mut slot = self.kept();
        let kept = slot.as_mut().filter(|kept| kept.applied.index >= index)?;
        kept.lent += 1;
        kept.copy.clone()
    }

    /// A new copy in the place of the one there is, lent once.
    fn make(&self) -> Result<Arc<dyn StateCheckpoint>, StorageError> {
        let coming = Kept {
            applied: self.state.applied()?,
            copy: None,
            lent: 1,
            touched: runtime::now(),
        };
        let older = self.kept().replace(coming);
        // Its files first: two copies take more of the disk than one.
        drop(older);
        let made = self
            .state
            .checkpoint()
            .map(Arc::<dyn StateCheckpoint>::from);
        let kept = made.as_ref().ok().map(|copy| Kept::of(copy.clone(), 1));
        *self.kept() = kept;
        made
    }

    /// Whether the log must stay as it is, at `applied`, for those who get the copy.
    pub(crate) fn needs_log(&self, applied: LogIndex) -> bool {
        let behind = |kept: &Kept| applied.0.saturating_sub(kept.applied.index.0);
        self.kept()
            .as_ref()
            .is_some_and(|kept| behind(kept) <= self.entries_max)
    }

    /// Gives up the copy, so that the log may be purged behind what the state has applied now, which this returns. Blocking.
    pub(crate) fn give_up(&self) -> Result<Applied, StorageError> {
        let _changing = self.changing.lock();
        let given_up = self.kept().take();
        drop(given_up);
        self.state.applied()
    }

    /// A node has all of the copy, and its answer was lost: unless others are getting it, the copy goes. Blocking.
    pub(crate) fn arrived(&self) {
        let _changing = self.changing.lock();
        let given_up = self.kept().take_if(|kept| kept.lent == 0);
        drop(given_up);
    }

    /// Gives up a copy that nobody came back for, or that another leader sends now. Blocking.
    pub(crate) fn review(&self, is_replaced: bool) {
        let _changing = self.changing.lock();
        let is_idle = |kept: &Kept| kept.lent == 0 && kept.touched.age() > self.resume;
        let given_up = self.kept().take_if(|kept| is_replaced || is_idle(kept));
        drop(given_up);
    }

    /// The process ends; the next one may go on with the copy.
    pub(crate) fn leave(&self) {
        let left = self.kept().take();
        if let Some(copy) = left.and_then(|kept| kept.copy) {
            copy.leave();
        }
    }

    fn kept(&self) -> MutexGuard<'_, Option<Kept>> {
        self.kept.lock()
    }
}

impl Kept {
    fn of(copy: Arc<dyn StateCheckpoint>, lent: usize) -> Kept {
        Kept {
            applied: copy.applied().clone(),
            copy: Some(copy),
            lent,
            touched: runtime::now(),
        }
    }
}

/// The copy, for one transfer.
pub(crate) struct Lent {
    outgoing: Arc<Outgoing>,
    pub(crate) copy: Arc<dyn StateCheckpoint>,
    is_done: bool,
}

impl Lent {
    /// The other node has it: unless others are getting it, the copy goes. Blocking.
    pub(crate) fn finish(mut self) {
        self.is_done = true;
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut slot = self.outgoing.kept();
        let is_this = |copy: &Arc<_>| Arc::ptr_eq(copy, &self.copy);
        let kept = slot
            .as_mut()
            .filter(|kept| kept.copy.as_ref().is_some_and(is_this));
        let Some(kept) = kept else { return };
        kept.lent -= 1;
        kept.touched = runtime::now();
        // Its files are removed when nobody waits for the lock.
        let given_up = slot.take_if(|kept| self.is_done && kept.lent == 0);
        drop(slot);
        drop(given_up);
    }
}
