//! `tests/simulate`: searches for faults, shrinks them, and replays them.

mod child;
mod search;
mod shrink;
mod stored;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Parser};
use simulation::plan::Plan;
use simulation::{edges, generate, mutants};

use crate::search::Search;
use crate::stored::Stored;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs whole clusters on virtual time, under faults that a seed chooses. Exits with 1 on a finding that is not known, and
/// with 2 if it could not run.
#[derive(Parser)]
#[command(name = "tests/simulate", group(ArgGroup::new("mode").required(true)))]
struct Arguments {
    /// Run these seeds
    #[arg(long, group = "mode", value_delimiter = ',', value_name = "N")]
    seed: Vec<u64>,
    /// Run new seeds for this long, on every core
    #[arg(long, group = "mode", value_name = "M", value_parser = clap::value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// Run stored plans. One that names a symptom must show it in one of three runs, and any other must have no finding
    #[arg(long, group = "mode", num_args = 1.., value_name = "FILE")]
    replay: Vec<PathBuf>,
    /// Count the messages and bytes of this many edges: idle, in a failover, and when all return at once
    #[arg(long, group = "mode", value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(edges::EDGES_MAX)))]
    edges: Option<u8>,
    /// Give every node this deliberate bug, and stop after the first run that finds a failure
    #[arg(long, value_name = "NAME", conflicts_with_all = ["replay", "edges"])]
    mutant: Option<String>,
    /// Print a failure's steps as they are, without shrinking them
    #[arg(long)]
    no_shrink: bool,
    /// Also fail on the faults in tests/simulation/known
    #[arg(long)]
    no_known: bool,
    /// Print the nodes' logs, with a filter such as "info" or "warn,autopilot=debug"
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

fn main() -> ExitCode {
    let outcome = if std::env::args_os()
        .nth(1)
        .is_some_and(|first| first == child::FLAG)
    {
        child::serve().map(|()| true)
    } else {
        execute(Arguments::parse())
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("simulate: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Whether everything passed.
fn execute(arguments: Arguments) -> anyhow::Result<bool> {
    if let Some(filter) = &arguments.log {
        tracing_subscriber::EnvFilter::try_new(filter)
            .map_err(|error| anyhow::anyhow!("--log: {error}"))?;
    }
    if let Some(name) = &arguments.mutant {
        mutants::named(name)?;
    }
    if let Some(count) = arguments.edges {
        println!("{}", edges::run(count)?);
        return Ok(true);
    }
    let search = Search {
        known: if arguments.no_known {
            Vec::new()
        } else {
            Stored::known()?
        },
        shrinks: !arguments.no_shrink,
        log: arguments.log,
    };
    let generated = |seed| {
        let plan = Plan {
            mutant: arguments.mutant.clone(),
            ..generate::plan(seed)
        };
        (format!("seed {seed}"), plan)
    };
    if let Some(minutes) = arguments.minutes {
        let first = std::time::UNIX_EPOCH.elapsed()?.as_secs() * 1000;
        search.run(
            (first..).map(generated),
            Some(Duration::from_secs(60) * minutes),
        )
    } else if arguments.replay.is_empty() {
        search.run(arguments.seed.into_iter().map(generated), None)
    } else {
        let stored: Vec<Stored> = arguments
            .replay
            .iter()
            .map(|path| Stored::read(path))
            .collect::<Result<_, _>>()?;
        search.replay(stored)
    }
}
