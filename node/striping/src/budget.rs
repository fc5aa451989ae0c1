//! The memory of all stripes of a node.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A stream's window, and buffers.
const RECEIVING_MIB: u32 = 5;
const SENDING_MIB: u32 = 2;
/// One link leaves over a third of the budget to others.
const MIB_PER_STRIPE_OF_A_LINK: usize = 8;

/// Clones share it. A transfer that gets none of it stays on its own connection.
#[derive(Clone, Debug)]
pub struct Budget {
    mib: Arc<Semaphore>,
    pub(crate) stripes_per_link: usize,
}

impl Budget {
    /// Twelve stripes for one link.
    pub const DEFAULT_BYTES: u64 = 96 << 20;

    /// 0 turns striping off.
    pub fn new(bytes: u64) -> Budget {
        let mib = usize::from(u16::try_from(bytes >> 20).unwrap_or(u16::MAX));
        Budget {
            mib: Arc::new(Semaphore::new(mib)),
            stripes_per_link: mib / MIB_PER_STRIPE_OF_A_LINK,
        }
    }

    pub(crate) fn for_sending(&self) -> Option<OwnedSemaphorePermit> {
        self.mib.clone().try_acquire_many_owned(SENDING_MIB).ok()
    }

    pub(crate) fn for_receiving(&self) -> Option<OwnedSemaphorePermit> {
        self.mib.clone().try_acquire_many_owned(RECEIVING_MIB).ok()
    }
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::new(Budget::DEFAULT_BYTES)
    }
}
