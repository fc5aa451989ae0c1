//! `clusterctl`: the tool of operators and teams. Speaks gRPC to the nodes, or gRPC-Web to the registry's port with a stored login.
//!
//! Exit codes: 0 done, 1 refused or failed, 2 the command line is wrong, 3 no node could be reached, 128 plus the number of a
//! signal that interrupted it, 141 nobody read the output to its end.

#[macro_use]
mod print;

mod access;
mod backlog;
mod batches;
mod client;
mod commands;
mod confirm;
mod deletion;
mod empty;
mod examples;
mod guesses;
mod hold;
mod holders;
mod image_list;
mod installed;
mod interrupt;
mod invocation;
mod logins;
mod loss;
mod names;
mod old_secret;
mod output;
mod overview;
mod placement_rules;
mod plan;
mod platforms;
mod privacy;
mod program;
mod progress;
mod reference;
mod review;
mod small_files;
mod transfer;
mod values;
mod voters;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use access::Access;
use client::CommandError;
use commands::access::{auth, grant, group, robot, token, user};
use commands::{
    audit, autopilot, backup, bucket, certs, check, edge, events, gc, health, help, init, leader,
    maintenance, manifest, member, placement, policy, rebalance, recover, repair, repo, scrub,
    skipped, snapshot, status, sync, tag, upgrade, upstream, webhook,
};
use names::Names;
use output::Format;

const COMMIT: &str = git_version::git_version!(
    args = ["--always", "--dirty", "--exclude=*"],
    fallback = "unknown"
);
static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} ({COMMIT})", env!("CARGO_PKG_VERSION")));

/// Work with an Argosy registry, and administer its cluster.
#[derive(Debug, Parser)]
#[command(
    name = "clusterctl",
    version = VERSION.as_str(),
    about,
    after_help = "`ls` stands for `list`, and `rm` for `remove`, `delete` or `revoke`."
)]
struct Arguments {
    #[command(flatten)]
    access: Access,

    /// Output format.
    #[arg(long, short, global = true, help_heading = "Global options", value_enum, default_value_t = Format::Table)]
    output: Format,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Log in to a registry, to use its commands with an account's rights.
    Login(commands::login::Arguments),
    /// Log out, and revoke the stored login's token.
    Logout,
    /// Show which account or credentials clusterctl is using.
    Whoami,
    /// Manage the cluster secret and certificates.
    #[command(subcommand)]
    Certs(certs::Command),
    /// Initialise a cluster from nodes running with cluster.wait_for_init.
    Init(init::Arguments),
    /// Show cluster status: nodes, roles, leader, log lag, blobs, missing copies and disk space.
    Status(status::Arguments),
    /// Check that every node serves pulls and pushes, no image is broken and no job is failing. Exits with 1 if not.
    Health(health::Arguments),
    /// List the latest refused, failed and slow requests of all nodes.
    Requests(commands::requests::Arguments),
    /// Show background jobs.
    #[command(subcommand)]
    Job(health::JobCommand),
    /// Collect what is needed to investigate a problem.
    #[command(subcommand)]
    Debug(commands::debug::Command),
    /// Verify the replicated state on every node and compare it across nodes. Reads the entire state.
    Check,
    /// List, add, replace and remove cluster members.
    #[command(subcommand)]
    Member(member::Command),
    /// Let the cluster choose its voters and replace dead nodes.
    #[command(subcommand)]
    Autopilot(autopilot::Command),
    /// List edge nodes (caches at remote sites), and copy images to them before a rollout.
    #[command(subcommand)]
    Edge(edge::Command),
    /// Send clients' blob downloads to the nearest region.
    #[command(subcommand)]
    Route(commands::route::Command),
    /// Transfer leadership.
    #[command(subcommand)]
    Leader(leader::Command),
    /// Plan recovery from a lost quorum: the node to recover from, the data loss and the command to run. Changes
    /// nothing.
    Recover,
    /// Hold an upgrade so that it can be rolled back, or finalize it.
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Show and change the settings of the whole cluster.
    #[command(subcommand)]
    Config(commands::config::Command),
    /// Make the whole cluster read-only for a time.
    #[command(subcommand)]
    Maintenance(maintenance::Command),
    /// Turn authentication on or off, and explain permissions.
    #[command(subcommand)]
    Auth(auth::Command),
    /// Manage local users.
    #[command(subcommand)]
    User(user::Command),
    /// Manage local groups.
    #[command(subcommand)]
    Group(group::Command),
    /// Manage robot accounts for pipelines and Kubernetes.
    #[command(subcommand)]
    Robot(robot::Command),
    /// Manage personal and robot tokens.
    #[command(subcommand)]
    Token(token::Command),
    /// Manage roles on repositories.
    #[command(subcommand)]
    Grant(grant::Command),
    /// List and verify the audit log.
    #[command(subcommand)]
    Audit(audit::Command),
    /// Print events in order, one on each line, and optionally wait for more.
    Events(events::Arguments),
    /// Send events to HTTP endpoints.
    #[command(subcommand)]
    Webhook(webhook::Command),
    #[command(flatten)]
    Policy(policy::Command),
    /// Manage lists of images that the cluster fetches in advance and keeps.
    #[command(subcommand)]
    Imageset(commands::imageset::Command),
    /// Configure containerd, Docker, podman or k3s to use this registry as a mirror.
    MirrorConfig(commands::mirror_config::Arguments),
    /// Cache other registries, such as Docker Hub.
    #[command(subcommand)]
    Upstream(upstream::Command),
    /// Replicate images from or to other registries.
    #[command(subcommand)]
    Sync(sync::Command),
    /// List and dismiss the images that imports and sync rules have left out.
    #[command(subcommand)]
    Skipped(skipped::Command),
    /// Show what uses disk space, and how to free it.
    Usage(commands::usage::Arguments),
    /// Inspect, run, pause and resume garbage collection.
    #[command(subcommand)]
    Gc(gc::Command),
    /// Search all repositories by name, tag, digest or source commit.
    Find(commands::find::Arguments),
    /// List, inspect and delete repositories.
    #[command(subcommand)]
    Repo(repo::Command),
    /// List, copy, delete and restore tags, and show their history.
    #[command(subcommand)]
    Tag(tag::Command),
    /// List, delete, restore and block manifests, including untagged ones.
    #[command(subcommand)]
    Manifest(manifest::Command),
    /// Create, verify and restore backups.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Carry images across an air gap in signed snapshots.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Import a docker save archive, an OCI layout, or the storage directory of Docker's registry or zot. Exits with 1
    /// if it skipped anything.
    Import(snapshot::foreign::Arguments),
    /// Manage and verify blob placement rules.
    #[command(subcommand)]
    Placement(placement::Command),
    /// Manage the object storage that holds the blobs.
    #[command(subcommand)]
    Bucket(bucket::Command),
    /// Spread existing blobs onto new nodes.
    #[command(subcommand)]
    Rebalance(rebalance::Command),
    /// Show the repair status of under-replicated blobs.
    #[command(subcommand)]
    Repair(repair::Command),
    /// Verify stored blobs and manifests against their digests.
    #[command(subcommand)]
    Scrub(scrub::Command),
    /// Print a shell completion script.
    Completions {
        /// Shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Print the man page, or write one for each command.
    Man(help::ManArguments),
}

fn program() -> clap::Command {
    program::complete(Arguments::command())
}

// Commands may block on files: connections are served by the workers.
#[tokio::main(worker_threads = 4)]
async fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    match interrupt::guard(run_confirmed(&words)).await {
        Ok(()) | Err(CommandError::DryRun) => ExitCode::SUCCESS,
        Err(error @ CommandError::Harm(_)) => {
            eprintln!(
                "clusterctl: {error}; to go ahead, run: {}",
                invocation::line(&invocation::with_yes(&words))
            );
            ExitCode::from(error.exit_code())
        }
        Err(error) => {
            let is_reached = !error.may_pass() && !output::has_remarks();
            let hint = invocation::host_hint(&words).filter(|_| is_reached);
            let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
            eprintln!("clusterctl: {error}{hint}");
            ExitCode::from(error.exit_code())
        }
    }
}

/// Runs the command. If it stops because of harm and has no plan to confirm, asks on a terminal and runs it again.
async fn run_confirmed(words: &[OsString]) -> Result<(), CommandError> {
    match Box::pin(run_as_typed(words)).await {
        Err(CommandError::Harm(harm)) if std::io::stdin().is_terminal() => {
            eprintln!("clusterctl: {harm}");
            confirm::confirm("go ahead?", "nothing was changed")?;
            Box::pin(run_as_typed(&invocation::with_yes(words))).await
        }
        outcome => outcome,
    }
}

/// Converts the names on the command line, runs the command, and suggests other names if it finds nothing.
async fn run_as_typed(words: &[OsString]) -> Result<(), CommandError> {
    let program = program();
    let typed = invocation::read(&program, words)?;
    let (access, mut names) = (arguments_of(&typed)?.access, Names::of(&program, &typed));
    privacy::protect(&names.command());
    let endpoints = || access.endpoints(&typed);
    let converted = names.convert((program, words), endpoints).await?;
    let outcome = run(converted.as_ref().unwrap_or(&typed)).await;
    let is_empty = outcome.is_ok() && output::found_nothing();
    if is_empty {
        names.note_empty_answer();
    }
    if (is_empty
        || matches!(
            outcome,
            Err(CommandError::Refused(_) | CommandError::Denied(_))
        ))
        && let Ok(endpoints) = endpoints()
    {
        names.suggest(&endpoints).await;
    }
    outcome
}

fn arguments_of(matches: &ArgMatches) -> Result<Arguments, CommandError> {
    Arguments::from_arg_matches(matches).map_err(|error| CommandError::Usage(error.to_string()))
}

async fn run(matches: &ArgMatches) -> Result<(), CommandError> {
    let arguments = arguments_of(matches)?;
    let output = arguments.output;
    let secret_file = arguments.access.secret_file();
    // What needs no node needs no secret.
    let nodes = || arguments.access.endpoints(matches);
    match arguments.command {
        Command::Login(login) => {
            commands::login::login(&arguments.access, matches, output, login).await
        }
        Command::Logout => commands::login::logout(&arguments.access, output).await,
        Command::Whoami => commands::login::whoami(&nodes()?, output).await,
        Command::Certs(command) => certs::run(nodes, secret_file, output, command).await,
        Command::Init(init) => init::run(&nodes()?, output, init).await,
        Command::Status(status) => status::run(&nodes()?, output, status).await,
        Command::Health(health) => health::run(nodes, output, health).await,
        Command::Job(health::JobCommand::List) => health::list_jobs(&nodes()?, output).await,
        Command::Requests(wanted) => commands::requests::run(&nodes()?, output, wanted).await,
        Command::Debug(command) => commands::debug::run(&nodes()?, output, command).await,
        Command::Check => check::run(&nodes()?, output).await,
        Command::Member(command) => member::run(&nodes()?, output, command).await,
        Command::Leader(command) => leader::run(&nodes()?, output, command).await,
        Command::Autopilot(command) => autopilot::run(&nodes()?, output, command).await,
        Command::Edge(command) => edge::run(&nodes()?, output, command).await,
        Command::Route(command) => commands::route::run(&nodes()?, output, command).await,
        Command::Imageset(command) => commands::imageset::run(&nodes()?, output, command).await,
        Command::MirrorConfig(config) => {
            commands::mirror_config::run(&nodes()?, output, config).await
        }
        Command::Recover => recover::run(&nodes()?, output).await,
        Command::Upgrade(command) => upgrade::run(&nodes()?, output, command).await,
        Command::Config(command) => commands::config::run(&nodes()?, output, command).await,
        Command::Maintenance(command) => maintenance::run(&nodes()?, output, command).await,
        Command::Auth(command) => auth::run(&nodes()?, output, command).await,
        Command::User(command) => user::run(&nodes()?, output, command).await,
        Command::Group(command) => group::run(&nodes()?, output, command).await,
        Command::Robot(command) => robot::run(&nodes()?, output, command).await,
        Command::Token(command) => token::run(&nodes()?, output, command).await,
        Command::Grant(command) => grant::run(&nodes()?, output, command).await,
        Command::Audit(command) => audit::run(&nodes()?, output, command).await,
        Command::Usage(usage) => commands::usage::run(&nodes()?, output, usage).await,
        Command::Gc(command) => gc::run(&nodes()?, output, command).await,
        Command::Events(events) => events::run(&nodes()?, output, events).await,
        Command::Webhook(command) => webhook::run(&nodes()?, output, command).await,
        Command::Policy(command) => policy::run(&nodes()?, output, command).await,
        Command::Upstream(command) => upstream::run(&nodes()?, output, command).await,
        Command::Sync(command) => sync::run(&nodes()?, output, command).await,
        Command::Skipped(command) => skipped::run(&nodes()?, output, command).await,
        Command::Find(find) => commands::find::run(&nodes()?, output, find).await,
        Command::Repo(command) => repo::run(&nodes()?, output, command).await,
        Command::Tag(command) => tag::run(&nodes()?, output, command).await,
        Command::Manifest(command) => manifest::run(&nodes()?, output, command).await,
        Command::Backup(command) => backup::run(nodes, output, command).await,
        Command::Snapshot(command) => Box::pin(snapshot::run(nodes, output, command)).await,
        Command::Import(import) => {
            Box::pin(snapshot::foreign::run(&nodes()?, output, import)).await
        }
        Command::Placement(command) => placement::run(&nodes()?, command, output).await,
        Command::Bucket(command) => bucket::run(&nodes()?, output, command).await,
        Command::Rebalance(command) => rebalance::run(&nodes()?, command, output).await,
        Command::Repair(command) => repair::run(&nodes()?, command, output).await,
        Command::Scrub(command) => scrub::run(&nodes()?, command, output).await,
        Command::Completions { shell } => {
            help::completions(program(), shell);
            Ok(())
        }
        Command::Man(man) => help::man(program(), man),
    }
}
