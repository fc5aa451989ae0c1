//! An operator's script that trusts `health --wait`. As soon as that command passes, the script stops a node, and may
//! replace its disks.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::Cluster;
use crate::lock;
use crate::oracles::may_stop;
use crate::plan::Replacement;
use crate::stock::Stock;

const WAIT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Cluster {
    /// Restarts the machine once `health --wait` passes. Returns false if that command fails.
    pub(crate) async fn maintain(
        &self,
        index: usize,
        replacement: Replacement,
    ) -> anyhow::Result<bool> {
        let links_are_known = lock(&self.history).links_are_known;
        sleep_until(links_are_known).await;
        let machine = &self.machines[index];
        if !self.health_wait().await || !machine.is_running() {
            return Ok(false);
        }
        may_stop::check(self, index).await?;
        lock(&self.history).last_fault = Instant::now();
        // No node knows of a corrupt copy until it reads that copy, so the check cannot protect the other copies.
        let has_hidden_damage = Stock::take(self).await?.has_corrupt_copy();
        machine.stop().await;
        if replacement != Replacement::Nothing && !has_hidden_damage {
            lock(&self.history).may_lose_disk = false;
            self.replace(index, replacement).await?;
        }
        self.count("permitted stops");
        machine.start().map(|()| true)
    }

    /// Does what `clusterctl health --wait` does. Each attempt asks a random running machine, so that the most
    /// permissive one decides.
    async fn health_wait(&self) -> bool {
        let (running, mut rng) = (self.running(), self.fork_rng());
        let deadline = Instant::now() + WAIT;
        while Instant::now() < deadline {
            let endpoint = running.get(rng.index(running.len()));
            let operator = self.operator(endpoint.copied().unwrap_or(0));
            let verdict = operator.health().await.unwrap_or_default();
            let check = verdict.stop_check.unwrap_or_default();
            tracing::info!(?check, problems = ?verdict.problems, "health --wait");
            if check.may_stop || check.is_permanent {
                return check.may_stop;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }
}
