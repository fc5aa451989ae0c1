//! Implements `clusterctl backup schedule`, which sets, shows and removes the backup schedule.

use std::time::Duration;

use clap::{Args, Subcommand};
use input::cloud::directory_of;
use input::counted;
use proto::admin::backup_client::BackupClient;
use proto::admin::{BackupScheduleStatus, GetScheduleRequest, ResumeRequest, SetScheduleRequest};
use proto::resource::BackupSchedule;
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::{backlog, values};

const DEFAULT_INTERVAL_MS: u64 = 86_400_000;
const DEFAULT_KEEP: u64 = 7;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the schedule, and wait for its first backup. Exits with 1 if that backup fails. An existing schedule keeps
    /// the options that you omit.
    Set(SetArguments),
    /// Show the schedule, its last backup, its last error, and the backlog of a running backup or verification.
    Status,
    /// Resume the scheduled backups that a restore has paused.
    Resume,
    /// Stop making scheduled backups. Existing backups are kept.
    Remove,
}

#[derive(Debug, Args)]
pub(crate) struct SetArguments {
    /// Backup store: s3://BUCKET/PREFIX, or a directory that every voter has mounted under this path.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Time between two backups. The default is 24h.
    #[arg(long, value_name = "DURATION", value_parser = values::period_ms)]
    every: Option<u64>,
    /// Keep the newest N backups of this cluster, and delete its older backups. Other clusters' backups are not
    /// deleted. The default is 7.
    #[arg(long, value_name = "N", value_parser = super::parse_count)]
    keep: Option<usize>,
    /// Store this shell's AWS_, GOOGLE_ or AZURE_ variables in the cluster, encrypted. Otherwise each node uses its own
    /// environment.
    #[arg(long)]
    store_credentials: bool,
    /// Delete the credentials that --store-credentials stored. Each node then uses its own environment.
    #[arg(long, conflicts_with = "store_credentials")]
    no_store_credentials: bool,
    /// Do not wait for the first backup.
    #[arg(long)]
    no_wait: bool,
}

async fn status(endpoints: &Endpoints) -> Result<BackupScheduleStatus, CommandError> {
    let ask = async || {
        Ok(BackupClient::new(endpoints.connection().await?)
            .get_schedule(client::request(GetScheduleRequest {}))
            .await?
            .into_inner())
    };
    client::insist_through_election(endpoints, ask).await
}

pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let is_status = matches!(command, Command::Status);
    let status = match command {
        Command::Set(arguments) => set(endpoints, arguments).await?,
        Command::Status => status(endpoints).await?,
        Command::Resume => {
            let wanted = client::request(ResumeRequest {
                webhooks: false,
                backups: true,
            });
            client::events(endpoints).await?.resume(wanted).await?;
            status(endpoints).await?
        }
        Command::Remove => {
            client::backup(endpoints)
                .await?
                .set_schedule(client::request(SetScheduleRequest::default()))
                .await?;
            BackupScheduleStatus::default()
        }
    };
    let schedule = status.schedule.as_ref();
    let directory = schedule
        .and_then(|one| directory_of(&one.store))
        .map(str::to_owned);
    let backlogs = if is_status && status.progress.is_some() {
        crate::commands::health::backlogs(endpoints, "backup").await
    } else {
        Vec::new()
    };
    if format == Format::Json {
        backlog::print_json(json!(status), &backlogs);
        return Ok(());
    }
    print(status);
    for one in &backlogs {
        println!("{}", backlog::line(one));
    }
    if let Some(directory) = directory {
        let leader = client::status(endpoints).await?.leader_id;
        let leader = leader
            .map(|id| format!(", now node {id},"))
            .unwrap_or_default();
        println!(
            "the leader{leader} writes to {directory} on its own machine; unless all voters share that directory, the backups \
             are spread over their disks"
        );
    }
    Ok(())
}

async fn set(
    endpoints: &Endpoints,
    arguments: SetArguments,
) -> Result<BackupScheduleStatus, CommandError> {
    input::cloud::require_no_login(arguments.to.as_deref().unwrap_or_default())
        .map_err(|error| CommandError::Usage(error.to_string()))?;
    let known = status(endpoints).await?;
    if arguments.to.is_none() && known.schedule.is_some() && known.progress.is_none() {
        return Err(CommandError::Refused(
            "scheduled backups are paused because the cluster was restored, and this change would resume them; run \
             `clusterctl backup schedule resume` first, or name the store with --to"
                .to_owned(),
        ));
    }
    let old = known
        .schedule
        .or(known.progress.and_then(|progress| progress.schedule));
    let store = arguments.to.or(old.as_ref().map(|old| old.store.clone()));
    let store = store.ok_or_else(|| {
        CommandError::Usage("no backups are scheduled yet, so --to is required".to_owned())
    })?;
    let (interval_ms, keep) = old.map_or((DEFAULT_INTERVAL_MS, DEFAULT_KEEP), |old| {
        (old.interval_ms, old.keep)
    });
    let scheme = store
        .split_once("://")
        .map(|(scheme, _)| scheme)
        .filter(|scheme| *scheme != "file");
    let variables = scheme
        .filter(|_| arguments.store_credentials)
        .map(input::cloud::variables)
        .unwrap_or_default();
    if arguments.store_credentials && variables.is_empty() {
        return Err(CommandError::Usage(
            "--store-credentials found no variables for this store in the environment; set its \
             AWS_, GOOGLE_ or AZURE_ variables, or omit the flag"
                .to_owned(),
        ));
    }
    let request = SetScheduleRequest {
        schedule: Some(BackupSchedule {
            store,
            interval_ms: arguments.every.unwrap_or(interval_ms),
            keep: arguments.keep.map_or(keep, |keep| keep as u64),
        }),
        keeps_variables: !arguments.no_store_credentials,
        variables: variables
            .into_iter()
            .filter(|(name, _)| {
                ["aws_", "google_", "azure_"]
                    .iter()
                    .any(|prefix| name.starts_with(prefix))
            })
            .map(|(name, value)| (name.to_uppercase(), value))
            .collect(),
    };
    let now = client::backup(endpoints)
        .await?
        .set_schedule(client::request(request))
        .await?
        .into_inner();
    if arguments.no_wait {
        return Ok(now);
    }
    await_first_backup(endpoints, now).await
}

/// Polls the schedule until its first backup has been verified or has failed.
async fn await_first_backup(
    endpoints: &Endpoints,
    mut now: BackupScheduleStatus,
) -> Result<BackupScheduleStatus, CommandError> {
    eprintln!(
        "clusterctl: the schedule is set; waiting for its first backup, which continues if you \
         interrupt this command"
    );
    loop {
        match &now.progress {
            None => return Err(CommandError::Refused("the schedule was removed".to_owned())),
            Some(progress) if !progress.error.is_empty() => {
                return Err(CommandError::Refused(format!(
                    "the scheduled backup failed, and the leader keeps trying: {}",
                    progress.error
                )));
            }
            Some(progress) if progress.verified_unix_ms > 0 && progress.missing_blobs > 0 => {
                return Err(CommandError::Refused(format!(
                    "backup {} lacks {} that no node could supply; it has everything else, and the schedule continues",
                    progress.last_id,
                    counted(progress.missing_blobs, "blob")
                )));
            }
            Some(progress) if progress.verified_unix_ms > 0 => return Ok(now),
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
        now = status(endpoints).await?;
    }
}

fn print(status: BackupScheduleStatus) {
    let Some(schedule) = status
        .schedule
        .or_else(|| status.progress.clone()?.schedule)
    else {
        return println!("no backups are scheduled");
    };
    println!(
        "backing up to {} every {}, keeping {}",
        schedule.store,
        output::duration(schedule.interval_ms),
        schedule.keep
    );
    let Some(progress) = status.progress else {
        return println!(
            "PAUSED: this cluster was restored, which pauses scheduled backups; run `backup \
             schedule resume` to resume them"
        );
    };
    if !progress.last_id.is_empty() {
        println!(
            "last backup: {}; the next is due at {}",
            progress.last_id,
            output::moment(progress.last_unix_ms.saturating_add(schedule.interval_ms))
        );
    }
    if progress.missing_blobs > 0 {
        println!(
            "INCOMPLETE: the last backup lacks {}, such as {}",
            counted(progress.missing_blobs, "blob"),
            progress.missing_example
        );
    }
    if progress.verified_unix_ms > 0 {
        println!(
            "last verified: {}",
            output::moment(progress.verified_unix_ms)
        );
    }
    if progress.unpruned_backups > 0 {
        let count = counted(progress.unpruned_backups, "old backup");
        println!("not pruned: {count}, because the store denies deletes");
    }
    if !progress.error.is_empty() {
        println!("FAILING: {}", output::printable(&progress.error));
    }
}
