//! Describes the backlogs of long jobs, in the same words for `health`, `clusterctl` and the web UI.

use bytesize::ByteSize;
use proto::admin::{Backlog, JobStatus};

/// Converts a backlog to its form in the API.
pub fn describe_backlog(backlog: &runtime::Backlog) -> Backlog {
    let size = |bytes| ByteSize(bytes).display().iec();
    let left = size(backlog.left_bytes);
    let summary = match backlog.bytes_per_second.zip(backlog.time_left) {
        Some((rate, time_left)) => format!(
            "{left} left at {}/s, expected to end in {}",
            size(rate),
            roughly(time_left.as_secs())
        ),
        None => format!("{left} left, no estimate yet"),
    };
    Backlog {
        work: backlog.work.to_owned(),
        left_bytes: backlog.left_bytes,
        bytes_per_second: backlog.bytes_per_second,
        end_unix_ms: backlog.end_ms,
        is_late: backlog.is_late,
        summary,
    }
}

/// Formats a duration with at most two units, such as "3 days 4 hours". It rounds up, because this is an estimate.
fn roughly(seconds: u64) -> String {
    let step_seconds = match seconds {
        ..60 => 1,
        60..86_400 => 60,
        86_400.. => 3600,
    };
    let rounded = seconds.div_ceil(step_seconds).saturating_mul(step_seconds);
    input::duration_in_words(rounded.saturating_mul(1000))
}

/// Returns a warning for each backlog of a periodic job that will not be finished before the job's next run is due.
pub(super) fn late_warnings(jobs: &[JobStatus]) -> impl Iterator<Item = String> {
    jobs.iter().flat_map(|job| {
        let late = job.backlogs.iter().filter(|backlog| backlog.is_late);
        late.map(|backlog| {
            format!(
                "the {} on node {} will not end within its interval: {}",
                backlog.work, job.node_id, backlog.summary
            )
        })
    })
}

/// Returns the summary of the backlog of the job `name`, if a node reports one.
pub(super) fn summary_of<'a>(jobs: &'a [JobStatus], name: &str) -> Option<&'a str> {
    let job = jobs
        .iter()
        .find(|job| job.name == name && !job.backlogs.is_empty())?;
    Some(&job.backlogs.first()?.summary)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_late_backlog_is_a_warning_with_the_size_the_rate_and_the_end() {
        let mut backlog = runtime::Backlog {
            work: "scrub",
            left_bytes: 59 << 40,
            bytes_per_second: None,
            time_left: None,
            end_ms: None,
            is_late: false,
        };
        let waiting = describe_backlog(&backlog);
        assert_eq!(waiting.summary, "59.0 TiB left, no estimate yet");
        backlog.bytes_per_second = Some(20 << 20);
        (backlog.time_left, backlog.is_late) = (Some(Duration::from_secs(3_093_300)), true);
        let job = JobStatus {
            node_id: 2,
            backlogs: vec![waiting, describe_backlog(&backlog)],
            ..JobStatus::default()
        };
        assert_eq!(
            Vec::from_iter(late_warnings(&[job])),
            [
                "the scrub on node 2 will not end within its interval: 59.0 TiB left at 20.0 \
                 MiB/s, expected to end in 35 days 20 hours"
            ]
        );
        assert_eq!([59, 61].map(roughly), ["59 seconds", "2 minutes"]);
    }
}
