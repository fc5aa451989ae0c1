//! Measures what a request waits for, so that a slow request can say where its time went.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Age as _, RequestScope};

/// A cause is reported only if it took at least 1/`SHARE_NAMED` of the request's duration.
const SHARE_NAMED: u32 = 20;

/// Something that a request can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The client, which sends the request's body or reads the response's.
    Client,
    /// This node's blob directory.
    Disk,
    /// Another node, which stores or sends a blob, or confirms that this node's state is current.
    Peer,
    /// The commit of a log entry.
    Commit,
}

const NAMES: [&str; 4] = ["the client", "the disk", "a peer", "the commit"];

#[derive(Clone, Copy, Debug, Default)]
struct Total {
    ended: Duration,
    /// The number of waits in progress. Waits that overlap count once.
    open: u32,
    since: Option<Instant>,
}

/// The time that one request has waited for each cause.
#[derive(Debug, Default)]
pub struct Waits(Mutex<[Total; NAMES.len()]>);

/// A wait in progress. It ends when this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Wait(Option<(Arc<Waits>, Awaited)>);

impl Awaited {
    /// Begins a wait of the current request. Outside a request, this does nothing.
    pub fn begin(self) -> Wait {
        RequestScope::current_waits().map_or(Wait(None), |waits| waits.begin(self))
    }
}

impl Waits {
    /// Begins a wait.
    pub fn begin(self: Arc<Self>, awaited: Awaited) -> Wait {
        {
            let total = &mut self.0.lock()[awaited as usize];
            total.open += 1;
            total.since.get_or_insert_with(crate::now);
        }
        Wait(Some((self, awaited)))
    }

    /// Says where a request that took `duration` spent its time, longest wait first.
    pub fn describe(&self, duration: Duration) -> String {
        let times = (*self.0.lock())
            .map(|total| total.ended + total.since.map_or(Duration::ZERO, |since| since.age()));
        let mut causes = Vec::from_iter(times.into_iter().zip(NAMES));
        let rest = duration.saturating_sub(times.iter().sum());
        causes.push((
            rest,
            "other work (such as a login, a bucket or an upstream)",
        ));
        causes.retain(|(time, _)| *time >= duration / SHARE_NAMED);
        causes.sort_by_key(|(time, _)| Reverse(*time));
        let phrases = causes
            .iter()
            .map(|(time, name)| format!("{:.1} s for {name}", time.as_secs_f64()));
        format!("waited {}", Vec::from_iter(phrases).join(" and "))
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if let Some((waits, awaited)) = &self.0 {
            let total = &mut waits.0.lock()[*awaited as usize];
            total.open -= 1;
            if let Some(since) = total.since.take_if(|_| total.open == 0) {
                total.ended += since.age();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    async fn wait(awaited: Awaited, ms: u64) {
        let _wait = awaited.begin();
        sleep(Duration::from_millis(ms)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn waits_in_parallel_count_once_and_short_ones_are_left_out() {
        let (scope, started) = (RequestScope::fresh(), crate::now());
        let request = async {
            wait(Awaited::Commit, 400).await;
            wait(Awaited::Disk, 10).await;
            tokio::join!(wait(Awaited::Peer, 3000), wait(Awaited::Peer, 2000));
        };
        scope.clone().run(request).await;
        assert_eq!(
            scope.waits().describe(started.age()),
            "waited 3.0 s for a peer and 0.4 s for the commit"
        );
        sleep(Duration::from_secs(5)).await;
        let text = scope.waits().describe(started.age());
        assert!(text.starts_with("waited 5.0 s for other work"), "{text}");
    }
}
