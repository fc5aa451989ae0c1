//! `clusterctl`: the operator's tool. Speaks gRPC to the nodes and keeps no state of its own.
//!
//! Exit codes: 0 done, 1 refused or failed, 2 the command line is wrong, 3 no node could be reached, 141 nobody read the output
//! to its end.

#[macro_use]
mod print;

mod access;
mod client;
mod commands;
mod invocation;
mod output;
mod placement_rules;
mod voters;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use access::Access;
use client::CommandError;
use commands::{
    backup, certs, check, gc, help, init, leader, manifest, member, placement, recover, repair,
    scrub, status, tag,
};
use output::Format;

/// Looks after an Argosy cluster.
#[derive(Debug, Parser)]
#[command(name = "clusterctl", version, about)]
struct Arguments {
    #[command(flatten)]
    access: Access,

    /// How to print.
    #[arg(long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make secrets and certificates, and see which ones the nodes use.
    #[command(subcommand)]
    Certs(certs::Command),
    /// Start a cluster whose nodes wait for it.
    Init(init::Arguments),
    /// Show nodes, roles, leader, log indexes and lag, blobs, missing copies, disk.
    Status(status::Arguments),
    /// Verify the replicated state on every node and compare it. Reads all of it.
    Check,
    /// Change who belongs to the cluster.
    #[command(subcommand)]
    Member(member::Command),
    /// Change who leads.
    #[command(subcommand)]
    Leader(leader::Command),
    /// After the quorum was lost: say which node can go on alone, what would be lost, and what to type. Changes nothing.
    Recover,
    /// Look at garbage collection, run it, stop it, ask why something is kept.
    #[command(subcommand)]
    Gc(gc::Command),
    /// Show where a tag pointed, and point it there again.
    #[command(subcommand)]
    Tag(tag::Command),
    /// Show deleted manifests, and bring them back.
    #[command(subcommand)]
    Manifest(manifest::Command),
    /// Keep all of a cluster elsewhere, and make a new cluster of it.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Say where the blobs of which repositories have copies, and prove it.
    #[command(subcommand)]
    Placement(placement::Command),
    /// Look at the repair of missing copies.
    #[command(subcommand)]
    Repair(repair::Command),
    /// Read stored bytes again.
    #[command(subcommand)]
    Scrub(scrub::Command),
    /// Print what a shell loads to complete commands: source <(clusterctl completions bash).
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the manual page, or write a page for each command.
    Man(help::ManArguments),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let done = match invocation::read(&Arguments::command(), &words) {
        Ok(matches) => run(&matches).await,
        Err(error) => Err(error),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clusterctl: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

async fn run(matches: &ArgMatches) -> Result<(), CommandError> {
    let arguments = Arguments::from_arg_matches(matches)
        .map_err(|error| CommandError::Usage(error.to_string()))?;
    let output = arguments.output;
    let secret_file = arguments.access.secret_file();
    // What needs no node needs no secret.
    let nodes = || arguments.access.endpoints(matches);
    match arguments.command {
        Command::Certs(command) => certs::run(nodes, secret_file, output, command).await,
        Command::Init(init) => init::run(&nodes()?, output, init).await,
        Command::Status(status) => status::run(&nodes()?, output, status).await,
        Command::Check => check::run(&nodes()?, output).await,
        Command::Member(command) => member::run(&nodes()?, output, command).await,
        Command::Leader(command) => leader::run(&nodes()?, output, command).await,
        Command::Recover => recover::run(&nodes()?, output).await,
        Command::Gc(command) => gc::run(&nodes()?, output, command).await,
        Command::Tag(command) => tag::run(&nodes()?, output, command).await,
        Command::Manifest(command) => manifest::run(&nodes()?, output, command).await,
        Command::Backup(command) => backup::run(nodes, output, command).await,
        Command::Placement(command) => placement::run(&nodes()?, command, output).await,
        Command::Repair(command) => repair::run(&nodes()?, command, output).await,
        Command::Scrub(command) => scrub::run(&nodes()?, command, output).await,
        Command::Completions { shell } => {
            help::completions(Arguments::command(), shell);
            Ok(())
        }
        Command::Man(man) => help::man(Arguments::command(), man),
    }
}
