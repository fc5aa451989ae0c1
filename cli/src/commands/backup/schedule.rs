//! Implements `clusterctl backup schedule`, which sets, shows and removes the backup schedule.

use std::time::Duration;

use clap::{Args, Subcommand};
use input::cloud::directory_of;
use input::counted;
use proto::admin::{BackupScheduleStatus, GetScheduleRequest, SetScheduleRequest};
use proto::resource::BackupSchedule;
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::{backlog, values};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the schedule, and wait for its first backup. Exits with 1 if that backup fails.
    Set(SetArguments),
    /// Show the schedule, its last backup, its last error, and the backlog of a running backup or verification.
    Status,
    /// Stop making scheduled backups. Existing backups are kept.
    Remove,
}

#[derive(Debug, Args)]
pub(crate) struct SetArguments {
    /// Backup store: s3://BUCKET/PREFIX, or a directory that every voter has mounted under this path.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Time between two backups.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = values::period_ms)]
    every: u64,
    /// Keep the newest N backups of this cluster, and delete its older backups. Other clusters' backups are not
    /// deleted.
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = super::parse_count)]
    keep: usize,
    /// Store this shell's AWS_, GOOGLE_ or AZURE_ variables in the cluster, encrypted. Otherwise each node uses its own
    /// environment.
    #[arg(long)]
    store_credentials: bool,
    /// Do not wait for the first backup.
    #[arg(long)]
    no_wait: bool,
}

async fn status(endpoints: &Endpoints) -> Result<BackupScheduleStatus, CommandError> {
    let ask = async || {
        Ok(client::backup(endpoints)
            .await?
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
    // Reject a URL that contains credentials before sending it, because a node of version 0.4.0 would accept the URL
    // and store the credentials.
    input::cloud::require_no_login(&arguments.to)
        .map_err(|error| CommandError::Usage(error.to_string()))?;
    let scheme = arguments
        .to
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
            store: arguments.to,
            interval_ms: arguments.every,
            keep: arguments.keep as u64,
        }),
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
             schedule set` to resume them"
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
