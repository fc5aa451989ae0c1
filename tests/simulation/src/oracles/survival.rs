//! Tests the claim of `health` that any one region or zone can be lost, by powering one off.

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{BOUND, QUIET_TIME, probe};
use crate::cluster::{Cluster, until};
use crate::facts::Facts;
use crate::ledger::Fate;
use crate::lock;
use crate::plan::{Side, TEAMS};
use crate::report::Rule;
use crate::stock::Stock;

/// The kind of failure domain that a claim is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Region,
    Zone,
}

/// Powers off a domain with the most running voters. Some remaining node must then take pushes and serve old images.
/// `asked` is the machine on which `health` made the claim.
pub(super) async fn lose_a_domain(
    cluster: &Cluster,
    facts: &Facts,
    kind: Kind,
    asked: usize,
) -> anyhow::Result<()> {
    let (running, mut rng) = (facts.running(cluster), cluster.fork_rng());
    let (rule, name) = match kind {
        Kind::Region => (Rule::Region, "region"),
        Kind::Zone => (Rule::Zone, "zone"),
    };
    let domain_of = |machine: usize| match kind {
        Kind::Region => Side::Region(cluster.region(machine)),
        Kind::Zone => cluster.zone(machine),
    };
    let inside = |domain: Side| {
        let machines = running.iter().copied();
        machines.filter(move |machine| domain_of(*machine) == domain)
    };
    let votes = |domain: Side| {
        let voters = inside(domain).filter(|machine| facts.is_voter(*machine));
        voters.count()
    };
    let domains = running.iter().map(|machine| domain_of(*machine));
    let Some(domain) = domains.max_by_key(|domain| (votes(*domain), rng.next())) else {
        return Ok(());
    };
    cluster.count(&format!("judged: lost {name}s"));
    tracing::info!(?domain, "losing a failure domain");
    let (lost, stock) = (Vec::from_iter(inside(domain)), Stock::take(cluster).await?);
    for machine in &lost {
        cluster.machines[*machine].crash(false)?;
    }
    lock(&cluster.history).last_fault = Instant::now();
    sleep(QUIET_TIME / 2).await;
    let mut remaining = facts.running(cluster);
    remaining.sort_by_key(|machine| !facts.is_voter(*machine));
    let served = TEAMS.map(|team| serve_anywhere(cluster, &stock, &remaining, team));
    for failure in join_all(served).await.into_iter().flatten() {
        cluster.found(
            rule,
            format!("health on machine {asked} said that any {name} can be lost; without {domain:?}, {failure}"),
        );
    }
    for machine in &lost {
        cluster.machines[*machine].start()?;
    }
    lock(&cluster.history).last_fault = Instant::now();
    Ok(())
}

/// Returns why none of `machines` serves the team, or `None` if one does.
async fn serve_anywhere(
    cluster: &Cluster,
    stock: &Stock,
    machines: &[usize],
    team: &'static str,
) -> Option<String> {
    // `health` cannot know of a corrupt copy before a node has read it.
    let mut live = cluster.ledger.with(Fate::Live);
    live.retain(|image| image.team() == team && !stock.has_corrupt_copy_of(image));
    let old = live.get(cluster.fork_rng().index(live.len()));
    let mut first = None;
    for machine in machines {
        let client = cluster.client(*machine);
        let mut failure = probe(client, team).await.failure.map(|(_, detail)| detail);
        if let (None, Some(old)) = (&failure, old) {
            failure = until(BOUND, || client.pull_checked(old))
                .await
                .err()
                .map(|error| format!("a pull of {old}: {error}"));
        }
        first.get_or_insert(failure?);
    }
    first.or_else(|| Some("no node remains".to_owned()))
}
