//! Lets jobs sleep until leadership or the replicated state changes.

use std::time::Duration;

use tokio::sync::watch;

/// How often jobs poll for changes until the first change is announced.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often jobs check for changes even though no change was announced. This is needed because a job may have seen a
/// change that was reverted before it could be announced.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Notifies jobs of changes. The channel's value is true once any change has been announced.
#[derive(Clone, Debug, Default)]
pub(crate) struct Announcer(watch::Sender<bool>);

impl Announcer {
    pub(crate) fn announce(&self) {
        self.0.send_replace(true);
    }

    /// Subscribes to future changes. The announcer must outlive the subscription.
    pub(crate) fn subscribe(&self) -> Changes {
        Changes(self.0.subscribe())
    }
}

/// A subscription to changes of leadership and of the replicated state.
pub struct Changes(watch::Receiver<bool>);

impl Changes {
    /// Waits until a change is announced or the polling interval has passed.
    pub async fn next(&mut self) {
        let limit = if *self.0.borrow() {
            RECHECK_INTERVAL
        } else {
            POLL_INTERVAL
        };
        drop(tokio::time::timeout(limit, self.0.changed()).await);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_job_polls_only_until_changes_are_announced() {
        let announcer = Announcer::default();
        let mut changes = announcer.subscribe();
        let mut pause = async || {
            let started = Instant::now();
            changes.next().await;
            started.elapsed()
        };
        assert_eq!(pause().await, POLL_INTERVAL);
        announcer.announce();
        assert_eq!(pause().await, Duration::ZERO);
        assert_eq!(pause().await, RECHECK_INTERVAL);
    }
}
