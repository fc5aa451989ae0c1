//! Runs background jobs. It schedules each job, restricts jobs to the leader if needed, backs off after failures, and
//! keeps a status that operators can list.

mod pulse;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use self::pulse::Pulse;
use crate::backlog::{Backlog, Estimator};
use crate::changes::{Announcer, Changes};
use crate::grid::Grid;
use crate::{Backoff, Clock, Shutdown};

const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// How long a job may keep failing before it is reported as failing. This is longer than an election or the restart of
/// a remote service.
const TOLERANCE: Duration = Duration::from_secs(60);
/// How long a [`Job::fleeting`] is listed after its last failure.
const FLEETING_MS: u64 = 15 * 60_000;
const ERROR_MAX_CHARS: usize = 600;

/// The status of a job on one node. Times are in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobStatus {
    /// The name of the job, such as `retention` or `sync:NAME`.
    pub name: String,
    /// The pause after a successful run.
    pub interval: Duration,
    /// True if only the leader runs and lists the job.
    pub is_leader_only: bool,
    /// The time of the last successful run since this node started the job.
    pub last_success_ms: Option<u64>,
    /// The time and message of the last error. A later success does not clear it.
    pub last_error: Option<(u64, String)>,
    /// The number of consecutive failures, including those that a run retries by itself. A success or a loss of
    /// leadership resets the count.
    pub failures: u64,
    /// True if the job has been failing for longer than is tolerated, which is one minute by default. It is always
    /// false for a job whose failures are only warnings (see [`Job::advisory`]).
    pub is_failing: bool,
    /// How long the current run has made no progress, if that is far longer than usual.
    pub hung_for: Option<Duration>,
    /// The long-running work of the job. Work that has ended stays in the list, with no bytes left.
    pub backlogs: Vec<Backlog>,
}

#[derive(Debug, Default)]
struct State {
    status: JobStatus,
    tolerated_until: Option<Instant>,
    is_standing_by: bool,
    is_advisory: bool,
    is_fleeting: bool,
    has_advanced: bool,
    pulse: Pulse,
    clock: Clock,
    backlogs: BTreeMap<&'static str, Estimator>,
}

impl State {
    fn is_listed(&self) -> bool {
        let is_old =
            |(failed_ms, _): &(u64, String)| self.clock.unix_ms() >= failed_ms + FLEETING_MS;
        let is_over = self.is_fleeting && self.status.last_error.as_ref().is_some_and(is_old);
        !self.is_standing_by && !is_over
    }

    fn backlogs(&self) -> Vec<Backlog> {
        let all = self.backlogs.iter();
        all.map(|(work, estimator)| estimator.backlog(work, self.clock.unix_ms()))
            .collect()
    }
}

/// The background jobs that run in one `Shutdown` task group.
#[derive(Debug, Default)]
pub struct Jobs(Mutex<Vec<Weak<Mutex<State>>>>, Announcer, Grid);

impl Jobs {
    /// Wakes the jobs that wait for a change of leadership or of the replicated state. Until the first call, those jobs
    /// poll instead.
    pub fn announce_change(&self) {
        self.1.announce();
    }

    /// Subscribes to the changes that [`Jobs::announce_change`] announces.
    pub fn changes(&self) -> Changes {
        self.1.subscribe()
    }

    /// Sleeps for at least `interval`, and wakes at the same instants as the periodic jobs. Use it in polling loops
    /// that run until the node stops.
    pub async fn pause(&self, interval: Duration) {
        sleep_until(self.2.after(interval)).await;
    }

    pub(crate) fn announcer(&self) -> Announcer {
        self.1.clone()
    }

    /// Returns the status of each job, sorted by name. Jobs that are waiting for this node to become leader are left
    /// out.
    pub fn list(&self) -> Vec<JobStatus> {
        let status = |job: Arc<Mutex<State>>| {
            let state = job.lock();
            state.is_listed().then(|| JobStatus {
                is_failing: state
                    .tolerated_until
                    .is_some_and(|until| until <= Instant::now() && !state.is_advisory),
                backlogs: state.backlogs(),
                hung_for: state.pulse.hung_for(),
                ..state.status.clone()
            })
        };
        let mut all = Vec::from_iter(
            self.0
                .lock()
                .iter()
                .filter_map(Weak::upgrade)
                .filter_map(status),
        );
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }
}

/// A handle that lets a job update its status during a long run.
#[derive(Clone, Debug, Default)]
pub struct JobProgress(Arc<Mutex<State>>);

impl JobProgress {
    /// Reports how many bytes of `work` are left. The job's status uses these reports to estimate a rate and a
    /// completion time. Report 0 when the work has ended. For periodic work, `due_ms` is the Unix time at which the
    /// next run should begin.
    pub fn report_backlog(&self, work: &'static str, left_bytes: u64, due_ms: Option<u64>) {
        let backlogs = &mut self.0.lock().backlogs;
        let estimator = backlogs.entry(work).or_insert_with(Estimator::new);
        estimator.report(left_bytes, due_ms);
    }

    /// Returns the backlog of `work`, or `None` if no bytes of that work are left.
    pub fn backlog(&self, work: &str) -> Option<Backlog> {
        let mut all = self.0.lock().backlogs().into_iter();
        all.find(|backlog| backlog.work == work && backlog.left_bytes > 0)
    }

    /// Records a failure that the run will retry by itself. It is logged as "failed to" followed by `action`.
    pub fn stalled(&self, action: &str, error: &str) {
        self.record(action, TOLERANCE, error);
    }

    fn record(&self, action: &str, tolerance: Duration, error: &str) {
        let error = format!("{error:.ERROR_MAX_CHARS$}");
        let mut state = self.0.lock();
        state
            .tolerated_until
            .get_or_insert(Instant::now() + tolerance);
        let now_ms = state.clock.unix_ms();
        let status = &mut state.status;
        status.failures += 1;
        if status.failures == 1
            || status
                .last_error
                .as_ref()
                .is_some_and(|(_, last)| *last != error)
        {
            tracing::warn!(job = status.name, error, "failed to {}", action);
        }
        status.last_error = Some((now_ms, error));
    }

    /// Records that the run has made progress, so that the back-off is reset if it fails later. The failure count is
    /// not reset.
    pub fn advanced(&self) {
        self.0.lock().has_advanced = true;
    }

    /// Records a success and resets the failure count. If the run fails later, the back-off starts from its shortest
    /// delay.
    pub fn succeeded(&self) {
        let mut state = self.0.lock();
        if state.tolerated_until.take().is_some() {
            tracing::info!(
                job = state.status.name,
                "the job succeeded after earlier failures"
            );
        }
        state.has_advanced = true;
        state.status.failures = 0;
        state.status.last_success_ms = Some(state.clock.unix_ms());
    }
}

type Condition = Box<dyn Fn() -> bool + Send + Sync>;

/// A periodic background job. Call [`Job::run`] in a loop. The job appears in the job list until it is dropped.
pub struct Job {
    state: JobProgress,
    action: &'static str,
    leads: Option<Condition>,
    has_quorum: Option<Condition>,
    backoff: Backoff,
    tolerance: Duration,
    first_delay: Duration,
    due: Instant,
    signal: Arc<Notify>,
    announcer: Announcer,
    grid: Grid,
}

impl Job {
    /// Creates a job that is due immediately, and again `interval` after each success. Failures are logged as "failed
    /// to" followed by `action`.
    pub fn new(
        work: &Shutdown,
        name: impl Into<String>,
        action: &'static str,
        interval: Duration,
    ) -> Job {
        let state = JobProgress::default();
        state.0.lock().clock = work.clock().clone();
        state.0.lock().status = JobStatus {
            name: name.into(),
            interval,
            ..JobStatus::default()
        };
        let mut jobs = work.jobs().0.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&state.0));
        Job {
            state,
            action,
            leads: None,
            has_quorum: None,
            backoff: Backoff::new(RETRY.0, RETRY.1),
            tolerance: TOLERANCE,
            first_delay: Duration::ZERO,
            due: Instant::now(),
            signal: Arc::default(),
            announcer: work.jobs().announcer(),
            grid: work.jobs().2,
        }
    }

    /// Makes the job run only while `leads` returns true. A run is cancelled when the node loses leadership.
    #[must_use]
    pub fn on_leader(mut self, leads: impl Fn() -> bool + Send + Sync + 'static) -> Job {
        self.state().status.is_leader_only = true;
        self.state().is_standing_by = true;
        self.leads = Some(Box::new(leads));
        self
    }

    /// Ignores failures that happen while there is no quorum, because `clusterctl health` already reports a lost
    /// quorum. Such a run does not count as a success either.
    #[must_use]
    pub fn needing_quorum(mut self, has_quorum: impl Fn() -> bool + Send + Sync + 'static) -> Job {
        self.has_quorum = Some(Box::new(has_quorum));
        self
    }

    /// Waits one interval before the first run, also after gaining leadership.
    #[must_use]
    pub fn delayed(mut self) -> Job {
        let interval = self.state().status.interval;
        self.first_delay = interval;
        self.run_next_in(interval);
        self
    }

    /// Sets the first and the longest retry delay. The defaults are 0.5 and 60 seconds.
    #[must_use]
    pub fn retrying(mut self, first: Duration, longest: Duration) -> Job {
        self.backoff = Backoff::new(first, longest);
        self
    }

    /// Makes the job retry at its normal interval, without a back-off.
    #[must_use]
    pub fn steady(self) -> Job {
        let interval = self.state().status.interval;
        self.retrying(interval, interval)
    }

    /// Makes `signal.notify_one()` start the next run immediately. If the job is running at that moment, it skips its
    /// next pause.
    #[must_use]
    pub fn woken_by(mut self, signal: Arc<Notify>) -> Job {
        self.signal = signal;
        self
    }

    /// Reports the job as failing after its first failure, instead of after a minute of failures.
    #[must_use]
    pub fn critical(mut self) -> Job {
        self.tolerance = Duration::ZERO;
        self
    }

    /// Sets whether the job is advisory. An advisory job's failures are reported only as warnings, however long they
    /// last. Use this for failures that someone other than the operator must fix.
    #[must_use]
    pub fn advisory(self, is_advisory: bool) -> Job {
        self.state().is_advisory = is_advisory;
        self
    }

    /// Hides the job 15 minutes after its last failure. Use this for work that client requests trigger, because there
    /// may be no later request whose success would clear the failure.
    #[must_use]
    pub fn fleeting(self) -> Job {
        self.state().is_fleeting = true;
        self
    }

    /// Returns a handle for reporting progress. Without such reports, the job's status would keep showing the previous
    /// run's failure throughout a long run.
    pub fn progress(&self) -> JobProgress {
        self.state.clone()
    }

    /// Schedules the next run after `pause`, overriding the interval or the back-off once.
    pub fn run_next_in(&mut self, pause: Duration) {
        self.due = if pause == self.state().status.interval {
            self.grid.after(pause)
        } else {
            // `sleep` saturates where adding to an `Instant` would overflow.
            sleep(pause).deadline()
        };
    }

    /// Waits until the job is due, runs `step` and records its outcome. Returns `None` if the node loses leadership
    /// before `step` completes.
    pub async fn run<T, E: Display>(
        &mut self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        if !self.wait().await {
            return None;
        }
        self.state().has_advanced = false;
        let outcome = tokio::select! {
            biased;
            () = self.until_leading(false) => None,
            outcome = pulse::watch(&self.state, step) => outcome,
        };
        match &outcome {
            Some(Ok(_)) => {
                self.state.succeeded();
                self.backoff.reset();
                let interval = self.state().status.interval;
                self.run_next_in(interval);
            }
            Some(Err(error)) => self.failed(&error.to_string()),
            None => self.stand_by(),
        }
        outcome
    }

    /// Like [`Job::run`], but for a step that cannot fail, such as a measurement.
    pub async fn observe(&mut self, step: impl Future<Output = ()>) {
        self.run(async {
            step.await;
            Ok::<(), Infallible>(())
        })
        .await;
    }

    /// Waits until the job is due. Returns false if the node loses leadership first. This method is cancel safe.
    pub async fn wait(&mut self) -> bool {
        if self.state().is_standing_by {
            self.until_leading(true).await;
            self.state().is_standing_by = false;
            let backed_off = self.due;
            self.run_next_in(self.first_delay);
            self.due = self.due.max(backed_off);
        }
        tokio::select! {
            biased;
            () = self.until_leading(false) => {
                self.stand_by();
                return false;
            }
            () = self.signal.notified() => self.due = Instant::now(),
            () = sleep_until(self.due) => {}
        }
        true
    }

    fn stand_by(&self) {
        self.state().is_standing_by = true;
        self.state().backlogs.clear();
        self.forget_failures();
    }

    fn forget_failures(&self) {
        let mut state = self.state();
        state.tolerated_until = None;
        state.status.failures = 0;
    }

    fn failed(&mut self, error: &str) {
        if self.state().has_advanced {
            self.backoff.reset();
        }
        let pause = self.backoff.next_delay();
        self.run_next_in(pause);
        if self
            .has_quorum
            .as_ref()
            .is_some_and(|has_quorum| !has_quorum())
        {
            self.forget_failures();
        } else {
            self.state.record(self.action, self.tolerance, error);
        }
    }

    async fn until_leading(&self, wanted: bool) {
        let Some(leads) = &self.leads else {
            return std::future::pending().await;
        };
        let mut changes = self.announcer.subscribe();
        while leads() != wanted {
            changes.next().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.0.lock()
    }
}

#[cfg(test)]
mod tests;
