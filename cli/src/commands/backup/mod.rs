//! `clusterctl backup`: a copy of the whole cluster at one log index, kept in a directory or an object store.
//!
//! ```text
//! blobs/<algorithm>/<first two digits>/<digits>   the blobs, shared by all backups
//! backups/<id>/state                              everything else, as the node streams it
//! backups/<id>/blobs                              which blobs belong to it: lines of digest and size, ascending
//! backups/<id>/backup.json                        what it is, and the checksums of the other two; written last
//! backups/<id>/used-…                             there while somebody makes the backup, or restores it
//! backups/<id>/used-for-fill-…                    exists until a cluster restored from the backup has all blobs
//! deleting                                        there while somebody deletes from the place
//! reserve                                         space for that lock in a full store
//! ```
//! A backup without its `backup.json` does not exist yet, or no more. Nothing is ever changed in place.

mod claim;
mod create;
mod delete;
mod descent;
mod fill;
mod layout;
mod list;
mod lock;
mod merged;
mod owner;
mod place;
mod preflight;
mod reserve;
mod restore;
mod schedule;
mod send;
mod source;
mod verify;

use clap::{Args, Subcommand};
use proto::status::{BACKLOG_VARIABLE, SLICE_VARIABLE};

use crate::client::{CommandError, Endpoints};
use crate::output::Format;

/// Blobs copied at once, unless the operator says otherwise.
const PARALLEL: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a backup while the cluster is serving. Blobs already in the backup store are not copied again.
    Create(CreateArguments),
    /// Manage scheduled backups, which the leader creates, prunes and verifies.
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// List backups, oldest first.
    List(ListArguments),
    /// Verify every byte of backups against their checksums. Exits with 1 if there are problems.
    Verify(VerifyArguments),
    /// Restore a backup as a new cluster, on an empty node running with cluster.wait_for_init. Safe to retry if
    /// interrupted.
    Restore(RestoreArguments),
    /// Copy the blobs that a running cluster lacks from a backup store, after a loss or after a restore that did not fit
    /// on one node. Changes no tag. Safe to retry if interrupted. Exits with 1 if some blobs remain lost.
    Fill(FillArguments),
    /// Print a backup's placement rules as a file for `placement set`.
    Rules(RulesArguments),
    /// Delete backups and the blobs that no other backup references. Safe to retry if interrupted.
    Delete(DeleteArguments),
}

/// The arguments of `backup create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// Backup store: a directory or s3://BUCKET/PREFIX. S3 uses the standard AWS_ variables (AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL).
    #[arg(long, value_name = "URL")]
    to: String,
    /// Skip blobs that have no copy on any node, and record them as missing.
    #[arg(long)]
    allow_missing: bool,
    /// Print the number of remaining bytes to standard error. Used by scheduled backups.
    #[arg(long, hide = true, env = BACKLOG_VARIABLE)]
    report_backlog: bool,
    /// Number of blobs to copy in parallel.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// The arguments of `backup list`.
#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// Backup store: a directory or s3://BUCKET/PREFIX.
    #[arg(long, alias = "to", value_name = "URL")]
    from: String,
}

/// The arguments of `backup verify`.
#[derive(Debug, Args)]
pub(crate) struct VerifyArguments {
    /// Backup ID, or `latest` for the newest complete backup. Defaults to all backups.
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Backup store: a directory or s3://BUCKET/PREFIX.
    #[arg(long, alias = "to", value_name = "URL")]
    from: String,
    /// Also have a node load each backup's metadata into a scratch database, and check its invariants. This
    /// needs an operator's credentials.
    #[arg(long)]
    load: bool,
    /// Replace missing and corrupt blobs with the cluster's copies. This needs an operator's credentials.
    #[arg(long)]
    repair: bool,
    /// Used by scheduled backups: verify the blobs after this digest for a limited time, and report the result as JSON
    /// even on failure.
    #[arg(long, hide = true, value_name = "DIGEST")]
    resume_after: Option<String>,
    /// With `--resume-after`: start no further blobs after this many milliseconds.
    #[arg(long, hide = true, value_name = "MS", env = SLICE_VARIABLE, default_value_t = 300_000)]
    slice_ms: u64,
    /// Print the number of remaining bytes to standard error. Used by scheduled backups.
    #[arg(long, hide = true, env = BACKLOG_VARIABLE)]
    report_backlog: bool,
    /// Number of blobs to verify in parallel.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// The arguments of `backup restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// Backup ID, or `latest` for the newest complete backup. `latest` is refused if the store holds backups of
    /// unrelated or diverged clusters.
    #[arg(value_name = "ID")]
    id: String,
    /// Backup store: a directory or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URL")]
    from: String,
    #[command(flatten)]
    old_secret: crate::old_secret::OldSecret,
    /// Skip and list missing or corrupt blobs instead of failing.
    #[arg(long)]
    allow_missing: bool,
    /// Restore without the placement rules, for example to test a restore. Blobs may then be stored outside the regions
    /// that the rules allowed.
    #[arg(long)]
    drop_placement_rules: bool,
    /// Used by `argosy init --restore`: restore nothing, and list the problems that would prevent a restore on a node
    /// in this region.
    #[arg(long, hide = true, value_name = "REGION")]
    check_for: Option<String>,
    /// With `--check-for`: accept that the backup's CA and stored passwords will be lost.
    #[arg(long, hide = true)]
    new_ca: bool,
    /// Number of blobs to copy in parallel.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// The arguments of `backup fill`.
#[derive(Debug, Args)]
pub(crate) struct FillArguments {
    /// Backup store: a directory or s3://BUCKET/PREFIX. The blobs of all its backups are used.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Copy only the blobs of repositories that match, such as 'prod/*'. Repeatable.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    repos: Vec<String>,
    /// Number of blobs to copy in parallel.
    #[arg(long, value_name = "N", default_value_t = PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
}

/// The arguments of `backup rules`.
#[derive(Debug, Args)]
pub(crate) struct RulesArguments {
    /// Backup ID, or `latest`.
    #[arg(value_name = "ID")]
    id: String,
    /// Backup store: a directory or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URL")]
    from: String,
}

/// The arguments of `backup delete`.
#[derive(Debug, Args)]
pub(crate) struct DeleteArguments {
    /// Backup IDs. An incomplete backup can be deleted unless it is still being created.
    #[arg(value_name = "ID", required_unless_present = "keep")]
    ids: Vec<String>,
    /// Keep the newest N backups and delete the rest, including incomplete backups older than those kept. If the store
    /// has backups of several clusters, such as a restored one, N backups are kept for each cluster.
    #[arg(long, value_name = "N", conflicts_with = "ids", value_parser = parse_count)]
    keep: Option<usize>,
    /// Apply --keep only to the backups of this cluster, as scheduled backups do.
    #[arg(
        long,
        value_name = "CLUSTER_ID",
        requires = "keep",
        conflicts_with = "ids"
    )]
    cluster: Option<String>,
    /// Backup store: a directory or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Show what would be deleted without deleting it.
    #[arg(long)]
    dry_run: bool,
    /// Used by scheduled backups: do not fail if the store denies deletes.
    #[arg(long, hide = true)]
    if_allowed: bool,
}

fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        _ => Err("expected a number of at least 1".into()),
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
        Command::Schedule(command) => schedule::run(&endpoints()?, format, command).await,
        Command::List(arguments) => list::run(format, &arguments.from).await,
        Command::Verify(arguments) => {
            let endpoints = (arguments.load || arguments.repair)
                .then(endpoints)
                .transpose()?;
            verify::run(endpoints.as_ref(), format, arguments).await
        }
        Command::Restore(arguments) if arguments.check_for.is_some() => {
            preflight::for_init(&arguments).await
        }
        Command::Restore(arguments) => restore::run(&endpoints()?, format, arguments).await,
        Command::Fill(arguments) => fill::run(&endpoints()?, format, arguments).await,
        Command::Rules(arguments) => rules(format, &arguments).await,
        Command::Delete(arguments) => delete::run(format, arguments).await,
    }
}

async fn rules(format: Format, arguments: &RulesArguments) -> Result<(), CommandError> {
    let place = place::Place::open(&arguments.from)?;
    let rules = verify::named(&place, &arguments.id).await?.rules;
    match format {
        Format::Json => println!("{:#}", serde_json::json!(rules)),
        Format::Table => print!("{}", rules.to_toml()?),
    }
    Ok(())
}
