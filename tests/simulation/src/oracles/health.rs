//! Checks that `health` fails for the faults that the manual lists, and stays silent only while clients are served.

use proto::admin::HealthVerdict;

use super::survival::{self, Kind};
use super::{FailedRequest, Probe};
use crate::cluster::Cluster;
use crate::facts::Facts;
use crate::report::Rule;

/// `health` must fail if the clocks of two nodes differ by this much. The manual's limit is a minute from the leader's.
const SKEW_SECONDS: u64 = 600;

/// What `health` said on one node.
pub(super) struct Claims {
    machine: usize,
    verdict: HealthVerdict,
}

impl Claims {
    /// Asks a random running member.
    pub(super) async fn gather(cluster: &Cluster, facts: &Facts) -> Claims {
        let running = facts.running(cluster);
        let machine = running.get(cluster.fork_rng().index(running.len()));
        Claims::of(cluster, machine.copied().unwrap_or(0)).await
    }

    async fn of(cluster: &Cluster, machine: usize) -> Claims {
        let verdict = cluster.operator(machine).health().await.unwrap_or_default();
        tracing::info!(machine, problems = ?verdict.problems, warnings = ?verdict.warnings, "health");
        Claims { machine, verdict }
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.verdict.healthy
    }

    /// Returns true if `health` says that the cluster survives the loss of any one domain of this kind.
    fn survives(&self, kind: Kind) -> bool {
        match kind {
            Kind::Region => {
                let survival = self.verdict.survival.as_ref();
                survival.is_some_and(|survival| survival.can_lose_any_region)
            }
            Kind::Zone => {
                let survival = self.verdict.zone_survival.as_ref();
                survival.is_some_and(|survival| survival.can_lose_any_zone)
            }
        }
    }

    /// A claim counts if it was made both before and after the probes.
    pub(super) async fn check(
        self,
        cluster: &Cluster,
        facts: &Facts,
        probes: &[Probe],
        failed_pulls: Vec<FailedRequest>,
    ) -> anyhow::Result<()> {
        let after = Claims::of(cluster, self.machine).await;
        let failed_pushes = Vec::from_iter(probes.iter().filter_map(Probe::failed_request));
        // Where pushes fail already, the loss of a domain would show nothing new.
        let is_working = failed_pushes.is_empty();
        if self.is_healthy() && after.is_healthy() {
            cluster.count("judged: healthy verdicts");
            let warnings = [&self.verdict.warnings[..], &after.verdict.warnings].concat();
            let mut failed = failed_pushes.into_iter().chain(failed_pulls);
            let unexplained = failed
                .find(|failed| !warnings.iter().any(|line| describes(line, failed, facts)))
                .map(|failed| failed.detail);
            if let Some(fault) = unexplained.or_else(|| listed_fault(cluster, facts)) {
                let machine = self.machine;
                cluster.found(
                    Rule::Health,
                    format!("health on machine {machine} passes, but {fault}; its warnings are {warnings:?}"),
                );
            }
        }
        let mut kinds = vec![Kind::Region, Kind::Zone];
        kinds.retain(|kind| is_working && self.survives(*kind) && after.survives(*kind));
        match kinds.get(cluster.fork_rng().index(kinds.len())) {
            Some(kind) => survival::lose_a_domain(cluster, facts, *kind, self.machine).await,
            None => Ok(()),
        }
    }
}

/// Returns true if an operator who reads the warning would expect this request to fail.
fn describes(warning: &str, failed: &FailedRequest, facts: &Facts) -> bool {
    let names_node = facts.member_on(failed.machine).is_some_and(|member| {
        let mut words = warning.split([' ', ',']);
        words.any(|word| word.parse() == Ok(member.id))
    });
    let names_team = if facts.rule(failed.team).is_some() {
        warning.contains(&format!("{}/*", failed.team))
    } else {
        warning.contains("all repositories") || warning.contains("repositories without a rule")
    };
    let is_about_link =
        warning.contains("cannot reach each other") || warning.contains("passes pings but no data");
    (is_about_link && names_node) || (failed.is_push && warning.contains("fail now") && names_team)
}

/// Describes a fault of a voter or spare for which `monitoring.md` says that `health` fails, whichever node is asked.
fn listed_fault(cluster: &Cluster, facts: &Facts) -> Option<String> {
    let mut skews = Vec::new();
    for index in facts
        .voters_and_spares()
        .filter_map(|member| member.machine)
    {
        let machine = &cluster.machines[index];
        if !machine.is_running() {
            return Some(format!("machine {index} is off"));
        }
        if machine.parts().is_full && cluster.is_holder(index) {
            return Some(format!("the disk of machine {index} is full"));
        }
        if machine.parts().is_hung {
            return Some(format!("the disk of machine {index} hangs"));
        }
        skews.push(machine.parts().skew_seconds);
    }
    let seconds = skews.iter().max()?.abs_diff(*skews.iter().min()?);
    (seconds >= SKEW_SECONDS).then(|| format!("the clocks of two machines differ by {seconds} s"))
}
