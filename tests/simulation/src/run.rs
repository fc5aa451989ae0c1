//! Runs a plan: its steps, beside the load and under the oracles.

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, START_UNIX_SECONDS};
use crate::oracles::safety::Safety;
use crate::oracles::{self, convergence, stall, votes};
use crate::plan::{Action, Plan, Planted, Step};
use crate::report::{Finding, Report, Rule, Stop, Symptom};
use crate::{load, lock};

/// Panics in the nodes' tasks, which would end a release binary.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

thread_local! {
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

static SECONDS: AtomicU64 = AtomicU64::new(0);

/// The simulated time of this process. It stands still while a task spins without waiting.
pub fn simulated_seconds() -> u64 {
    SECONDS.load(Ordering::Relaxed)
}

/// The simulated time since this thread's run began.
pub fn elapsed() -> Option<Duration> {
    STARTED.get().map(|started| started.elapsed())
}

/// Runs `body` on a paused runtime without sockets, in a new thread whose random numbers all follow from `seed`. Only the
/// first call in a process repeats exactly.
///
/// # Errors
/// The body's, or it panicked.
pub fn on_virtual_time<T: Send>(
    seed: u64,
    body: impl AsyncFnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    entropy::seed(seed);
    let simulate = || {
        runtime::block_inline();
        entropy::set_clock(START_UNIX_SECONDS);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()?;
        runtime.spawn(async {
            for seconds in START_UNIX_SECONDS + 1..u32::MAX {
                sleep(Duration::from_secs(1)).await;
                entropy::set_clock(seconds);
                SECONDS.fetch_add(1, Ordering::Relaxed);
            }
        });
        runtime.block_on(async {
            STARTED.set(Some(Instant::now()));
            Box::pin(body()).await
        })
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(64 << 20)
            .spawn_scoped(scope, simulate)?;
        thread
            .join()
            .map_err(|_| anyhow!("the simulation panicked"))?
    })
}

/// Garbage is kept for minutes instead of days. Every other period is the default.
fn settings(plan: &Plan) -> Vec<(&'static str, String)> {
    let mut settings = vec![
        ("gc.grace_ms", "240000"),
        ("gc.undelete_ms", "20000"),
        ("gc.quarantine_ms", "20000"),
        ("gc.verify_interval_ms", "20000"),
        ("gc.walk_interval_ms", "60000"),
        ("registry.upload_ttl_ms", "120000"),
        // A run has a few thousand entries, and a returning node should sometimes need a snapshot.
        ("raft.snapshot_entries", "500"),
        ("raft.keep_entries", "100"),
    ];
    if plan.slow_repair {
        settings.push(("repair.bytes_per_second", "16384"));
    }
    if plan.planted == Some(Planted::NoCollection) {
        settings.push(("gc.enabled", "false"));
    }
    settings
        .into_iter()
        .map(|(key, value)| (key, value.to_owned()))
        .collect()
}

/// Runs until the first finding that ends the run according to `stop`. It takes over the panic hook of the process.
///
/// # Errors
/// The plan is invalid, or the simulator itself failed.
pub fn run(plan: &Plan, stop: &Stop) -> anyhow::Result<Report> {
    if let Some(name) = &plan.mutant {
        crate::mutants::named(name)?.switch_on();
    }
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        lock(&PANICS).push(panic.to_string());
        print(panic);
    }));
    on_virtual_time(plan.seed, async || {
        let cluster = Cluster::new(plan, settings(plan))?;
        let mut run = Run {
            cluster: &cluster,
            stop,
            safety: Safety::default(),
            report: Report::default(),
        };
        match cluster.form(plan).await {
            Ok(()) => tokio::select! {
                biased;
                () = cluster.watch_promises() => {}
                done = run.steps(&plan.steps) => done?,
            },
            Err(error) => cluster.found(Rule::Healing, format!("{error:#}")),
        }
        if !plan
            .steps
            .iter()
            .any(|Step(_, action)| matches!(action, Action::Judge | Action::Heal))
        {
            cluster
                .site
                .findings
                .not_judged("the plan checks only safety");
        }
        run.collect().await;
        let mut report = Report {
            failure: run.report.failure,
            tolerated: run.report.tolerated,
            steps: run.report.steps,
            seconds: elapsed().unwrap_or_default().as_secs(),
            ..cluster.site.findings.totals()
        };
        let sent_bytes = cluster.site.net.sent_bytes.load(Ordering::Relaxed);
        report.counts.insert("bytes sent".to_owned(), sent_bytes);
        Ok(report)
    })
}

struct Run<'a> {
    cluster: &'a Cluster,
    stop: &'a Stop,
    safety: Safety,
    report: Report,
}

impl Run<'_> {
    async fn steps(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        let cluster = self.cluster;
        votes::check(cluster).await;
        // The load pauses while the cluster heals: it would keep making garbage.
        for part in steps.split_inclusive(|Step(_, action)| *action == Action::Heal) {
            let loaded = async {
                for Step(pause, action) in part {
                    self.report.steps += 1;
                    sleep(Duration::from_secs(*pause)).await;
                    tracing::warn!(step = self.report.steps, ?action, "step");
                    match action {
                        Action::Judge => oracles::judge(cluster).await?,
                        Action::Heal => {}
                        action => cluster.act(action).await?,
                    }
                    if !self.holds().await? {
                        break;
                    }
                }
                anyhow::Ok(())
            };
            tokio::select! {
                biased;
                done = Box::pin(loaded) => done?,
                () = Box::pin(load::run(cluster)) => {}
                () = Box::pin(stall::watch(cluster)) => {}
            }
            if self.report.failure.is_none()
                && part
                    .last()
                    .is_some_and(|Step(_, action)| *action == Action::Heal)
            {
                Box::pin(convergence::check(cluster)).await?;
            }
            if self.report.failure.is_some() || !self.holds().await? {
                break;
            }
        }
        Ok(())
    }

    /// Checks safety. False once the run has failed.
    async fn holds(&mut self) -> anyhow::Result<bool> {
        self.safety.check(self.cluster).await?;
        self.collect().await;
        Ok(self.report.failure.is_none())
    }

    async fn collect(&mut self) {
        let panics = std::mem::take(&mut *lock(&PANICS));
        let mut broken = Vec::from_iter(panics.into_iter().map(|panic| (Rule::NodeFailed, panic)));
        broken.extend(self.cluster.site.findings.take());
        if broken.is_empty() {
            return;
        }
        broken.sort_by_key(|(rule, _)| *rule);
        broken.dedup_by_key(|(rule, _)| *rule);
        let during = self.cluster.circumstances().await;
        for (rule, detail) in broken {
            let finding = Finding {
                symptom: Symptom {
                    rule,
                    during: during.clone(),
                },
                steps: self.report.steps,
                seconds: elapsed().unwrap_or_default().as_secs(),
                detail,
            };
            if self.stop.is_ended_by(&finding.symptom) {
                self.report.failure.get_or_insert(finding);
            } else {
                self.report.tolerated.push(finding);
            }
        }
    }
}
