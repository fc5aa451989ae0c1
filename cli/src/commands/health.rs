//! `clusterctl health` and `clusterctl job`.

use clap::Subcommand;
use proto::admin::health_client::HealthClient;
use proto::admin::{HealthRequest, HealthVerdict, JobStatus};
use serde_json::json;
use tonic::Code;

use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format, printable};
use crate::overview;

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// List the jobs of every reachable node, with their last success and last error.
    List,
}

/// Asks a node for the cluster's health. Returns `None` if the node is older than 0.3.0, which introduced this call.
async fn verdict(endpoints: &Endpoints) -> Result<Option<HealthVerdict>, CommandError> {
    match HealthClient::new(endpoints.connection().await?)
        .check(request(HealthRequest {}))
        .await
    {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        reply => Ok(Some(reply?.into_inner())),
    }
}

/// Derives the cluster's health from the status of its nodes. This is the fallback during an upgrade from a version
/// before 0.3.0.
async fn verdict_from_status(endpoints: &Endpoints) -> Result<HealthVerdict, CommandError> {
    let (first, rows) = overview::look(endpoints).await?;
    let has_quorum = overview::with_quorum(&first, &rows).is_some();
    let mut problems =
        Vec::from_iter((!has_quorum).then(|| "the cluster has no quorum".to_owned()));
    problems.extend(overview::unready(&rows));
    problems.extend(overview::broken_lines(
        endpoints,
        &overview::broken_images(endpoints, &first, &rows).await,
    ));
    let mut warnings = overview::differing_settings(&rows);
    warnings.push(format!(
        "node {} is too old to report on jobs, disks and the bucket",
        first.node_id
    ));
    Ok(HealthVerdict {
        healthy: problems.is_empty(),
        has_quorum,
        problems,
        warnings,
        jobs: Vec::new(),
        survival: None,
        zone_survival: None,
        edges: None,
    })
}

/// Returns the cluster's health, using the status as a fallback if the node is too old for the health call.
pub(super) async fn any_verdict(endpoints: &Endpoints) -> Result<HealthVerdict, CommandError> {
    match verdict(endpoints).await? {
        Some(verdict) => Ok(verdict),
        None => verdict_from_status(endpoints).await,
    }
}

/// Prints the cluster's problems and warnings. Returns an error if the cluster is unhealthy.
pub(crate) async fn run(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let verdict = any_verdict(endpoints).await?;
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
    let verdict = verdict(endpoints)
        .await?
        .ok_or_else(|| CommandError::Refused("this node is too old to list jobs".to_owned()))?;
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
    Ok(())
}
