//! `argosy serve`: enrolls the node if necessary, and runs it until a signal or a failure.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use node::assemble::{Node, StartupError};
use node::config::{Config, Loaded};
use node::membership::remedy;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{refuse, runtime};

/// How long the process waits at exit for threads that are blocked on disk I/O.
const EXIT_TIME: Duration = Duration::from_secs(30);

/// The listeners for SIGTERM and SIGINT.
struct Signals(Signal, Signal);

impl Signals {
    async fn has_come(&mut self) -> bool {
        self.interrupt(tokio::time::sleep(Duration::from_millis(10)))
            .await
            .is_none()
    }

    /// Runs `work` and returns its result, or `None` if a signal arrives first.
    async fn interrupt<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            _ = self.0.recv() => None,
            _ = self.1.recv() => None,
        }
    }
}

pub(crate) fn serve(
    Loaded {
        mut config,
        warnings,
        ..
    }: Loaded,
) -> ExitCode {
    if let Err(error) = node::host::sandbox::check(&config.raw.node.data_dir) {
        return refuse(&error);
    }
    if let Err(error) = node::telemetry::start(&config.raw.telemetry) {
        return refuse(&error);
    }
    warnings
        .iter()
        .for_each(|warning| tracing::warn!("{warning}"));
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(code) => return code,
    };
    let mut signals = match runtime.block_on(enroll(&mut config)) {
        Ok(Some(signals)) => signals,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => return fail(&error, &config),
    };
    // Start the exporters after enrolling, because they label all telemetry with the node ID.
    let exporters = match node::otlp::Exporters::start(&config, runtime.handle()) {
        Ok(exporters) => exporters,
        Err(error) => return refuse(&error),
    };
    let code = match runtime.block_on(run(&config, &mut signals)) {
        Ok(()) => ExitCode::SUCCESS,
        // Exit if a signal arrived while the stores were closing, because a restart would lose that signal.
        Err(StartupError::Retired | StartupError::Fenced(_))
            if runtime.block_on(signals.has_come()) =>
        {
            ExitCode::SUCCESS
        }
        Err(StartupError::Retired) => {
            tracing::warn!(
                "autopilot removed this node while it was away; rejoining under a new node ID, with its blobs"
            );
            restart()
        }
        Err(StartupError::Fenced(_)) => restart(),
        Err(error) => fail(&error, &config),
    };
    exporters.stop();
    // Use a timeout, so that a thread stuck on a hung disk cannot keep the process from exiting and being restarted by
    // its supervisor.
    runtime.shutdown_timeout(EXIT_TIME);
    node::telemetry::flush();
    code
}

/// Restarts the process with `exec`, which ends all tasks and connections immediately. Returns only if `exec` fails.
fn restart() -> ExitCode {
    node::telemetry::flush();
    let mut words = std::env::args_os();
    let error = Command::new(words.next().unwrap_or_default())
        .args(words)
        .exec();
    tracing::error!(%error, "failed to restart");
    ExitCode::FAILURE
}

fn fail(error: &StartupError, config: &Config) -> ExitCode {
    tracing::error!(error = %error, "failed to run the node");
    eprintln!("argosy: {error}");
    if error.is_about_data() {
        let data = remedy::quoted(&config.raw.node.data_dir);
        eprintln!(
            "argosy: run `argosy fsck --data {data}` to check for further damage; see deploy/docs/recovery.md, Damaged files"
        );
        let commands = remedy::commands(error, config, &Vec::from_iter(std::env::args()));
        if !commands.is_empty() {
            eprintln!(
                "argosy: to repair the data directory:\n    {}",
                commands.join("\n    ")
            );
        } else if remedy::is_disk_full(error) {
            eprintln!("argosy: the disk is full; free some space, and start the node again");
        }
    }
    ExitCode::FAILURE
}

async fn enroll(config: &mut Config) -> Result<Option<Signals>, StartupError> {
    node::host::hangup::listen().map_err(StartupError::Signals)?;
    let listen = |kind| signal(kind).map_err(StartupError::Signals);
    let mut signals = Signals(
        listen(SignalKind::terminate())?,
        listen(SignalKind::interrupt())?,
    );
    if signals
        .interrupt(Box::pin(node::enroll::run(config)))
        .await
        .transpose()?
        .is_none()
    {
        return Ok(None);
    }
    node::membership::kubernetes::find_zone(config).await;
    Ok(Some(signals))
}

async fn run(config: &Config, signals: &mut Signals) -> Result<(), StartupError> {
    // Startup may wait for other nodes, so a signal must be able to interrupt it. The next start completes the
    // interrupted work.
    let Some(node) = signals
        .interrupt(Box::pin(Node::start(config)))
        .await
        .transpose()?
    else {
        tracing::info!("stopped during startup");
        return Ok(());
    };
    signals.interrupt(Box::pin(node.run())).await.transpose()?;
    tracing::info!("stopping");
    // A second signal skips the graceful shutdown. That is safe, because acknowledged writes are already durable.
    let stop = Box::pin(node.stop());
    let stopped = if config.is_pod() {
        // A container runtime repeats SIGTERM after its own restart, which must not skip the handover.
        tokio::select! {
            () = stop => Some(()),
            _ = signals.1.recv() => None,
        }
    } else {
        signals.interrupt(stop).await
    };
    if stopped.is_none() {
        tracing::warn!("forced shutdown");
    }
    Ok(())
}
