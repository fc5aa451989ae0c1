//! Sets up the memory allocator. See `node/docs/decisions/0015-the-allocator-of-the-platform.md`.

use runtime::MemoryLimit;

/// Below this limit, the process cannot afford the freed memory that mimalloc keeps for some seconds. After a burst of
/// large manifests, that was over 200 MiB.
const RELAXED_BYTES: usize = 1 << 30;

/// mimalloc also replaces `malloc`, so that RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Makes the allocator return freed memory to the kernel at once if `limit` is small.
pub(crate) fn fit(limit: MemoryLimit) {
    if limit.own_bytes < RELAXED_BYTES {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    }
}
