//! Detects idle connections, so that a client cannot use up the connection limit by leaking connections. hyper's own
//! idle timeout is not enough: it covers only HTTP/1, and starts only once hyper has detected the connection's HTTP
//! version.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use responses::carried::Carried;

/// Counts the requests in progress on one connection. Clones share the same count.
#[derive(Clone)]
pub(super) struct Activity(Arc<Mutex<State>>);

struct State {
    requests: usize,
    idle_since: Instant,
    has_been_used: bool,
    /// True once a request has shown that the connection uses HTTP/1. hyper handles the timeouts of such a connection.
    is_http1: bool,
}

/// A guard that keeps a request counted as in progress until the guard is dropped.
pub(super) struct Busy(Activity);

impl Carried for Busy {}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.requests -= 1;
        state.idle_since = runtime::now();
    }
}

impl Activity {
    pub(super) fn new() -> Activity {
        Activity(Arc::new(Mutex::new(State {
            requests: 0,
            idle_since: runtime::now(),
            has_been_used: false,
            is_http1: false,
        })))
    }

    /// Records the start of a request. For an HTTP/2 request, returns a guard that must be kept until the response has
    /// been sent.
    pub(super) fn begin(&self, version: http::Version) -> Option<Busy> {
        let mut state = self.0.lock();
        state.has_been_used = true;
        state.is_http1 = version != http::Version::HTTP_2;
        if state.is_http1 {
            return None;
        }
        state.requests += 1;
        Some(Busy(self.clone()))
    }

    pub(super) fn has_been_used(&self) -> bool {
        self.0.lock().has_been_used
    }

    /// Completes when the connection has had no request for `limit`.
    pub(super) async fn idle_for(&self, limit: Duration) {
        loop {
            let due = match &*self.0.lock() {
                state if state.is_http1 => break,
                state if state.requests > 0 => runtime::now() + limit,
                state if state.idle_since + limit <= runtime::now() => return,
                state => state.idle_since + limit,
            };
            tokio::time::sleep_until(due.into()).await;
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use http::Version;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_idle_only_after_its_last_http2_response_has_ended() {
        let (activity, limit) = (Activity::new(), Duration::from_secs(30));
        let is_idle_within = async |seconds| {
            let waited = timeout(Duration::from_secs(seconds), activity.idle_for(limit));
            waited.await.is_ok()
        };
        let download = activity.begin(Version::HTTP_2);
        assert!(!is_idle_within(3600).await);
        drop(download);
        assert!(!is_idle_within(29).await && is_idle_within(2).await);
        assert!(activity.begin(Version::HTTP_11).is_none());
        assert!(!is_idle_within(3600).await);
    }
}
