//! Exports the cluster's health report. A check queries every node and may wait for an unreachable one, so a scrape
//! only starts the next check, and gets the result of the previous one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::Principal;
use admin::cluster::Cluster;
use parking_lot::Mutex;
use runtime::Age as _;
use tokio::sync::Notify;

use super::page::Page;

const PAUSE: Duration = Duration::from_secs(10);
/// An older result is not exported. Prometheus itself treats a sample of this age as stale.
const AGE_MAX: Duration = Duration::from_mins(5);

/// The last health check that a scrape has started.
#[derive(Default)]
pub(crate) struct LastCheck {
    /// The time of the check, and its numbers of problems and of warnings.
    result: Mutex<Option<(Instant, usize, usize)>>,
    is_wanted: Notify,
}

impl LastCheck {
    pub(crate) async fn run(self: Arc<Self>, cluster: Cluster) {
        loop {
            self.is_wanted.notified().await;
            // `clusterctl health` fails too if the check itself does.
            let (problems, warnings) = (cluster.health(&Principal::Cluster).await)
                .map_or((1, 0), |verdict| {
                    (verdict.problems.len(), verdict.warnings.len())
                });
            *self.result.lock() = Some((runtime::now(), problems, warnings));
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Only the leader checks, because a check by each node would make the number of calls quadratic.
    pub(super) fn add(&self, page: &mut Page, is_leader: bool) {
        let mut result = self.result.lock();
        if !is_leader {
            *result = None;
            return;
        }
        self.is_wanted.notify_one();
        if let Some((_, problems, warnings)) = result.filter(|(at, ..)| at.age() < AGE_MAX) {
            let help = "Problems that `clusterctl health` reports. Only the leader exports this.";
            page.gauge("argosy_health_problems", help, problems);
            let help = "Warnings that `clusterctl health` reports. Only the leader exports this.";
            page.gauge("argosy_health_warnings", help, warnings);
        }
    }
}
