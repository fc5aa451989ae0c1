//! Replaces the C library's `getrandom` with a seeded generator, and its clocks with a given one, in the program that
//! links this crate.
//!
//! `rand`, the order of a `HashMap`, tokio's `select!` and openraft's election timeouts all draw their seeds there. Keys
//! do too, so only the simulator may link it. h2 reads a clock to forget streams that were reset, and hyper for the
//! `date` header, whose compressed size depends on it.

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::sync::atomic::{AtomicU64, Ordering};

static STATE: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static SECONDS: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Holds this thread's wall clock and its monotonic clock at this Unix time.
pub fn set_clock(seconds: u32) {
    SECONDS.set(Some(seconds));
}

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

/// See clock_gettime(2).
///
/// # Safety
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    match SECONDS.get() {
        Some(seconds) if matches!(clock, libc::CLOCK_MONOTONIC | libc::CLOCK_REALTIME) => {
            let tv_sec = libc::time_t::from(seconds);
            // SAFETY: the caller's promise.
            unsafe { time.write(libc::timespec { tv_sec, tv_nsec: 0 }) };
            0
        }
        // SAFETY: the same arguments as the C library passes. The result is 0 or -1.
        _ => unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int },
    }
}
