//! Replaces the C library's `getrandom` with a seeded generator, in the program that links this crate.
//!
//! `rand`, the order of a `HashMap`, tokio's `select!` and openraft's election timeouts all draw their seeds there. Keys
//! do too, so only the simulator may link it.

use std::ffi::{c_uint, c_void};
use std::sync::atomic::{AtomicU64, Ordering};

static STATE: AtomicU64 = AtomicU64::new(0);

/// Restarts the generator. Threads that start later draw the same numbers for the same seed.
pub fn seed(seed: u64) {
    STATE.store(seed, Ordering::Relaxed);
}

/// SplitMix64.
fn next() -> u64 {
    let mut mixed = STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// See getrandom(2).
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    for offset in 0..length {
        // SAFETY: the offset is within the caller's buffer.
        unsafe {
            buffer
                .cast::<u8>()
                .add(offset)
                .write(next().to_le_bytes()[0])
        };
    }
    length.cast_signed()
}
