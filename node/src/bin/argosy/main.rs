//! The `argosy` binary, which runs one node of the registry.
//!
//! It exits with 0 after a graceful shutdown, with 1 if the node failed or could not start, and with 2 if the
//! configuration or command line is invalid. `argosy fsck` exits with 0 if it found no errors, with 1 if it found
//! errors, and with 2 if the check is incomplete.

mod allocator;
mod distribution_commands;
mod recovery_commands;
mod serve_command;
mod settings;
mod setup_commands;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use node::config::{Loaded, Source};
use node::fsck::FsckOptions;
use node::preflight;

use crate::settings::Settings;

const COMMIT: &str = git_version::git_version!(
    args = ["--always", "--dirty", "--exclude=*"],
    fallback = "unknown"
);
static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} ({COMMIT})", env!("CARGO_PKG_VERSION")));

/// A replicated registry for container images and every other OCI artifact.
#[derive(Debug, Parser)]
#[command(name = "argosy", version = VERSION.as_str(), about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Setup(setup_commands::Command),
    /// Run a node. Without configuration, runs a single-node registry on port 5000.
    #[command(after_help = "Example:\n  argosy serve --config argosy.toml")]
    Serve(Settings),
    /// Validate or print the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Accept a copied data directory after moving it to another disk or restoring it.
    ///
    /// The copy must have been made while the node was stopped. The original must not have run since, and must never
    /// run again: a node that runs twice, or that forgets acknowledged writes, loses data.
    #[command(after_help = "Example:\n  argosy accept-copy --data /var/lib/argosy --moved")]
    AcceptCopy(AcceptCopy),
    /// Recover from permanent quorum loss by making this node a new cluster. The node must be stopped.
    ///
    /// Writes that did not reach this node are lost. The cluster gets a new ID, and nodes of the old cluster cannot
    /// join it. Choose the node with the most recent log, and never start the other voters again.
    #[command(after_help = "Example:\n  argosy recover --config /etc/argosy.toml --without 2,3")]
    Recover(Recover),
    /// Send blobs that a cluster has lost from this node's data directory to a running node. Safe to retry.
    ///
    /// Run it after `argosy recover`, for every surviving data directory, including those of edges. The directory
    /// is only read, and may be damaged. Exits with 1 if a blob that it may hold could not be sent.
    #[command(
        after_help = "Example:\n  argosy salvage --config /etc/argosy.toml --to 10.0.0.1:5100"
    )]
    Salvage(Salvage),
    /// Check the data directories of stopped nodes, individually and against each other. Read-only.
    ///
    /// Exit codes: 0 no errors, 1 errors found, 2 check incomplete.
    #[command(after_help = "Example:\n  argosy fsck --data /mnt/node1 /mnt/node2 /mnt/node3")]
    Fsck(Fsck),
    /// Ask the running node for a round of garbage collection. Replaces `registry garbage-collect` of Docker's
    /// registry.
    #[command(
        after_help = "Example:\n  argosy garbage-collect --dry-run /etc/docker/registry/config.yml"
    )]
    GarbageCollect {
        #[command(flatten)]
        settings: Settings,
        #[command(flatten)]
        flags: distribution_commands::GcFlags,
    },
    /// Print an htpasswd entry with a bcrypt hash.
    #[command(after_help = "Example:\n  argosy htpasswd -n ann < password.txt >> htpasswd")]
    Htpasswd(distribution_commands::Htpasswd),
    /// Print a shell completion script: source <(argosy completions bash).
    Completions {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Print the man page, or write one page per command.
    Man {
        /// Write one man page per command to this directory, such as /usr/local/share/man/man1. Created if missing.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

/// The arguments of `argosy accept-copy`.
#[derive(Debug, Args)]
struct AcceptCopy {
    /// The copied data directory.
    #[arg(long = "data")]
    directory: PathBuf,
    /// Confirm that the node has not run since the copy was made. Without this flag, the node pauses its sync rules,
    /// backup schedule and retention, unless its peers or its bucket show that the copy is up to date.
    #[arg(long)]
    moved: bool,
}

/// The arguments of `argosy recover`.
#[derive(Debug, Args)]
struct Recover {
    #[command(flatten)]
    settings: Settings,
    /// Node IDs of all other voters, separated by commas.
    #[arg(long, required = true, value_delimiter = ',', value_name = "NODES")]
    without: Vec<u64>,
}

/// The arguments of `argosy salvage`.
#[derive(Debug, Args)]
struct Salvage {
    #[command(flatten)]
    settings: Settings,
    /// gRPC address of the node that receives the blobs.
    #[arg(long, value_name = "HOST:PORT")]
    to: String,
}

/// The arguments of `argosy fsck`.
#[derive(Debug, Args)]
struct Fsck {
    /// Data directories. Pass all of a cluster's directories to compare them.
    #[arg(long = "data", required = true, num_args = 1.., value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// Check blob sizes only, without reading their content.
    #[arg(long)]
    quick: bool,
    /// Treat orphaned files as errors. Use when the nodes had time to clean up before they stopped.
    #[arg(long)]
    settled: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    /// One line per finding.
    #[default]
    Text,
    /// One JSON object.
    Json,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate the configuration, and the files and addresses that it names. Run it where the node runs. The default file is /etc/argosy.toml.
    Check(Settings),
    /// Print every setting and its source. The default file is /etc/argosy.toml.
    Show(Settings),
    /// Convert a config.yml of Docker's registry and its REGISTRY_* variables to Argosy's TOML, and print it. The
    /// output includes secrets.
    #[command(after_help = "Example:\n  argosy config convert /etc/docker/registry/config.yml")]
    Convert(Settings),
}

/// Makes every panic abort the process, as in a release build. Unoptimised builds are compiled to unwind, because they
/// share their dependencies with the tests.
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::abort();
    }));
}

/// Keeps the node's data and printed secrets away from the other users of the machine.
fn protect_files(command: &Command) {
    if !matches!(command, Command::Man { .. }) {
        trust::private::restrict_new_files();
    }
    if matches!(
        command,
        Command::Setup(_) | Command::Config(ConfigCommand::Convert(_))
    ) {
        trust::private::restrict_output();
    }
}

fn main() -> ExitCode {
    abort_on_panic();
    node::commit::set(COMMIT);
    let _armed = storage::failpoints::arm();
    let arguments = match Arguments::try_parse_from(distribution_commands::arguments()) {
        Ok(arguments) => arguments,
        Err(error) => return refuse_arguments(&error),
    };
    protect_files(&arguments.command);
    match arguments.command {
        Command::Setup(command) => runtime().map_or_else(
            |code| code,
            |runtime| runtime.block_on(setup_commands::run(command)),
        ),
        Command::Serve(settings) => settings
            .load_to_serve()
            .map_or_else(|error| refuse(&error), serve_command::serve),
        Command::AcceptCopy(AcceptCopy { directory, moved }) => {
            return_files(&directory, accept_copy(&directory, moved))
        }
        Command::Recover(Recover { settings, without }) => settings.then(|loaded| {
            let code = complete(loaded, recovery_commands::recover(&loaded.config, without));
            return_files(&loaded.config.raw.node.data_dir, code)
        }),
        Command::Salvage(Salvage { settings, to }) => settings
            .then(|loaded| complete(loaded, recovery_commands::salvage(&loaded.config, &to))),
        Command::Fsck(Fsck {
            directories,
            quick,
            settled,
            output,
        }) => {
            let options = FsckOptions {
                directories,
                quick,
                settled,
            };
            node::fsck::run(&options).print(output == Output::Json)
        }
        Command::Config(ConfigCommand::Check(settings)) => {
            let settings = settings.or_installed();
            let file = settings.file();
            settings.then(|loaded| check(loaded, file))
        }
        Command::Config(ConfigCommand::Show(settings)) => settings
            .or_installed()
            .then(|loaded| print(loaded, &loaded.describe())),
        Command::Config(ConfigCommand::Convert(settings)) => {
            settings.then(|loaded| print(loaded, &loaded.converted()))
        }
        Command::GarbageCollect { settings, flags } => {
            settings.then(|loaded| distribution_commands::garbage_collect(&loaded.config, &flags))
        }
        Command::Htpasswd(flags) => distribution_commands::htpasswd(flags),
        Command::Completions { shell } => completions(shell),
        Command::Man { dir } => man(dir.as_deref()),
    }
}

fn print(loaded: &Loaded, text: &str) -> ExitCode {
    for warning in &loaded.warnings {
        eprintln!("argosy: {warning}");
    }
    report_write(
        "the configuration",
        std::io::stdout().write_all(text.as_bytes()),
    )
}

fn completions(shell: clap_complete::Shell) -> ExitCode {
    // Generate into a buffer, because `generate` panics when a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "argosy", &mut script);
    report_write(
        "the completion script",
        std::io::stdout().write_all(&script),
    )
}

fn man(dir: Option<&Path>) -> ExitCode {
    let command = Arguments::command();
    if let Some(dir) = dir {
        let written =
            std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir));
        report_write(&dir.display().to_string(), written)
    } else {
        let written = clap_mangen::Man::new(command).render(&mut std::io::stdout());
        report_write("the man page", written)
    }
}

/// Reports a failed write and returns the exit code. A closed pipe, as in `argosy man | head`, is not a failure.
fn report_write(target: &str, written: std::io::Result<()>) -> ExitCode {
    match written {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            eprintln!("argosy: cannot write {target}: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

fn refuse(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("argosy: {error}");
    ExitCode::from(2)
}

/// Prints a one-line error for an invalid command line. The full help is only printed if the user asked for it.
fn refuse_arguments(error: &clap::Error) -> ExitCode {
    if !error.use_stderr() {
        error.exit();
    }
    let program = Arguments::command();
    let known = std::env::args().nth(1);
    let known = known.filter(|word| program.find_subcommand(word).is_some());
    let text = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => "a command is missing".to_owned(),
        _ => error.to_string(),
    };
    let said = text.split("\n\n").next().unwrap_or_default();
    let words = said.trim_start_matches("error: ").split_whitespace();
    let words = words.collect::<Vec<_>>().join(" ");
    let command = known.map_or_else(String::new, |known| format!(" {known}"));
    eprintln!("argosy: {words}; see argosy{command} --help");
    ExitCode::from(2)
}

/// Returns a line that names the configuration files that were checked. `file` is passed separately because an empty
/// file does not appear in `loaded.sources`.
fn checked(loaded: &Loaded, file: Option<PathBuf>) -> String {
    let sources = loaded.sources.values().filter_map(|source| match source {
        Source::File(path) => Some(path),
        _ => None,
    });
    let files = BTreeSet::from_iter(sources.chain(&file).map(|path| path.display().to_string()));
    if files.is_empty() {
        return "no file was read, so only variables, flags and defaults were checked; name a \
             configuration file with --config"
            .to_owned();
    }
    format!("checked {}", Vec::from_iter(files).join(" and "))
}

fn check(loaded: &Loaded, file: Option<PathBuf>) -> ExitCode {
    for warning in &loaded.warnings {
        eprintln!("argosy: {warning}");
    }
    match preflight::check(&loaded.config) {
        Ok(()) => {
            println!("the configuration is valid\n{}", checked(loaded, file));
            let members = loaded.config.raw.cluster.members.len();
            if members > 0 && members.is_multiple_of(2) {
                let fewer = members - 1;
                eprintln!(
                    "argosy: {members} members tolerate no more failures than {fewer}; use an odd number"
                );
            }
            ExitCode::SUCCESS
        }
        Err(error) => refuse(&error),
    }
}

fn accept_copy(directory: &Path, is_move: bool) -> ExitCode {
    let accept = if is_move {
        storage::layout::accept_copy
    } else {
        storage::layout::accept_older_copy
    };
    match accept(directory) {
        Ok(node_id) => {
            println!(
                "{} is the data directory of node {node_id} now; never start a node on the original \
                 directory again",
                directory.display()
            );
            if !is_move {
                println!(
                    "this copy may be out of date, so the node pauses its sync rules, backup \
                     schedule and retention. These jobs are not paused if the node's peers or its \
                     bucket show that the copy is current. If the node has not run since the copy \
                     was made, repeat this command with --moved"
                );
                println!(
                    "if the cluster has other voters, this node does not vote until a leader has \
                     brought it up to date, or until every voter has responded. If the leader finds \
                     that the copy lacks writes that this node has acknowledged, the node exits, and \
                     you must replace it"
                );
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("argosy: {error}");
            ExitCode::FAILURE
        }
    }
}

/// After a command has run as root, transfers ownership of the files that it wrote to the user who owns the data
/// directory. The service could otherwise not use those files. Returns the exit code `code`, or a failure code if the
/// command succeeded but the owner could not be changed.
fn return_files(data: &Path, code: ExitCode) -> ExitCode {
    match storage::layout::permissions::return_to_owner(data) {
        Err(error) if code == ExitCode::SUCCESS => {
            eprintln!("argosy: {error}");
            ExitCode::FAILURE
        }
        _ => code,
    }
}

/// Sets up logging and a tokio runtime, and runs `command` to completion.
fn complete(loaded: &Loaded, command: impl Future<Output = ExitCode>) -> ExitCode {
    if let Err(error) = node::telemetry::start(&loaded.config.raw.telemetry) {
        return refuse(&error);
    }
    runtime().map_or_else(|code| code, |runtime| runtime.block_on(command))
}

fn runtime() -> Result<tokio::runtime::Runtime, ExitCode> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        // mimalloc keeps what a thread has freed until that thread allocates again, or ends. Periodic jobs wake the
        // idle threads in turn, so with tokio's default of 10 s none of them would ever end.
        .thread_keep_alive(std::time::Duration::from_millis(500))
        .build()
        .map_err(|error| {
            eprintln!("argosy: failed to start the runtime: {error}");
            ExitCode::FAILURE
        })
}
