//! Tracks failures of real pushes and pulls on a node, so that `clusterctl health` also reports problems that no
//! specific check detects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use http::StatusCode;
use metadata::ids::NodeId;
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use responses::Fault;

use super::connection_limit::ConnectionLimit;

/// The minimum number of failed requests before a problem is reported. The failures must also span [`LASTING`], which
/// is longer than a failover takes.
const FAILURES_MIN: u64 = 2;
const LASTING: Duration = Duration::from_secs(10);
/// How long a series of failures stays reported after its last request failed. The duration of that request is added to
/// this time, up to [`DURATION_MAX`]. If the problem still existed, a client's retry would have failed by then.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);
/// The shorter time that is used instead of [`FORGOTTEN_AFTER`] once a request has succeeded with the same operation
/// and repository as the last failure.
const RECOVERED_AFTER: Duration = Duration::from_secs(5);
const DURATION_MAX: Duration = Duration::from_secs(30);

/// A request's operation (the label used in metrics) and its repository.
pub(super) type Target = (&'static str, Option<oci::RepositoryName>);

pub(super) struct Failure {
    pub(super) target: Target,
    pub(super) fault: Fault,
    /// The error message that is shown to operators.
    pub(super) detail: String,
    pub(super) started: Instant,
}

/// A series of failed requests that followed each other closely.
struct Series {
    began: Instant,
    last: Failure,
    ended: Instant,
    has_recovered: bool,
    /// The number of failures and the latest error message for each cause.
    causes: BTreeMap<&'static str, (u64, String)>,
    /// The blob's digest, if all failures concern the same blob. Such failures are not reported here, because
    /// `clusterctl repair status` reports them.
    only_blob: Option<Digest>,
}

impl Series {
    fn is_over(&self, now: Instant) -> bool {
        let quiet = if self.has_recovered {
            RECOVERED_AFTER
        } else {
            FORGOTTEN_AFTER
        };
        now >= self.ended + (self.ended - self.last.started).min(DURATION_MAX) + quiet
    }

    fn describe(&self) -> Option<String> {
        let count: u64 = self.causes.values().map(|(count, _)| count).sum();
        let (cause, (_, detail)) = self.causes.iter().max_by_key(|(_, (count, _))| *count)?;
        let lasted = self.ended - self.began;
        (count >= FAILURES_MIN && lasted >= LASTING && self.only_blob.is_none()).then(|| {
            format!(
                "{count} requests in {} s, mostly because {cause} ({detail})",
                lasted.as_secs()
            )
        })
    }
}

/// The recent push and pull failures on one node. Clones share the same records.
#[derive(Clone, Default)]
pub struct Outcomes(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// True if any failure is recorded. While it is false, successful requests skip the lock.
    has_failures: AtomicBool,
    series: Mutex<BTreeMap<&'static str, Series>>,
    connections: ConnectionLimit,
}

/// Returns whether `operation` belongs to "pushes" or "pulls", and the HTTP status that means it succeeded.
fn traffic(operation: &str) -> Option<(&'static str, StatusCode)> {
    match operation {
        "manifest_put" | "upload_start" | "upload_finish" => Some(("pushes", StatusCode::CREATED)),
        "upload_append" => Some(("pushes", StatusCode::ACCEPTED)),
        "manifest_get" | "manifest_head" | "blob_get" | "blob_head" => {
            Some(("pulls", StatusCode::OK))
        }
        _ => None,
    }
}

impl Outcomes {
    fn current(&self) -> MutexGuard<'_, BTreeMap<&'static str, Series>> {
        let mut all = self.0.series.lock();
        all.retain(|_, series| !series.is_over(runtime::now()));
        self.0
            .has_failures
            .store(!all.is_empty(), Ordering::Relaxed);
        all
    }

    pub(super) fn failed(&self, failure: Failure) {
        let Some((kind, _)) = traffic(failure.target.0) else {
            return;
        };
        let mut all = self.current();
        let (began, mut causes, only_blob) = match all.remove(kind) {
            Some(series) => (series.began, series.causes, series.only_blob),
            None => (failure.started, BTreeMap::new(), failure.fault.blob),
        };
        let (count, detail) = causes.entry(failure.fault.cause).or_default();
        *count += 1;
        detail.clone_from(&failure.detail);
        let series = Series {
            began,
            ended: runtime::now(),
            has_recovered: false,
            causes,
            only_blob: only_blob.filter(|blob| Some(*blob) == failure.fault.blob),
            last: failure,
        };
        all.insert(kind, series);
        self.0.has_failures.store(true, Ordering::Relaxed);
    }

    pub(super) fn succeeded(&self, status: StatusCode, target: impl FnOnce() -> Target) {
        if !self.0.has_failures.load(Ordering::Relaxed) {
            return;
        }
        let target = target();
        if let Some((kind, done)) = traffic(target.0)
            && let Some(series) = self.current().get_mut(kind)
        {
            series.has_recovered |= status == done && series.last.target == target;
        }
    }

    pub(super) fn connections(&self) -> &ConnectionLimit {
        &self.0.connections
    }

    /// Returns true if the node has reached its connection limit, or if connections keep being refused.
    pub fn is_at_connection_limit(&self) -> bool {
        self.0.connections.is_reached()
    }

    /// Returns messages for `clusterctl health` if pushes or pulls keep failing on this node.
    pub fn problems(&self, node: NodeId) -> Vec<String> {
        let describe = |(kind, series): (&&str, &Series)| {
            Some(format!(
                "{kind} fail on node {node}: {}; see `clusterctl requests`",
                series.describe()?
            ))
        };
        self.current().iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const PUT: Target = ("manifest_put", None);

    /// A request that fails after `seconds`.
    async fn fail(outcomes: &Outcomes, seconds: u64, cause: &'static str, blob: Option<u8>) {
        let started = runtime::now();
        advance(Duration::from_secs(seconds)).await;
        let blob = blob.map(|byte| Digest::of(oci::Algorithm::Sha256, &[byte]));
        outcomes.failed(Failure {
            target: PUT,
            fault: Fault { cause, blob },
            detail: "why".to_owned(),
            started,
        });
    }

    async fn problems_after(outcomes: &Outcomes, seconds: u64) -> Vec<String> {
        advance(Duration::from_secs(seconds)).await;
        outcomes.problems(NodeId(1))
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_failures_give_their_commonest_cause_and_end_without_traffic() {
        let outcomes = Outcomes::default();
        for cause in ["a", "b", "b"] {
            fail(&outcomes, 3, cause, None).await;
        }
        assert_eq!(
            problems_after(&outcomes, 0).await,
            [""; 0],
            "a failover may take this long"
        );
        fail(&outcomes, 3, "c", None).await;
        assert_eq!(
            problems_after(&outcomes, 32).await,
            [
                "pushes fail on node 1: 4 requests in 12 s, mostly because b (why); see `clusterctl requests`"
            ]
        );
        assert_eq!(problems_after(&outcomes, 1).await, [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_success_of_what_failed_ends_them_early() {
        let outcomes = Outcomes::default();
        fail(&outcomes, 30, "a", None).await;
        assert_eq!(problems_after(&outcomes, 0).await.len(), 0);
        fail(&outcomes, 1, "a", None).await;
        outcomes.succeeded(StatusCode::CREATED, || ("upload_finish", None));
        outcomes.succeeded(StatusCode::CREATED, || {
            (PUT.0, oci::RepositoryName::parse("other").ok())
        });
        assert_eq!(problems_after(&outcomes, 10).await.len(), 1);
        outcomes.succeeded(StatusCode::CREATED, || PUT);
        assert_eq!(problems_after(&outcomes, 0).await.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn one_blob_is_no_failure_of_the_cluster_and_two_are() {
        let outcomes = Outcomes::default();
        for (blob, problems) in [(1, 0), (1, 0), (1, 0), (2, 1)] {
            fail(&outcomes, 9, "a", Some(blob)).await;
            assert_eq!(problems_after(&outcomes, 0).await.len(), problems);
        }
    }
}
