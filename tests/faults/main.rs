//! Faults on real nodes: clients that record what was acknowledged, a nemesis that breaks things, and checks of what
//! is left. Started by `tests/chaos`, `tests/soak` and `tests/failpoints`.

mod chaos;
mod checks;
mod client;
mod cluster;
mod collection;
mod failpoints;
mod guard;
mod history;
mod http;
mod nemesis;
mod outside;
mod proxy;
mod report;
mod run;
mod secure;
mod soak;
mod wide;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(name = "faults", about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// All kinds of faults under a mixed load.
    Chaos(chaos::Arguments),
    /// Every failpoint, with an error, a full disk, a panic and a delay.
    Failpoints(failpoints::Arguments),
    /// Pushes, deletes and kills while garbage is collected all the time.
    Soak(soak::Arguments),
}

impl Command {
    /// Where the directory of the run is made.
    fn parent(&self) -> PathBuf {
        let parent = match self {
            Command::Chaos(arguments) => &arguments.dir,
            Command::Failpoints(arguments) => &arguments.dir,
            Command::Soak(arguments) => &arguments.dir,
        };
        parent.clone().unwrap_or_else(std::env::temp_dir)
    }
}

fn work(command: &Command) -> Result<ExitCode> {
    if !guard::is_run()? {
        return guard::run(&command.parent());
    }
    let is_good = match command {
        Command::Chaos(arguments) => chaos::run(arguments),
        Command::Failpoints(arguments) => failpoints::run(arguments),
        Command::Soak(arguments) => soak::run(arguments),
    };
    Ok(match is_good? {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

fn main() -> ExitCode {
    match work(&Arguments::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("faults: {error:#}");
            println!("0 passed, 1 failed");
            ExitCode::FAILURE
        }
    }
}
