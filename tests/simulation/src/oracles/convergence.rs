//! Once the faults end, the cluster heals without an operator, and garbage goes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::{Instant, sleep};

use super::{BOUND, safety};
use crate::cluster::{Cluster, until};
use crate::facts::Facts;
use crate::ledger::Fate;
use crate::plan::TEAMS;
use crate::report::Rule;
use crate::{load, lock};

/// Autopilot waits ten minutes before it replaces a node. Time in which repair gets further does not count.
const PATIENCE: Duration = Duration::from_secs(15 * 60);
const LOOK_INTERVAL: Duration = Duration::from_secs(15);
const KEPT_IMAGES: usize = 10;

/// Ends every fault, and cancels the drains that the operator has not finished.
pub(crate) async fn check(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.site.net.mend();
    for machine in &cluster.machines {
        machine.set_full(false);
        machine.set_skew(0);
        machine.start()?;
    }
    for image in load::deletable(cluster, KEPT_IMAGES) {
        cluster.ledger.set(&image, Fate::Deleting);
    }
    if let Err(error) = settle(cluster, || is_healed(cluster)).await {
        cluster.found(Rule::Healing, format!("{error:#}"));
    } else if let Err(error) = settle(cluster, || is_collected(cluster)).await {
        cluster.found(Rule::Garbage, format!("{error:#}"));
    } else if let Err(error) = serves_all(cluster).await {
        cluster.found(Rule::Healing, format!("{error:#}"));
    }
    cluster.count("judged: convergence");
    lock(&cluster.history).last_fault = Instant::now();
    Ok(())
}

async fn settle<F: Future<Output = anyhow::Result<()>>>(
    cluster: &Cluster,
    is_done: impl Fn() -> F,
) -> anyhow::Result<()> {
    let (mut fewest, mut progressed) = (u64::MAX, Instant::now());
    loop {
        sleep(LOOK_INTERVAL).await;
        let outcome = is_done().await;
        if outcome.is_ok() || progressed.elapsed() > PATIENCE {
            return outcome;
        }
        let missing = Facts::gather(cluster)
            .await
            .map_or(u64::MAX, |facts| facts.missing_copies);
        if missing < fewest {
            (fewest, progressed) = (missing, Instant::now());
        }
    }
}

async fn is_healed(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.take_stock().await?;
    let facts = Facts::gather(cluster).await.context("no node responds")?;
    let drained = lock(&cluster.history).drained.clone();
    for member in facts
        .members
        .iter()
        .filter(|member| member.is_draining && member.machine.is_some())
    {
        let id = member.id;
        if drained.values().any(|drained| *drained == id) {
            cluster
                .command(|operator| async move { operator.drain(id, false).await })
                .await?;
        }
    }
    let running = cluster.running();
    let machine = *running.first().context("no machine runs")?;
    for image in cluster.ledger.with(Fate::Deleting) {
        load::delete_recorded(cluster.client(machine), &image).await;
    }
    let verdict = cluster.operator(machine).health().await?;
    ensure!(
        verdict.healthy,
        "health says: {}",
        verdict.problems.join("; ")
    );
    for machine in running {
        cluster.client(machine).ready().await?;
    }
    ensure!(
        facts.missing_copies == 0,
        "{} copies are missing: {}",
        facts.missing_copies,
        verdict.warnings.join("; ")
    );
    ensure!(
        cluster.ledger.with(Fate::Deleting).is_empty(),
        "an image cannot be deleted"
    );
    Ok(())
}

async fn is_collected(cluster: &Cluster) -> anyhow::Result<()> {
    let needed = cluster.ledger.needed();
    for (machine, blobs) in safety::disks(cluster).await? {
        let garbage = Vec::from_iter(blobs.difference(&needed));
        ensure!(
            garbage.is_empty(),
            "machine {machine} keeps {} unneeded blobs, such as {}",
            garbage.len(),
            garbage[0]
        );
    }
    Ok(())
}

/// Every team pushes an image, and every image is pulled from one node, in turn.
async fn serves_all(cluster: &Cluster) -> anyhow::Result<()> {
    for (team, machine) in TEAMS.into_iter().zip(cluster.running().into_iter().cycle()) {
        if let Some((_, detail)) = super::probe(cluster.client(machine), team).await.failure {
            anyhow::bail!(detail);
        }
    }
    for (image, machine) in cluster
        .ledger
        .with(Fate::Live)
        .iter()
        .zip(cluster.running().into_iter().cycle())
    {
        let client = cluster.client(machine);
        until(BOUND, || client.pull_checked(image)).await?;
    }
    Ok(())
}
