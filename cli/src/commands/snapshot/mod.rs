//! Defines the subcommands of `clusterctl snapshot`, and `clusterctl import`.

mod export;
pub(crate) mod foreign;
mod import;
mod inspect;
mod keys;
mod list;
mod report;

use std::path::PathBuf;

use archive::{Archive, Identities};
use clap::{Args, Subcommand};

use crate::client::{CommandError, Endpoints};
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a key pair that signs snapshots, or one that encrypts them. Needs no cluster.
    Keygen(keys::Keygen),
    /// Write a signed snapshot of images, or the changes since an earlier one.
    Export(export::Arguments),
    /// Import a snapshot. All its tags appear at once, or none does.
    Import(import::Arguments),
    /// Show what a snapshot contains. Needs no cluster.
    Inspect(Source),
    /// Check a snapshot's signature and every digest, or check one part of a split snapshot. Needs no cluster.
    Verify(inspect::Verify),
    /// List the snapshots that this cluster exported and imported.
    List,
    /// Manage the keys whose snapshots may be imported.
    #[command(subcommand)]
    Trust(keys::Trust),
}

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// The snapshot's tar file or directory. For a split snapshot, the name of its parts without the number.
    snapshot: PathBuf,
    /// File with the age private key, if the snapshot is encrypted.
    #[arg(long, value_name = "FILE")]
    decrypt_with: Option<PathBuf>,
}

impl Source {
    fn open(&self) -> Result<Archive, CommandError> {
        let identities = self
            .decrypt_with
            .as_deref()
            .map(Identities::load)
            .transpose()?;
        Ok(archive::open_snapshot(
            &self.snapshot,
            &identities.unwrap_or_default(),
        )?)
    }
}

fn refused(error: impl ToString) -> CommandError {
    CommandError::Refused(error.to_string())
}

pub(crate) async fn run(
    nodes: impl Fn() -> Result<Endpoints, CommandError>,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Keygen(arguments) => keys::generate(format, &arguments),
        Command::Export(arguments) => Box::pin(export::run(&nodes()?, format, arguments)).await,
        Command::Import(arguments) => Box::pin(import::run(&nodes()?, format, arguments)).await,
        Command::Inspect(source) => inspect::inspect(format, &source),
        Command::Verify(arguments) => inspect::verify(format, &arguments),
        Command::List => list::run(&nodes()?, format).await,
        Command::Trust(command) => keys::trust(&nodes()?, format, command).await,
    }
}
