//! What `/readyz` and `health` say is so.

use std::sync::Arc;

use futures::future::join_all;
use metadata::query;
use proto::admin::HealthVerdict;

use super::{BOUND, Probe, QUIET_TIME, probe};
use crate::cluster::{Cluster, until};
use crate::facts::Facts;
use crate::images::Image;
use crate::load;
use crate::lock;
use crate::plan::TEAMS;
use crate::report::Rule;

/// What `health` said on one node.
pub(super) struct Claims {
    machine: usize,
    pub(super) is_healthy: bool,
    can_lose_any_region: bool,
}

impl Claims {
    pub(super) async fn gather(cluster: &Cluster, facts: &Facts) -> Claims {
        let running = facts.running(cluster);
        Claims::of(
            cluster,
            running
                .get(cluster.fork_rng().index(running.len()))
                .copied()
                .unwrap_or(0),
        )
        .await
    }

    async fn of(cluster: &Cluster, machine: usize) -> Claims {
        let verdict = cluster.operator(machine).health().await.ok();
        tracing::info!(machine, verdict = ?verdict.as_ref().map(|one| (&one.problems, &one.warnings, &one.survival)), "health");
        let survival = verdict
            .as_ref()
            .and_then(|verdict| verdict.survival.as_ref());
        Claims {
            machine,
            is_healthy: verdict.as_ref().is_some_and(has_no_finding),
            can_lose_any_region: survival.is_some_and(|survival| survival.can_lose_any_region),
        }
    }

    /// A claim counts if it was made both before and after the probes.
    pub(super) async fn check(
        self,
        cluster: &Cluster,
        facts: &Facts,
        probes: &[Probe],
        failed_pulls: &[String],
    ) {
        let after = Claims::of(cluster, self.machine).await;
        if self.is_healthy && after.is_healthy {
            cluster.count("judged: healthy verdicts");
            let failed_pushes = probes
                .iter()
                .filter_map(|probe| probe.failure.as_ref())
                .map(|(_, detail)| detail);
            if let Some(detail) = failed_pushes.chain(failed_pulls).next() {
                cluster.found(
                    Rule::Health,
                    format!(
                        "health on machine {} has no finding, but {detail}",
                        self.machine
                    ),
                );
            }
        }
        // Where pushes fail already, the loss would show nothing new.
        let is_working = probes.iter().all(|probe| probe.failure.is_none());
        if self.can_lose_any_region && after.can_lose_any_region && is_working {
            lose_a_region(cluster, facts, self.machine).await;
        }
    }
}

/// A risk to the survival of a region says nothing about the present.
fn has_no_finding(verdict: &HealthVerdict) -> bool {
    let risks = verdict.survival.iter().flat_map(|survival| &survival.risks);
    let is_risk = |warning: &String| risks.clone().any(|risk| warning.contains(risk));
    verdict.healthy && verdict.problems.is_empty() && verdict.warnings.iter().all(is_risk)
}

/// Returns the pulls that failed, also those from nodes that were not ready or reached no copy.
pub(super) async fn pull_from_ready_nodes(cluster: &Cluster, facts: &Facts) -> Vec<String> {
    let pull = async |machine: usize, team: &str| {
        let (client, image) = (
            cluster.client(machine),
            load::any_live(cluster, &mut cluster.fork_rng(), team)?,
        );
        let mut was_ready = true;
        let deadline = tokio::time::Instant::now() + BOUND;
        loop {
            was_ready &= client.ready().await.is_ok();
            // A push may bring a missing blob back while this pull fails.
            let had_copies = reaches_copies(cluster, facts, machine, &image);
            let Err(error) = client.pull_checked(&image).await else {
                cluster.count("judged: pulls");
                return None;
            };
            was_ready &= client.ready().await.is_ok();
            if tokio::time::Instant::now() >= deadline {
                if was_ready && had_copies && reaches_copies(cluster, facts, machine, &image) {
                    cluster.found(Rule::Ready, format!("machine {machine} is ready and reaches the copies of {image}, but {error}"));
                }
                return Some(format!("a pull of {image}: {error}"));
            }
            tokio::time::sleep(BOUND / 4).await;
        }
    };
    let targets = facts
        .running(cluster)
        .into_iter()
        .flat_map(|machine| TEAMS.map(|team| (machine, team)));
    join_all(targets.map(|(machine, team)| pull(machine, team)))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Whether each blob has a counted copy on a running node that `machine` is linked with.
fn reaches_copies(cluster: &Cluster, facts: &Facts, machine: usize, image: &Arc<Image>) -> bool {
    let is_reached = |id: u64| {
        let holder = facts
            .members
            .iter()
            .find(|member| member.id == id)
            .and_then(|member| member.machine);
        holder.is_some_and(|holder| {
            cluster.machines[holder].is_running() && cluster.are_linked(machine, holder)
        })
    };
    image.blobs.iter().all(|blob| {
        let record = facts
            .state
            .look(|view| query::blob(view, &blob.digest))
            .ok()
            .flatten();
        record.is_some_and(|record| record.holders.iter().any(|holder| is_reached(holder.0)))
    })
}

/// Powers off a region with the most running voters. Some remaining node must then take pushes and serve old images.
async fn lose_a_region(cluster: &Cluster, facts: &Facts, witness: usize) {
    let (running, mut rng) = (facts.running(cluster), cluster.fork_rng());
    let in_region = |region: usize| {
        running
            .iter()
            .copied()
            .filter(move |machine| cluster.region(*machine) == region)
    };
    let mut regions = Vec::from_iter(
        running
            .iter()
            .map(|machine| (cluster.region(*machine), rng.next())),
    );
    regions.sort_by_key(|(region, tie)| {
        (
            in_region(*region)
                .filter(|machine| facts.is_voter(*machine))
                .count(),
            *tie,
        )
    });
    let Some((region, _)) = regions.pop() else {
        return;
    };
    cluster.count("judged: lost regions");
    tracing::info!(region, "losing a region");
    let lost = Vec::from_iter(in_region(region));
    let mut outcome = lost
        .iter()
        .try_for_each(|machine| cluster.machines[*machine].crash(false));
    tokio::time::sleep(QUIET_TIME / 2).await;
    // The manual says that these rules are not weakened.
    let teams = TEAMS
        .into_iter()
        .filter(|team| facts.rule(team).is_none_or(|rule| !rule.per_region));
    let mut remaining = facts.running(cluster);
    remaining.sort_by_key(|machine| !facts.is_voter(*machine));
    for failure in join_all(teams.map(|team| serve_anywhere(cluster, &remaining, team)))
        .await
        .into_iter()
        .flatten()
    {
        let name = crate::plan::REGIONS[region];
        cluster.found(Rule::Region, format!("health on machine {witness} said that any region can be lost; without {name}, {failure}"));
    }
    outcome = outcome.and(
        lost.iter()
            .try_for_each(|machine| cluster.machines[*machine].start()),
    );
    lock(&cluster.history).last_fault = tokio::time::Instant::now();
    if let Err(error) = outcome {
        cluster.found(Rule::Simulator, error.to_string());
    }
}

/// Why none of `machines` serves the team.
async fn serve_anywhere(
    cluster: &Cluster,
    machines: &[usize],
    team: &'static str,
) -> Option<String> {
    let old = load::any_live(cluster, &mut cluster.fork_rng(), team);
    let mut first = None;
    for machine in machines {
        let client = cluster.client(*machine);
        let mut failure = probe(client, team).await.failure.map(|(_, detail)| detail);
        if let (None, Some(old)) = (&failure, &old) {
            failure = until(BOUND, || client.pull_checked(old))
                .await
                .err()
                .map(|error| format!("a pull of {old}: {error}"));
        }
        first.get_or_insert(failure?);
    }
    first
}
