//! Whether somebody is being served, so that work nobody waits for can stand back.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Requests of one client come in a row, with pauses in which it hashes, unpacks or asks its user.
const PAUSE: Duration = Duration::from_secs(2);

/// The load is averaged over at least this long.
const LOAD_WINDOW: Duration = Duration::from_secs(1);
/// Each request counts as this many bytes of work, in addition to its bodies.
const REQUEST_BYTES: u64 = 64 << 10;
/// At this rate of client traffic, the node counts as busy, however quickly it serves the requests.
const HEAVY_BYTES_PER_SECOND: f64 = (128 << 20) as f64;
/// At this rate of client traffic, the node counts as busy if a request is also open for half of the time. That detects
/// a slow or contended machine. Below this rate, open requests only show that the clients themselves are slow.
const STEADY_BYTES_PER_SECOND: f64 = (4 << 20) as f64;

/// The clients of one process. Cheap to clone; clones count together.
#[derive(Clone, Debug, Default)]
pub struct Clients(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    seen: Mutex<Seen>,
    /// The work since the current window began.
    work_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Seen {
    visits: usize,
    last_left: Option<Instant>,
    window_began: Option<Instant>,
    /// The part of the current window in which a request was open, not counting the time since `occupied_since`.
    occupied: Duration,
    occupied_since: Option<Instant>,
    /// The end of the last window in which the clients loaded the node.
    last_busy: Option<Instant>,
}

impl Seen {
    fn count_occupied_time(&mut self, now: Instant) {
        if let Some(since) = self.occupied_since.take() {
            self.occupied += now - since;
        }
        self.occupied_since = (self.visits > 0).then_some(now);
    }
}

impl Clients {
    /// A client is served from now on, until the visit is dropped.
    #[must_use]
    pub fn enter(&self) -> Visit {
        self.count_bytes(REQUEST_BYTES);
        let mut seen = self.seen();
        seen.visits += 1;
        seen.occupied_since.get_or_insert_with(Instant::now);
        seen.window_began.get_or_insert_with(Instant::now);
        Visit(self.clone())
    }

    /// Counts bytes that were sent to a client or received from one.
    pub fn count_bytes(&self, bytes: u64) {
        self.0.work_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns true if clients keep this node busy, or did a moment ago. A few requests or slow clients are not enough.
    /// The load is averaged over the time since the previous call, so call this about once a second.
    pub fn are_busy(&self) -> bool {
        let (mut seen, now) = (self.seen(), Instant::now());
        let window = seen.window_began.map(|began| now - began);
        if let Some(window) = window.filter(|window| *window >= LOAD_WINDOW) {
            seen.window_began = Some(now);
            seen.count_occupied_time(now);
            let is_occupied = std::mem::take(&mut seen.occupied) >= window / 2;
            let rate = self.0.work_bytes.swap(0, Ordering::Relaxed) as f64 / window.as_secs_f64();
            if rate >= HEAVY_BYTES_PER_SECOND || (is_occupied && rate >= STEADY_BYTES_PER_SECOND) {
                seen.last_busy = Some(now);
            }
        }
        seen.last_busy.is_some_and(|busy| now - busy <= PAUSE)
    }

    /// Whether a client is being served, or was a moment ago.
    pub fn are_here(&self) -> bool {
        let seen = self.seen();
        seen.visits > 0 || seen.last_left.is_some_and(|left| left.elapsed() < PAUSE)
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.seen.lock()
    }
}

/// One request of a client, from its head to the last byte of its answer.
#[derive(Debug)]
pub struct Visit(Clients);

impl Drop for Visit {
    fn drop(&mut self) {
        let (mut seen, now) = (self.0.seen(), Instant::now());
        seen.visits -= 1;
        seen.last_left = Some(now);
        seen.count_occupied_time(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clients_are_here_while_they_are_served_and_a_moment_longer() {
        let clients = Clients::default();
        assert!(!clients.are_here());
        let (one, other) = (clients.enter(), clients.clone().enter());
        tokio::time::advance(Duration::from_secs(3_600)).await;
        drop(one);
        tokio::time::advance(PAUSE).await;
        assert!(clients.are_here(), "the other one still is");
        drop(other);
        assert!(clients.are_here(), "its next request may come at once");
        tokio::time::advance(PAUSE).await;
        assert!(!clients.are_here());
    }

    #[tokio::test(start_paused = true)]
    async fn only_clients_that_cause_real_work_make_a_node_busy() {
        const MIB: u64 = 1 << 20;
        for (what, requests, bytes, open_ms, expected) in [
            ("one quick pull a second", 1, 50 * MIB, 100, false),
            ("a client on a thin link", 1, MIB, 1000, false),
            ("a few small requests", 50, 1000, 10, false),
            ("pulls from a slow disk", 2, 5 * MIB, 900, true),
            ("pulls from a fast disk", 4, 50 * MIB, 100, true),
            ("a crowd of small requests", 3000, 1000, 10, true),
        ] {
            let clients = Clients::default();
            for _ in 0..5 {
                let visits = Vec::from_iter((0..requests).map(|_| clients.enter()));
                clients.count_bytes(requests * bytes);
                tokio::time::advance(Duration::from_millis(open_ms)).await;
                drop(visits);
                tokio::time::advance(Duration::from_millis(1000 - open_ms)).await;
                assert_eq!(clients.are_busy(), expected, "{what}");
            }
            tokio::time::advance(2 * PAUSE).await;
            assert!(!clients.are_busy(), "{what} has ended");
        }
    }
}
