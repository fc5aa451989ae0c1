//! The oracles. They state what the manual promises, and share no decision with the product.

pub(crate) mod acknowledgement;
mod availability;
pub(crate) mod convergence;
mod health;
pub(crate) mod may_stop;
mod ready;
pub(crate) mod safety;
pub(crate) mod stall;
mod survival;
pub(crate) mod votes;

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
use crate::stock::Stock;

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

impl Probe {
    fn failed_request(&self) -> Option<FailedRequest> {
        self.failure.as_ref().map(|(_, detail)| FailedRequest {
            machine: self.machine,
            team: self.team,
            is_push: true,
            detail: detail.clone(),
        })
    }
}

/// A push or pull that failed however often the client repeated it.
struct FailedRequest {
    machine: usize,
    team: &'static str,
    is_push: bool,
    detail: String,
}

/// Checks truth and availability, once the last fault is a minute old.
pub(crate) async fn judge(cluster: &Cluster) -> anyhow::Result<()> {
    let quiet = lock(&cluster.history).last_fault + QUIET_TIME;
    tokio::time::sleep_until(quiet).await;
    let Some(before) = Facts::gather(cluster) else {
        cluster.site.findings.not_judged("no member runs");
        return Ok(());
    };
    let claims = health::Claims::gather(cluster, &before).await;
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
    wanted.retain(|target| claims.is_healthy() || promised.contains(target));
    let probes = futures::future::join_all(
        wanted
            .into_iter()
            .map(|(machine, team)| probe(cluster.client(machine), team)),
    );
    let (probes, failed_pulls) = tokio::join!(probes, ready::pull_everywhere(cluster, &before));
    let Some(after) = Facts::gather(cluster) else {
        cluster.site.findings.not_judged("no member runs");
        return Ok(());
    };
    availability::check(cluster, &promised, &after, &probes);
    claims.check(cluster, &after, &probes, failed_pulls).await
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

/// A live image of the team whose first layer has the fewest copies on running holders. Images with a corrupt copy are
/// left out, because the cluster counts such a copy until a node has read it.
async fn weakest_base(cluster: &Cluster, team: &str) -> Option<Arc<Image>> {
    let stock = Stock::take(cluster).await.ok()?;
    let mut holders = cluster.running();
    holders.retain(|machine| cluster.is_holder(*machine));
    let copies = |image: &Image| {
        let has_layer = |machine: &&usize| stock.has(**machine, &image.blobs[0].digest);
        holders.iter().filter(has_layer).count()
    };
    let mut rng = cluster.fork_rng();
    let live = cluster.ledger.with(Fate::Live).into_iter();
    live.filter(|image| image.team() == team && !stock.has_corrupt_copy_of(image))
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
