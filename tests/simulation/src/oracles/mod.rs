//! The oracles. They state what the manual promises, and share no decision with the product.

mod availability;
pub(crate) mod convergence;
pub(crate) mod safety;
mod truth;

use std::sync::Arc;
use std::time::Duration;

use crate::client::Client;
use crate::cluster::{Cluster, until};
use crate::facts::Facts;
use crate::images::Image;
use crate::ledger::Fate;
use crate::lock;
use crate::plan::TEAMS;
use crate::report::Rule;

/// The cluster has this long to adapt to a fault.
const QUIET_TIME: Duration = Duration::from_secs(60);
/// A client repeats a failed push or pull for this long.
const BOUND: Duration = Duration::from_secs(45);

/// What became of the pushes of one team through one node.
struct Probe {
    machine: usize,
    team: &'static str,
    /// With the rule that it breaks if the push had to work.
    failure: Option<(Rule, String)>,
}

/// Checks truth and availability, once the last fault is a minute old.
pub(crate) async fn judge(cluster: &Cluster) {
    let quiet = lock(&cluster.history).last_fault + QUIET_TIME;
    tokio::time::sleep_until(quiet).await;
    let Some(before) = Facts::gather(cluster).await else {
        return cluster.site.findings.not_judged("no member responds");
    };
    let claims = truth::Claims::gather(cluster, &before).await;
    let running = before.running(cluster);
    let promised = availability::promised(cluster, &before);
    if promised.is_empty() {
        cluster.site.findings.not_judged("no push is promised");
    }
    // Pushes that nobody has promised would only take time.
    let mut wanted = Vec::from_iter(
        running
            .iter()
            .flat_map(|machine| TEAMS.map(|team| (*machine, team))),
    );
    wanted.retain(|target| claims.is_healthy || promised.contains(target));
    let probes = futures::future::join_all(
        wanted
            .into_iter()
            .map(|(machine, team)| probe(cluster.client(machine), team)),
    );
    let (probes, failed_pulls) =
        tokio::join!(probes, truth::pull_from_ready_nodes(cluster, &before));
    let Some(after) = Facts::gather(cluster).await else {
        return cluster.site.findings.not_judged("no member responds");
    };
    availability::check(cluster, &promised, &after, &probes);
    claims.check(cluster, &after, &probes, &failed_pulls).await;
}

/// Pushes an image on an old base. If that fails, a wholly new image tells whether the base is the reason.
async fn probe(client: Client<'_>, team: &'static str) -> Probe {
    let (cluster, repository) = (client.cluster, format!("{team}/app"));
    let mut rng = cluster.fork_rng();
    let mut failure = None;
    if let Some(base) = weakest_base(cluster, team).await {
        let pushed = push_and_pull(client, base.derive(&mut rng, &repository, false)).await;
        failure = pushed.err().map(|error| {
            (
                Rule::OldBase,
                format!("a push to {repository} on an old base: {error}"),
            )
        });
        if failure.is_none() {
            return Probe {
                machine: client.machine,
                team,
                failure,
            };
        }
    }
    if let Err(error) = push_and_pull(client, Image::small(&mut rng, &repository)).await {
        failure = Some((Rule::Push, format!("a push to {repository}: {error}")));
    }
    Probe {
        machine: client.machine,
        team,
        failure,
    }
}

/// A live image of the team whose first layer has the fewest copies on running holders.
async fn weakest_base(cluster: &Cluster, team: &str) -> Option<Arc<Image>> {
    let mut disks = safety::disks(cluster).await.ok()?;
    disks.retain(|machine, _| {
        cluster.is_holder(*machine) && cluster.machines[*machine].is_running()
    });
    let copies = |image: &Image| {
        disks
            .values()
            .filter(|blobs| blobs.contains(&image.blobs[0].digest))
            .count()
    };
    let mut rng = cluster.fork_rng();
    let live = cluster.ledger.with(Fate::Live).into_iter();
    live.filter(|image| image.team() == team)
        .min_by_key(|image| (copies(image), rng.next()))
}

async fn push_and_pull(client: Client<'_>, image: Image) -> anyhow::Result<()> {
    let image = Arc::new(image);
    until(BOUND, || client.push_recorded(&image)).await?;
    if let Err(error) = until(BOUND, || client.pull_checked(&image)).await {
        client.cluster.found(
            Rule::FalseAcknowledgement,
            format!("{image} was acknowledged just now, but {error}"),
        );
    }
    Ok(())
}
