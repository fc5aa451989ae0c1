//! Limits the memory that a node uses for stripes, the additional connections of large transfers.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory reserved for each receiving connection, in MiB: the HTTP/2 stream window plus buffers.
const RECEIVING_MIB: u32 = 5;
const SENDING_MIB: u32 = 2;
/// The number of additional connections to one peer is limited to the budget, in MiB, divided by this number. A single
/// peer then leaves more than a third of the budget to the other peers.
const MIB_PER_STRIPE_OF_A_LINK: usize = 8;

/// The memory budget for additional connections, shared by all clones. When it is exhausted, a transfer uses only its
/// original connection.
#[derive(Clone, Debug)]
pub struct Budget {
    mib: Arc<Semaphore>,
    pub(crate) stripes_per_link: usize,
}

impl Budget {
    /// The default budget, which allows twelve additional connections to one peer.
    pub const DEFAULT_BYTES: u64 = 96 << 20;

    /// Creates a budget of `bytes`. A budget of 0 disables striping.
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
