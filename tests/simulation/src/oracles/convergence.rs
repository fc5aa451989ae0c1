//! Once the faults end, the cluster heals without an operator, and garbage goes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{BOUND, votes};
use crate::cluster::{Cluster, until};
use crate::facts::Facts;
use crate::ledger::Fate;
use crate::plan::TEAMS;
use crate::report::Rule;
use crate::stock::Stock;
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
        machine.set_hung(false);
        machine.set_skew(0);
        machine.start()?;
    }
    for image in load::deletable(cluster, KEPT_IMAGES) {
        cluster.ledger.set(&image, Fate::Deleting);
    }
    if let Err((rule, error)) = converge(cluster).await {
        cluster.found(rule, format!("{error:#}"));
    }
    cluster.count("judged: convergence");
    lock(&cluster.history).last_fault = Instant::now();
    Ok(())
}

/// Waits for each stage of the recovery in turn. Returns the first rule that is broken.
async fn converge(cluster: &Cluster) -> Result<(), (Rule, anyhow::Error)> {
    let healing = |error| (Rule::Healing, error);
    let holders = cluster
        .running()
        .into_iter()
        .filter(|machine| cluster.is_holder(*machine));
    try_join_all(holders.map(|machine| scrub(cluster, machine)))
        .await
        .map_err(healing)?;
    settle(cluster, || is_healed(cluster))
        .await
        .map_err(healing)?;
    // From now on, the safety oracle accepts no excuse for an absent copy.
    lock(&cluster.losses).destroyed.clear();
    votes::check(cluster).await;
    settle(cluster, || is_collected(cluster))
        .await
        .map_err(|error| (Rule::Garbage, error))?;
    serves_all(cluster).await.map_err(healing)
}

/// Runs a whole scrub on the machine, because nothing else finds a corrupt copy that nobody reads.
async fn scrub(cluster: &Cluster, machine: usize) -> anyhow::Result<()> {
    let operator = cluster.operator(machine);
    let finished_pass = async |after: Option<u64>| {
        let status = operator.scrub_status().await?;
        ensure!(
            !status.running && Some(status.pass) > after,
            "the scrub on machine {machine} does not end"
        );
        Ok(status.pass)
    };
    // A pass that is running may have read the copy before it was corrupted.
    let last = until(PATIENCE, || finished_pass(None)).await?;
    let start_and_finish = async || {
        // A request during a pass queues another pass, so repeating it then would keep the scrub running for ever.
        let status = operator.scrub_status().await?;
        if !status.running && status.pass <= last {
            operator.start_scrub().await?;
        }
        finished_pass(Some(last)).await
    };
    until(PATIENCE, start_and_finish).await.map(drop)
}

async fn settle<F: Future<Output = anyhow::Result<()>>>(
    cluster: &Cluster,
    is_done: impl Fn() -> F,
) -> anyhow::Result<()> {
    let (mut fewest, mut progressed) = (usize::MAX, Instant::now());
    loop {
        sleep(LOOK_INTERVAL).await;
        let outcome = is_done().await;
        if outcome.is_ok() || progressed.elapsed() > PATIENCE {
            return outcome;
        }
        let stock = Stock::take(cluster).await?;
        let missing = Facts::gather(cluster)
            .map_or(usize::MAX, |facts| stock.shortages(cluster, &facts).len());
        if missing < fewest {
            (fewest, progressed) = (missing, Instant::now());
        }
    }
}

async fn is_healed(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.take_stock().await?;
    let facts = Facts::gather(cluster).context("no node runs")?;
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
    let facts = Facts::gather(cluster).context("no node runs")?;
    let shortages = Stock::take(cluster).await?.shortages(cluster, &facts);
    if let Some(first) = shortages.first() {
        let warnings = &verdict.warnings;
        anyhow::bail!(
            "{first} ({} shortages in total); health warns of {warnings:?}",
            shortages.len()
        );
    }
    ensure!(
        cluster.ledger.with(Fate::Deleting).is_empty(),
        "an image cannot be deleted"
    );
    Ok(())
}

async fn is_collected(cluster: &Cluster) -> anyhow::Result<()> {
    let needed = cluster.ledger.needed();
    for (machine, blobs) in Stock::take(cluster).await?.disks {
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
