//! Scheduled backups. Their progress is replicated, so that a new leader can resume where the previous one stopped.

mod copies;
pub(crate) mod resume;
pub(crate) mod secrets;
mod steps;
mod worker;

use access::vault::Vault;
use input::counted;
use metadata::command::{ChangeResources, Command};
use metadata::resource::{self, Invalid, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use proto::admin::{BackupScheduleStatus, Findings, SetScheduleRequest};
use proto::resource::{BackupProgress, BackupSchedule};

use crate::change::Proposal;
use crate::{Admin, AdminError, Principal, Result};

pub use worker::Runner;

pub(crate) const SECRET: &str = "backup-schedule";
const VARIABLES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];
/// The minimum delay before a late backup is reported as overdue. Half the backup interval is used if that is longer.
const LATE_MIN_MS: u64 = 600_000;

metadata::plain_kind! {
    Schedule(BackupSchedule) = "backup-schedule",
    fn summary(schedule: &BackupSchedule) -> String {
        format!("to {} every {} ms, keep {}", schedule.store, schedule.interval_ms, schedule.keep)
    }
}

metadata::plain_kind! {
    /// The progress of scheduled backups. It is excluded from backups, so that a cluster restored as a test does not
    /// write to the production backup store.
    Progress(BackupProgress) = "backup-progress",
    const IS_BOOKKEEPING: bool = true;
}

/// Validates a backup schedule that comes from a request or from the configuration file.
pub fn validate(schedule: &BackupSchedule) -> std::result::Result<(), Invalid> {
    let store = &schedule.store;
    input::cloud::require_no_login(store).map_err(|error| Invalid(error.to_string()))?;
    let is_directory = store.starts_with('/') || store.starts_with("file:///");
    let is_store = is_directory || input::cloud::is_bucket_url(store);
    if !is_store || store.len() > 1024 || store.contains(char::is_control) {
        Err(Invalid("the store must be an absolute path, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX".to_owned()))
    } else if schedule.interval_ms < 1000 || schedule.keep == 0 {
        Err(Invalid(
            "a schedule needs an interval of at least 1s, and must keep at least one backup"
                .to_owned(),
        ))
    } else {
        Ok(())
    }
}

/// Returns the schedule and its progress. A schedule without progress is paused.
pub(crate) fn status(view: &dyn MetadataView) -> Result<BackupScheduleStatus> {
    let schedule = resource::get::<Schedule>(view, SINGLETON)?.map(|stored| stored.body);
    let mut progress = resource::get::<Progress>(view, SINGLETON)?.map(|stored| stored.body);
    let paused = progress.take_if(|progress| progress.is_paused);
    Ok(BackupScheduleStatus {
        schedule: schedule.or(paused.and_then(|paused| paused.schedule)),
        progress,
    })
}

/// Returns the command that resumes the scheduled backups, if a restore has paused them.
pub(crate) fn resumption(view: &dyn MetadataView, now_ms: u64) -> Result<Option<Command>> {
    let BackupScheduleStatus {
        schedule: Some(schedule),
        progress: None,
    } = status(view)?
    else {
        return Ok(None);
    };
    Ok(Some(resource::put::<Progress>(
        SINGLETON,
        fresh(&schedule, None, now_ms),
        None,
    )?))
}

/// Explains why there is no stored schedule to remove.
fn missing_schedule(status: &BackupScheduleStatus) -> AdminError {
    if status.schedule.is_none() && status.progress.is_none() {
        let what = "a backup schedule created with `clusterctl backup schedule set`";
        return AdminError::NotFound(what.to_owned());
    }
    AdminError::Precondition(
        "this schedule comes from the setting `backup`; remove it from the nodes' configuration, and run \
         `clusterctl config unset backup`"
            .to_owned(),
    )
}

fn has_backups(progress: &BackupProgress) -> bool {
    progress.has_earlier_backups || !progress.last_id.is_empty()
}

fn fresh(
    schedule: &BackupSchedule,
    before: Option<&BackupProgress>,
    now_ms: u64,
) -> BackupProgress {
    let before = before.filter(|before| {
        before
            .schedule
            .iter()
            .any(|old| old.store == schedule.store)
    });
    BackupProgress {
        has_earlier_backups: before.is_some_and(has_backups),
        good_unix_ms: before.map_or(0, last_good_ms),
        schedule: Some(schedule.clone()),
        since_unix_ms: now_ms,
        ..BackupProgress::default()
    }
}

/// Returns the start time of the last backup that had no missing blobs and did not fail verification. Returns 0 if
/// there is no such backup.
fn last_good_ms(progress: &BackupProgress) -> u64 {
    if progress.is_pruned && progress.missing_blobs == 0 && progress.damage.is_empty() {
        progress.last_unix_ms
    } else {
        progress.good_unix_ms
    }
}

/// Returns the start time of the last good backup and the backup interval, both in milliseconds, for the metrics.
/// Returns `None` if no schedule is running.
pub fn last_good(view: &dyn MetadataView) -> std::result::Result<Option<(u64, u64)>, ViewError> {
    let progress = resource::get::<Progress>(view, SINGLETON)?.map(|stored| stored.body);
    Ok(progress
        .filter(|progress| !progress.is_paused)
        .and_then(|progress| Some((last_good_ms(&progress), progress.schedule?.interval_ms))))
}

/// Adds health findings for backups that are overdue, incomplete, damaged, paused or not pruned.
///
/// The findings are computed from the replicated state. They therefore also appear if a backup hangs, or if it is
/// interrupted again and again by changes of leader.
pub(crate) fn note_overdue(findings: &mut Findings, status: &BackupScheduleStatus, now_ms: u64) {
    match &status.progress {
        Some(
            progress @ BackupProgress {
                schedule: Some(schedule),
                ..
            },
        ) => {
            findings.cluster_problems.extend((progress.missing_blobs > 0).then(|| {
                format!(
                    "backup {} lacks {} that no node could supply, such as {}; see `clusterctl repair status`", progress.last_id, counted(progress.missing_blobs, "blob"), progress.missing_example)
            }));
            findings
                .cluster_problems
                .extend((!progress.damage.is_empty()).then(|| {
                    format!(
                        "verification found {}; old backups are not deleted until a backup passes \
                         verification",
                        progress.damage
                    )
                }));
            findings
                .cluster_warnings
                .extend((progress.unpruned_backups > 0).then(|| {
                    format!(
                        "the backup store {} denies deletes, so it has {} more than the schedule \
                         should keep. Run `clusterctl backup delete --keep N` with credentials \
                         that allow deletes, or raise the schedule's --keep. This warning is updated \
                         after the next backup",
                        schedule.store,
                        counted(progress.unpruned_backups, "backup")
                    )
                }));
            let age_ms = now_ms.saturating_sub(progress.last_unix_ms.max(progress.since_unix_ms));
            if age_ms.saturating_sub(schedule.interval_ms)
                > LATE_MIN_MS.max(schedule.interval_ms / 2)
            {
                findings.cluster_problems.push(format!(
                    "the backup to {} is overdue; see `clusterctl backup schedule status`",
                    schedule.store
                ));
            }
        }
        _ if status.schedule.is_some() => findings.cluster_warnings.push(
            "scheduled backups are paused because the cluster was restored; run `clusterctl \
             backup schedule resume` unless this is a drill"
                .to_owned(),
        ),
        _ => {}
    }
}

impl Admin {
    /// Returns the backup schedule and its progress.
    #[crate::boxed]
    pub async fn backup_schedule(&self, principal: &Principal) -> Result<BackupScheduleStatus> {
        self.read(principal, status).await
    }

    /// Returns true if credentials are stored. Fails if they are for another bucket than the request's.
    fn has_variables_for(
        &self,
        view: &dyn MetadataView,
        request: &SetScheduleRequest,
    ) -> Result<bool> {
        let bucket =
            |schedule: &BackupSchedule| Vec::from_iter(schedule.store.split('/').take(3)).join("/");
        let (old, new) = (
            status(view)?.schedule.as_ref().map(bucket),
            request.schedule.as_ref().map(bucket),
        );
        let is_stored = self
            .access
            .vault()
            .get(SECRET)
            .is_ok_and(|slot| slot.value.is_some());
        if is_stored && old != new {
            return Err(AdminError::Precondition(
                "the stored credentials are for another backup store; pass --store-credentials to replace them, or \
                 --no-store-credentials to delete them".to_owned(),
            ));
        }
        Ok(is_stored)
    }

    /// Sets or removes the schedule. The first backup starts at once.
    #[crate::boxed]
    pub async fn set_backup_schedule(
        &self,
        principal: &Principal,
        request: &SetScheduleRequest,
    ) -> Result<BackupScheduleStatus> {
        let is_variable = |name: &String| VARIABLES.iter().any(|prefix| name.starts_with(prefix));
        if !request.variables.keys().all(is_variable) {
            return Err(Invalid(format!(
                "only environment variables whose names start with {} can be stored",
                VARIABLES.join(", ")
            ))
            .into());
        }
        self.change(principal, |view| {
            let last = match &request.schedule {
                Some(schedule) => {
                    validate(schedule)?;
                    let puts = vec![
                        resource::put_command::<Schedule>(SINGLETON, schedule.clone(), None)?,
                        resource::put_command::<Progress>(
                            SINGLETON,
                            fresh(schedule, status(view)?.progress.as_ref(), self.now_ms()),
                            None,
                        )?,
                    ];
                    Command::ChangeResources(ChangeResources {
                        puts,
                        deletes: Vec::new(),
                    })
                }
                None if resource::get::<Schedule>(view, SINGLETON)?.is_some() => {
                    resource::delete::<Schedule>(SINGLETON, None)
                }
                None => return Err(missing_schedule(&status(view)?)),
            };
            if request.keeps_variables
                && request.variables.is_empty()
                && self.has_variables_for(view, request)?
            {
                return Ok(Proposal {
                    last: Some(last),
                    ..Proposal::default()
                });
            }
            let secret = if request.variables.is_empty() {
                Vault::delete_command(SECRET)
            } else {
                self.access.vault().put_command(
                    SECRET,
                    serde_json::json!(request.variables).to_string().as_bytes(),
                    None,
                )?
            };
            Ok(Proposal {
                last: Some(last),
                ..Proposal::from(vec![secret])
            })
        })
        .await?;
        self.look(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daily_backup_is_overdue_after_a_day_and_a_half() {
        let schedule = Some(BackupSchedule {
            interval_ms: 86_400_000,
            ..BackupSchedule::default()
        });
        let progress = Some(BackupProgress {
            schedule: schedule.clone(),
            last_unix_ms: 1000,
            ..BackupProgress::default()
        });
        let status = BackupScheduleStatus { schedule, progress };
        let problems = [0, 129_601_000, 129_601_001].map(|now_ms| {
            let mut findings = Findings::default();
            note_overdue(&mut findings, &status, now_ms);
            findings.cluster_problems.len()
        });
        assert_eq!(problems, [0, 0, 1]);
    }
}
