//! Checks that a node which passes `/readyz` serves every image whose copies it can reach.

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{BOUND, FailedRequest};
use crate::cluster::Cluster;
use crate::facts::{Facts, Member};
use crate::images::Image;
use crate::load;
use crate::plan::TEAMS;
use crate::report::Rule;
use crate::stock::Stock;

/// Pulls an image of each team from each node. Returns the pulls that failed, also those from nodes that were not ready
/// or reached no copy.
pub(super) async fn pull_everywhere(cluster: &Cluster, facts: &Facts) -> Vec<FailedRequest> {
    let machines = facts.running(cluster).into_iter();
    let pulls = machines.flat_map(|machine| TEAMS.map(|team| pull(cluster, facts, machine, team)));
    join_all(pulls).await.into_iter().flatten().collect()
}

async fn pull(
    cluster: &Cluster,
    facts: &Facts,
    machine: usize,
    team: &'static str,
) -> Option<FailedRequest> {
    let client = cluster.client(machine);
    let image = load::any_live(cluster, &mut cluster.fork_rng(), team)?;
    let mut was_ready = true;
    let deadline = Instant::now() + BOUND;
    loop {
        was_ready &= client.ready().await.is_ok();
        // A push may bring a missing blob back while this pull fails.
        let had_copies = reaches_copies(cluster, facts, machine, &image).await;
        let Err(error) = client.pull_checked(&image).await else {
            cluster.count("judged: pulls");
            return None;
        };
        was_ready &= client.ready().await.is_ok();
        if Instant::now() >= deadline {
            if was_ready && had_copies && reaches_copies(cluster, facts, machine, &image).await {
                cluster.found(
                    Rule::Ready,
                    format!(
                        "machine {machine} is ready and reaches the copies of {image}, but {error}"
                    ),
                );
            }
            return Some(FailedRequest {
                machine,
                team,
                is_push: false,
                detail: format!("a pull of {image}: {error}"),
            });
        }
        sleep(BOUND / 4).await;
    }
}

/// Returns true if each blob has a recorded, intact copy on a running node that `machine` is linked with, and whose
/// disk does not hang.
async fn reaches_copies(cluster: &Cluster, facts: &Facts, machine: usize, image: &Image) -> bool {
    let is_reached = |holder: &Member| {
        holder.machine.is_some_and(|holder| {
            let is_hung = cluster.machines[holder].parts().is_hung;
            cluster.machines[holder].is_running() && !is_hung && cluster.are_linked(machine, holder)
        })
    };
    Stock::take(cluster).await.is_ok_and(|stock| {
        let mut blobs = image.blobs.iter();
        blobs.all(|blob| {
            stock
                .holders(facts, &blob.digest)
                .into_iter()
                .any(is_reached)
        })
    })
}
