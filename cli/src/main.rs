//! `clusterctl`: the operator's tool. Speaks gRPC to the nodes and keeps no state of its own.
//!
//! Exit codes: 0 done, 1 refused or failed, 2 the command line is wrong, 3 no node could be reached, 141 nobody read the output
//! to its end.

#[macro_use]
mod print;

mod client;
mod commands;
mod invocation;
mod output;
mod placement_rules;
mod voters;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use client::{CommandError, Endpoints};
use commands::{
    backup, certs, check, gc, help, init, leader, manifest, member, placement, repair, scrub,
    status, tag,
};
use invocation::Invocation;
use output::Format;
use trust::{Bearer, ClusterSecret, Credentials, TrustError};

/// In the data directory of a node that was started without configuration, below where it was started.
const OWN_SECRET: &str = "argosy-data/secret";

/// Looks after an Argosy cluster.
#[derive(Debug, Parser)]
#[command(name = "clusterctl", version, about)]
struct Arguments {
    /// gRPC addresses of nodes, host:port; the first that answers is used.
    #[arg(
        long,
        global = true,
        env = "CLUSTERCTL_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:5100"
    )]
    endpoints: Vec<String>,

    /// The secret of the cluster. Without this and without --identity: argosy-data/secret, where it exists.
    #[arg(
        long,
        global = true,
        env = "CLUSTERCTL_SECRET_FILE",
        value_name = "FILE"
    )]
    secret_file: Option<PathBuf>,

    /// An operator's certificate with its key and the authorities, as `clusterctl certs operator` writes it. It is used
    /// rather than a secret, unless only the secret is typed.
    #[arg(long, global = true, env = "CLUSTERCTL_IDENTITY", value_name = "FILE")]
    identity: Option<PathBuf>,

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

/// The operator's certificate, unless it is from the environment and a secret was typed.
fn chosen<'a>(matches: &ArgMatches, identity: Option<&'a Path>) -> Option<&'a Path> {
    let is_typed = |flag| invocation::is_typed(matches, flag);
    identity.filter(|_| is_typed("identity") || !is_typed("secret_file"))
}

/// Where the secret of the cluster is, if there is one here.
fn secret_file(named: Option<&Path>) -> Option<&Path> {
    let own = Path::new(OWN_SECRET);
    named.or_else(|| own.exists().then_some(own))
}

/// Who asks.
fn credentials(
    identity: Option<&Path>,
    secret_file: Option<&Path>,
) -> Result<Credentials, CommandError> {
    let unusable = |error: TrustError| CommandError::Usage(error.to_string());
    let secret_file = match (identity, secret_file) {
        (Some(identity), _) => return Credentials::load_bundle(identity).map_err(unusable),
        (None, Some(secret_file)) => secret_file,
        (None, None) => return Err(CommandError::Usage(
            "the nodes answer those who have the cluster's secret: name it with --secret-file, or an operator's \
             certificate with --identity"
                .into(),
        )),
    };
    let secret = ClusterSecret::load(secret_file).map_err(unusable)?;
    Credentials::issue(&secret, Bearer::Operator).map_err(unusable)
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
    let identity = chosen(matches, arguments.identity.as_deref());
    let secret_file = secret_file(arguments.secret_file.as_deref());
    // What needs no node needs no secret.
    let nodes = || {
        let credentials = credentials(identity, secret_file)?;
        let invocation = Invocation::of(matches);
        Ok(Endpoints::new(
            arguments.endpoints.clone(),
            credentials,
            invocation,
        ))
    };
    match arguments.command {
        Command::Certs(command) => certs::run(nodes, secret_file, output, command).await,
        Command::Init(init) => init::run(&nodes()?, output, init).await,
        Command::Status(status) => status::run(&nodes()?, output, status).await,
        Command::Check => check::run(&nodes()?, output).await,
        Command::Member(command) => member::run(&nodes()?, output, command).await,
        Command::Leader(command) => leader::run(&nodes()?, output, command).await,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_typed_beats_the_environment() {
        // Variables cannot be set safely in a test; a default stands for one.
        let program = Arguments::command().mut_arg("identity", |arg| arg.default_value("other"));
        for (line, wanted) in [
            ("clusterctl status", Some("other")),
            ("clusterctl status --identity mine", Some("mine")),
            (
                "clusterctl status --identity mine --secret-file s",
                Some("mine"),
            ),
            ("clusterctl status --secret-file s", None),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let matches = invocation::read(&program, &words).expect(line);
            let arguments = Arguments::from_arg_matches(&matches).expect(line);
            let chosen = chosen(&matches, arguments.identity.as_deref());
            assert_eq!(chosen, wanted.map(Path::new), "{line}");
        }
    }
}
