//! `clusterctl backup`: a copy of the whole cluster at one log index, kept in a directory or an object store.
//!
//! ```text
//! blobs/<algorithm>/<first two digits>/<digits>   the blobs, shared by all backups
//! backups/<id>/state                              everything else, as the node streams it
//! backups/<id>/blobs                              which blobs belong to it: lines of digest and size, ascending
//! backups/<id>/backup.json                        what it is, and the checksums of the other two; written last
//! backups/<id>/used-…                             there while somebody makes the backup, or restores it
//! deleting                                        there while somebody deletes from the place
//! ```
//! A backup without its `backup.json` does not exist yet, or no more. Nothing is ever changed in place.

mod claim;
mod create;
mod delete;
mod holders;
mod layout;
mod list;
mod lock;
mod place;
mod progress;
mod restore;
mod source;
mod verify;

use clap::{Args, Subcommand};

use crate::client::{CommandError, Endpoints};
use crate::output::Format;

/// Blobs copied at once, unless the operator says otherwise.
const PARALLEL: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a backup. The cluster goes on serving; blobs that are at the place already are not copied again.
    Create(CreateArguments),
    /// List backups, oldest first.
    List(ListArguments),
    /// Read backups again, every byte, and say what is wrong with them. Exit code 1 when something is.
    Verify(VerifyArguments),
    /// Make a new cluster from a backup, on a new node that waits for it (cluster.wait_for_init). May be repeated when
    /// it was interrupted.
    Restore(RestoreArguments),
    /// Print the rules of placement that were in force, as a file that `placement set` takes. A restore leaves them out: the
    /// new cluster may have other regions.
    Rules(RulesArguments),
    /// Delete backups, and the blobs that no other backup needs. May be repeated when it was interrupted.
    Delete(DeleteArguments),
}

/// What is copied, and where to.
#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// A directory, or s3://BUCKET/PREFIX with the usual AWS_ variables (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION, AWS_ENDPOINT_URL).
    #[arg(long, value_name = "URL")]
    to: String,
    /// Go on without blobs of which no node has a copy any more, and note them.
    #[arg(long)]
    allow_missing: bool,
    /// Blobs copied at once.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// Where backups are.
#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// Where they are, as for create --to.
    #[arg(long, value_name = "URL")]
    from: String,
}

/// Which backups, and where they are.
#[derive(Debug, Args)]
pub(crate) struct VerifyArguments {
    /// The backup; without it all of them.
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Where they are, as for create --to.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Blobs read at once.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// Which backup, and where it is.
#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// The backup.
    #[arg(value_name = "ID")]
    id: String,
    /// Where it is, as for create --to.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Restore what is there when blobs are missing or damaged, and list the others.
    #[arg(long)]
    allow_missing: bool,
    /// Blobs copied at once.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// Whose rules, and where it is.
#[derive(Debug, Args)]
pub(crate) struct RulesArguments {
    /// The backup.
    #[arg(value_name = "ID")]
    id: String,
    /// Where it is, as for create --to.
    #[arg(long, value_name = "URL")]
    from: String,
}

/// Which backups go, and where they are.
#[derive(Debug, Args)]
pub(crate) struct DeleteArguments {
    /// The backups. One that is not complete may be among them, unless it is being made.
    #[arg(value_name = "ID", required_unless_present = "keep")]
    ids: Vec<String>,
    /// All but the newest N of each cluster, and what is older than those and not complete.
    #[arg(long, value_name = "N", conflicts_with = "ids", value_parser = parse_count)]
    keep: Option<usize>,
    /// Where they are, as for create --to.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Only say what would be deleted.
    #[arg(long)]
    dry_run: bool,
}

fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        _ => Err("expected a number from 1".into()),
    }
}

/// As many as a node takes at once.
fn parse_parallel(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(number) if (1..=64).contains(&number) => Ok(number),
        _ => Err("expected a number from 1 to 64".into()),
    }
}

/// Runs one of the commands. Those that only look at a place need no node, and no secret of a cluster.
pub(crate) async fn run(
    endpoints: impl FnOnce() -> Result<Endpoints, CommandError>,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Create(arguments) => create::run(&endpoints()?, format, arguments).await,
        Command::List(arguments) => list::run(format, &arguments.from).await,
        Command::Verify(arguments) => verify::run(format, arguments).await,
        Command::Restore(arguments) => restore::run(&endpoints()?, format, arguments).await,
        Command::Rules(arguments) => rules(format, &arguments).await,
        Command::Delete(arguments) => delete::run(format, arguments).await,
    }
}

async fn rules(format: Format, arguments: &RulesArguments) -> Result<(), CommandError> {
    let place = place::Place::open(&arguments.from)?;
    let rules = verify::complete(&place, &arguments.id).await?.rules;
    match format {
        Format::Json => println!("{:#}", serde_json::json!(rules)),
        Format::Table => print!("{}", rules.to_toml()?),
    }
    Ok(())
}
