//! Each run has a process of its own, so that it repeats exactly and leaves nothing behind.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use simulation::plan::Plan;
use simulation::report::{Finding, Report, Rule, Stop, Symptom};
use simulation::run::simulated_seconds;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Makes the program run the plan on its standard input.
pub(crate) const FLAG: &str = "--child";
/// A simulated second that takes this much CPU time will never end.
const SPIN_CPU_SECONDS: f64 = 20.0;

#[derive(Serialize, Deserialize)]
struct Order {
    plan: Plan,
    stop: Stop,
    log: Option<String>,
}

/// A run's report, and its CPU time.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) report: Report,
    pub(crate) cpu_seconds: f64,
}

pub(crate) fn run(plan: &Plan, stop: &Stop, log: Option<&str>) -> anyhow::Result<Outcome> {
    plan.check()?;
    let order = Order {
        plan: plan.clone(),
        stop: stop.clone(),
        log: log.map(str::to_owned),
    };
    // Unlike its path, this stays the same program while cargo builds another.
    let mut command = Command::new("/proc/self/exe");
    let mut child = command
        .arg(FLAG)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    child
        .stdin
        .take()
        .context("no pipe")?
        .write_all(&serde_json::to_vec(&order)?)?;
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(serde_json::from_slice(&output.stdout)?);
    }
    Ok(aborted(
        plan,
        Rule::Simulator,
        format!("the run ended with {}", output.status),
    ))
}

fn aborted(plan: &Plan, rule: Rule, detail: String) -> Outcome {
    let failure = Finding {
        symptom: Symptom {
            rule,
            during: [].into(),
        },
        steps: plan.steps.len(),
        seconds: simulated_seconds(),
        detail,
    };
    let report = Report {
        failure: Some(failure),
        ..Report::default()
    };
    Outcome {
        report,
        cpu_seconds: 0.0,
    }
}

fn cpu_seconds() -> f64 {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9
}

pub(crate) fn serve() -> anyhow::Result<()> {
    let order: Order = serde_json::from_reader(std::io::stdin())?;
    if let Some(filter) = &order.log {
        tracing_subscriber::fmt()
            .with_env_filter(EnvFilter::try_new(filter)?)
            .with_writer(std::io::stderr)
            .with_ansi(false)
            .with_timer(VirtualTime)
            .init();
    }
    let (plan, (sender, ended)) = (order.plan.clone(), mpsc::channel());
    std::thread::spawn(move || drop(sender.send(simulation::run::run(&order.plan, &order.stop))));
    let mut moved = (simulated_seconds(), cpu_seconds());
    let outcome = loop {
        match ended.recv_timeout(Duration::from_secs(1)) {
            Ok(report) => {
                break Outcome {
                    report: report?,
                    cpu_seconds: cpu_seconds(),
                };
            }
            Err(error @ RecvTimeoutError::Disconnected) => return Err(error.into()),
            Err(_) if simulated_seconds() != moved.0 => {
                moved = (simulated_seconds(), cpu_seconds())
            }
            Err(_) if cpu_seconds() - moved.1 > SPIN_CPU_SECONDS => {
                break aborted(
                    &plan,
                    Rule::NodeFailed,
                    format!("a task spins without waiting, after {} s", moved.0),
                );
            }
            Err(_) => {}
        }
    };
    Ok(serde_json::to_writer(std::io::stdout(), &outcome)?)
}

/// Simulated seconds since the run began.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(
            writer,
            "{:9.3}",
            simulation::run::elapsed().unwrap_or_default().as_secs_f64()
        )
    }
}

pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Calls `work` for each item on every core, and returns the results in the items' order.
pub(crate) fn on_all_cores<T, R: Send>(
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> anyhow::Result<R> + Sync,
) -> anyhow::Result<Vec<R>> {
    let (items, results) = (Mutex::new(items.enumerate()), Mutex::new(Vec::new()));
    let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();
    std::thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(|| {
                while let Some((position, item)) = next() {
                    let result = work(item);
                    results
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((position, result));
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(position, _)| *position);
    results.into_iter().map(|(_, result)| result).collect()
}
