//! The metrics of background jobs and their backlogs.

use runtime::{Backlog, JobStatus};

use super::page::Page;

/// Adds the metrics of background jobs. Their label is called `name`, because Prometheus sets the label `job` itself.
pub(super) fn add(page: &mut Page, jobs: &[JobStatus]) {
    let mut gauges = |name, help, value: fn(&JobStatus) -> u64| {
        page.gauges(
            name,
            help,
            ["name"],
            jobs.iter().map(|job| ([job.name.clone()], value(job))),
        );
    };
    gauges(
        "argosy_job_failing",
        "1 while a background job is failing and so makes the cluster unhealthy.",
        |job| job.is_failing.into(),
    );
    gauges(
        "argosy_job_consecutive_failures",
        "Failed runs since a job's last success.",
        |job| job.failures,
    );
    gauges(
        "argosy_job_last_success_timestamp_seconds",
        "Unix time of a job's last success on this node; 0 if the job has not succeeded yet.",
        |job| job.last_success_ms.unwrap_or(0) / 1000,
    );
    backlogs(page, jobs);
}

fn backlogs(page: &mut Page, jobs: &[JobStatus]) {
    let mut gauges = |name, help, value: fn(&Backlog) -> u64| {
        let series = jobs.iter().flat_map(|job| {
            job.backlogs
                .iter()
                .map(move |backlog| ([job.name.clone(), backlog.work.to_owned()], value(backlog)))
        });
        page.gauges(name, help, ["name", "work"], series);
    };
    gauges(
        "argosy_job_backlog_bytes",
        "Bytes that a job has yet to process.",
        |backlog| backlog.left_bytes,
    );
    gauges(
        "argosy_job_backlog_rate_bytes_per_second",
        "Recent rate at which a job works off its backlog.",
        |backlog| backlog.bytes_per_second.unwrap_or(0),
    );
    gauges(
        "argosy_job_backlog_end_timestamp_seconds",
        "Unix time at which a job is expected to finish its backlog; 0 without an estimate.",
        |backlog| backlog.end_ms.unwrap_or(0) / 1000,
    );
    gauges(
        "argosy_job_backlog_late",
        "1 while a job is expected to finish its backlog only after its next run is due.",
        |backlog| backlog.is_late.into(),
    );
}
