//! Sizes a node's buffers in proportion to the memory that its process may use (decision 83).

use std::sync::OnceLock;

const MIB: usize = 1 << 20;
/// The memory that a node needs for its code, its threads and its databases, before it buffers anything.
const BASE_BYTES: usize = 128 * MIB;
/// The limit for which the buffers' full sizes were chosen.
const FULL_BYTES: usize = 2048 * MIB;
/// Every smaller limit is treated like this one.
const LEAST_BYTES: usize = 256 * MIB;

static LIMIT: OnceLock<MemoryLimit> = OnceLock::new();

/// The memory that a process and its children may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit {
    /// The bytes for the process itself.
    pub own_bytes: usize,
    /// The bytes that are set aside for child processes.
    pub child_bytes: usize,
}

impl MemoryLimit {
    /// Returns a limit that sets nothing aside for child processes.
    pub const fn new(own_bytes: usize) -> MemoryLimit {
        MemoryLimit {
            own_bytes,
            child_bytes: 0,
        }
    }

    /// Sets half of the memory aside for child processes, or less if the process itself would keep under 256 MiB.
    #[must_use]
    pub fn shared_with_children(self) -> MemoryLimit {
        let child_bytes = (self.own_bytes / 2).min(self.own_bytes.saturating_sub(LEAST_BYTES));
        MemoryLimit {
            own_bytes: self.own_bytes - child_bytes,
            child_bytes,
        }
    }

    /// Returns the limit that this process has adopted. Tests and simulations adopt none, and get a generous one.
    pub fn current() -> MemoryLimit {
        let generous = || MemoryLimit::new(16 * FULL_BYTES).shared_with_children();
        LIMIT.get().copied().unwrap_or_else(generous)
    }

    /// Makes this the limit of the process. Call it before any buffer is sized. Later calls have no effect.
    pub fn adopt(self) {
        LIMIT.get_or_init(|| self);
    }

    fn spare_bytes(self) -> usize {
        self.own_bytes.max(LEAST_BYTES) - BASE_BYTES
    }

    /// Scales `full` to this limit. The result is `full` at 2 GiB or more, and falls linearly to a fifteenth of it at
    /// 256 MiB. It is rounded up.
    pub fn scale(self, full: usize) -> usize {
        let full_mib = (FULL_BYTES - BASE_BYTES) / MIB;
        let spare_mib = (self.spare_bytes() / MIB).min(full_mib);
        full.saturating_mul(spare_mib).div_ceil(full_mib)
    }

    /// Returns the size of a pool that keeps growing with the limit, such as the one for uploads in progress.
    pub fn pool_bytes(self) -> usize {
        self.spare_bytes() / 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_limit() {
        for (limit_mib, expected_mib) in [
            (64, [16, 16, 0]),
            (256, [16, 16, 0]),
            (384, [32, 32, 128]),
            (1088, [120, 120, 544]),
            (2048, [240, 240, 1024]),
            (8320, [240, 1024, 4160]),
        ] {
            let limit = MemoryLimit::new(limit_mib * MIB);
            let sizes = [
                limit.scale(240 * MIB),
                limit.pool_bytes(),
                limit.shared_with_children().child_bytes,
            ];
            assert_eq!(sizes.map(|bytes| bytes / MIB), expected_mib, "{limit_mib}");
            assert_eq!(limit.scale(1), 1);
        }
    }
}
