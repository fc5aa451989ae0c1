//! Lets jobs sleep until leadership or the replicated state changes.

use std::time::Duration;

use tokio::sync::watch;

/// While nobody announces changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A job may have seen a change that was undone before it was announced.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Holds whether it has ever announced.
#[derive(Debug, Default)]
pub(crate) struct Announcer(watch::Sender<bool>);

impl Announcer {
    pub(crate) fn announce(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn subscribe(&self) -> Changes {
        Changes(self.0.clone(), self.0.subscribe())
    }
}

/// It keeps a sender, so that the channel outlives the task group.
pub(crate) struct Changes(watch::Sender<bool>, watch::Receiver<bool>);

impl Changes {
    /// For the changes from now on.
    pub(crate) fn renewed(&self) -> Changes {
        Changes(self.0.clone(), self.0.subscribe())
    }

    /// Completes when it is worth looking again.
    pub(crate) async fn next(&mut self) {
        let limit = if *self.1.borrow() {
            RECHECK_INTERVAL
        } else {
            POLL_INTERVAL
        };
        drop(tokio::time::timeout(limit, self.1.changed()).await);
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
