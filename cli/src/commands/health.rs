//! `clusterctl health` and `clusterctl job`.

use std::time::Duration;

use clap::{Args, Subcommand};
use proto::admin::health_client::HealthClient;
use proto::admin::{Backlog, HealthRequest, HealthVerdict, JobStatus, StopCheck};
use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format, printable};
use crate::{overview, values};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Each check gets at least this much time, even if `--wait` runs out sooner. A check waits up to 10 seconds for an
/// unreachable node.
const CHECK_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Wait up to this long, such as 10m, until the cluster is healthy and can tolerate the loss of any one node. In a
    /// rolling restart, use this option before you stop each node.
    #[arg(long, value_name = "DURATION", value_parser = values::wait_ms)]
    wait: Option<u64>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// List the jobs of every reachable node, with their last success, last error and backlog.
    List,
}

/// Asks a node for the cluster's health.
pub(super) async fn verdict(endpoints: &Endpoints) -> Result<HealthVerdict, CommandError> {
    let mut client = HealthClient::new(endpoints.connection().await?);
    Ok(client.check(request(HealthRequest {})).await?.into_inner())
}

/// Prints the cluster's problems and warnings. Returns an error if the cluster is unhealthy.
pub(crate) async fn run(
    nodes: impl Fn() -> Result<Endpoints, CommandError>,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let Some(wait_ms) = arguments.wait else {
        return report(&verdict(&nodes()?).await?, format);
    };
    let verdict = wait(nodes, Duration::from_millis(wait_ms)).await?;
    let check = verdict.stop_check.clone().unwrap_or_default();
    let reported = report(&verdict, format);
    if check.may_stop {
        if format != Format::Json {
            for line in &check.warnings {
                println!("warning: {}", printable(line));
            }
            println!("any one node may stop");
        }
        return reported;
    }
    let reasons = Vec::from_iter(
        reported
            .err()
            .map(|error| error.to_string())
            .into_iter()
            .chain(check.reasons),
    );
    let when = if check.is_permanent {
        "this cluster cannot tolerate stopping a node"
    } else {
        "no node may stop yet"
    };
    Err(CommandError::Refused(format!(
        "{when}: {}",
        reasons.join("; ")
    )))
}

/// Repeats the health check until it is safe to stop a node, and returns the last report. Gives up when `limit` has
/// passed, or when it is clear that this cluster can never tolerate stopping a node.
async fn wait(
    nodes: impl Fn() -> Result<Endpoints, CommandError>,
    limit: Duration,
) -> Result<HealthVerdict, CommandError> {
    let started = Instant::now();
    // Cap the limit, so that a huge duration does not overflow the `Instant`.
    let deadline = started + limit.min(Duration::from_secs(u32::MAX.into()));
    loop {
        let next = Instant::now() + POLL_INTERVAL;
        // The endpoints are looked up each time, because the local node may still be starting.
        let check = async { verdict(&nodes()?).await };
        let checked = timeout_at(deadline.max(Instant::now() + CHECK_TIMEOUT), check).await;
        let is_last = Instant::now() >= deadline;
        let why = match checked {
            Ok(Ok(verdict)) => {
                let is_decided = |check: &StopCheck| check.may_stop || check.is_permanent;
                if is_last || verdict.stop_check.as_ref().is_some_and(is_decided) {
                    return Ok(verdict);
                }
                String::new()
            }
            Ok(Err(error @ (CommandError::Usage(_) | CommandError::Denied(_)))) => {
                return Err(error);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the health check timed out".to_owned(),
        };
        if is_last {
            return Err(CommandError::Refused(format!(
                "no node may stop yet: {why}"
            )));
        }
        sleep_until(next.min(deadline)).await;
    }
}

fn report(verdict: &HealthVerdict, format: Format) -> Result<(), CommandError> {
    if format == Format::Json {
        println!("{:#}", json!(verdict));
    } else {
        verdict
            .problems
            .iter()
            .for_each(|line| println!("{}", printable(line)));
        verdict
            .warnings
            .iter()
            .for_each(|line| println!("warning: {}", printable(line)));
        let survival =
            overview::survival_lines(verdict.survival.as_ref(), verdict.zone_survival.as_ref());
        for line in survival
            .iter()
            .filter(|line| verdict.has_quorum && !verdict.warnings.contains(line))
        {
            println!("{}", printable(line));
        }
        verdict.edges.iter().for_each(|edges| println!("{edges}"));
        if verdict.healthy {
            println!("the cluster is healthy");
        }
    }
    verdict
        .healthy
        .then_some(())
        .ok_or_else(|| CommandError::Refused("the cluster is unhealthy".to_owned()))
}

pub(crate) async fn list_jobs(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let verdict = verdict(endpoints).await?;
    let row = |job: &JobStatus| {
        [
            job.name.clone(),
            format!(
                "{}{}",
                job.node_id,
                if job.is_leader_only { " (leader)" } else { "" }
            ),
            job.state.clone(),
            if job.interval_ms == 0 {
                "-".to_owned()
            } else {
                output::duration(job.interval_ms)
            },
            job.last_success_unix_ms
                .map_or_else(|| "-".to_owned(), output::moment),
            job.last_error_unix_ms.map_or_else(
                || "-".to_owned(),
                |at| format!("{} {}", output::moment(at), job.last_error),
            ),
        ]
    };
    let mut jobs = verdict.jobs;
    if format != Format::Json {
        jobs.sort_by_key(|job| (!job.is_failing, job.failures == 0));
    }
    output::list(
        format,
        &jobs,
        [
            "JOB",
            "NODE",
            "STATE",
            "CHECKS EVERY",
            "LAST SUCCESS",
            "LAST ERROR",
        ],
        row,
        |job| json!(job),
    );
    if format == Format::Table {
        let backlogs = jobs
            .iter()
            .flat_map(|job| job.backlogs.iter().map(|one| (job.node_id, Some(one))));
        crate::backlog::print_by_node(backlogs);
    }
    Ok(())
}

/// Returns the backlogs of the jobs whose names start with `prefix`. If the cluster's health cannot be read,
/// returns an empty list, so that the `status` command still works.
pub(super) async fn backlogs(endpoints: &Endpoints, prefix: &str) -> Vec<Backlog> {
    let verdict = verdict(endpoints).await.ok();
    let jobs = verdict.into_iter().flat_map(|verdict| verdict.jobs);
    jobs.filter(|job| job.name.starts_with(prefix))
        .flat_map(|job| job.backlogs)
        .collect()
}
