//! The background job on the leader that creates, verifies and prunes scheduled backups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use access::vault::VaultError;
use async_trait::async_trait;
use metadata::ids::LogIndex;
use metadata::resource::{self, ABSENT, SINGLETON};
use metadata::{log, query};
use proto::resource::{BackupProgress, BackupSchedule};
use runtime::Job;

use super::{Progress, SECRET, Schedule, fresh, has_backups, last_good_ms};
use crate::{Admin, AdminError, Result, deadline};

const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum and maximum delay before a failed backup is retried. The delays are long because each attempt leaves a
/// metadata snapshot in the backup store until the next pruning.
const RETRY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));
const REPEAT_FIRST_MS: u64 = 300_000;
const VERIFY_INTERVAL_MS: u64 = 7 * 86_400_000;

/// Runs `clusterctl backup` commands against this node (see design decision 43).
#[async_trait]
pub trait Runner: Send + Sync + 'static {
    /// Runs the command and returns its JSON output. Dropping the future stops the command.
    async fn run(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
    ) -> std::io::Result<serde_json::Value>;
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Create,
    Verify,
    Prune,
}

/// Returns the backup step that is due, if any. Old backups are not pruned if the latest backup failed verification.
fn due(
    schedule: &BackupSchedule,
    progress: &BackupProgress,
    has_all_blobs: bool,
    now_ms: u64,
) -> Option<Step> {
    let mut pause_ms = schedule.interval_ms;
    if progress.missing_blobs > 0 {
        // Blobs may be missing only because a node or the bucket was down. Repeat the backup early, with exponential
        // backoff.
        let since_ms = progress
            .last_unix_ms
            .abs_diff(progress.incomplete_since_unix_ms);
        pause_ms = pause_ms.min(since_ms.max(REPEAT_FIRST_MS));
    }
    let is_old = now_ms.abs_diff(progress.last_unix_ms) >= pause_ms
        || (progress.awaits_blobs && has_all_blobs);
    if progress.last_id.is_empty() || (is_old && (progress.is_pruned || !progress.error.is_empty()))
    {
        Some(Step::Create)
    } else if progress.is_pruned
        || (!progress.damage.is_empty() && progress.error == progress.damage)
    {
        // A damaged backup is not verified again, because the result would be the same.
        None
    } else if now_ms.abs_diff(progress.verified_unix_ms) >= VERIFY_INTERVAL_MS {
        Some(Step::Verify)
    } else {
        Some(Step::Prune)
    }
}

/// Returns true if the store is a local directory in which no complete backup is found. Its disk is then probably not
/// mounted, and a new backup would be written to the root disk.
fn has_vanished(store: &str, listed: &std::io::Result<serde_json::Value>) -> bool {
    let mut backups = listed.iter().filter_map(|all| all.as_array()).flatten();
    (store.starts_with('/') || store.starts_with("file:"))
        && !backups.any(|one| one["complete"] == true)
}

/// Updates `progress` from the JSON output of `backup create`.
fn note_backup(progress: &mut BackupProgress, made: &serde_json::Value, now_ms: u64) -> Result<()> {
    let id = made["id"].as_str();
    let id =
        id.ok_or_else(|| AdminError::Internal("clusterctl printed no backup ID".to_owned()))?;
    progress.good_unix_ms = last_good_ms(progress);
    (progress.last_id, progress.last_unix_ms, progress.is_pruned) = (id.to_owned(), now_ms, false);
    progress.verified_through.clear();
    progress.missing_blobs = made["missing"].as_array().map_or(0, Vec::len) as u64;
    if progress.missing_blobs == 0 {
        progress.incomplete_since_unix_ms = 0;
    } else if progress.incomplete_since_unix_ms == 0 {
        progress.incomplete_since_unix_ms = now_ms;
    }
    progress.missing_example = made["missing"][0].as_str().unwrap_or_default().to_owned();
    Ok(())
}

/// Updates `progress` from the JSON output of `backup verify --resume-after`. Each run of that command verifies a part
/// of the backup, for a few minutes.
fn note_verification(
    progress: &mut BackupProgress,
    found: &serde_json::Value,
    now_ms: u64,
) -> Result<()> {
    let text = |key: &str| found[key].as_str().unwrap_or_default().to_owned();
    progress.verified_through = text("resume_after");
    if let Some(first) = found["problems"][0].as_str() {
        progress.damage = format!("damage in backup {}: {first:.500}", progress.last_id);
        return Err(AdminError::Precondition(progress.damage.clone()));
    } else if !text("error").is_empty() {
        return Err(AdminError::Precondition(format!(
            "backup verify: {:.500}",
            text("error")
        )));
    } else if progress.verified_through.is_empty() {
        progress.verified_unix_ms = now_ms;
        progress.damage.clear();
    }
    Ok(())
}

impl Admin {
    /// Starts the job that makes scheduled backups while this node is the leader. The job uses the stored schedule, or
    /// `configured` if none is stored.
    pub fn start_backups(&self, runner: Arc<dyn Runner>, configured: Option<BackupSchedule>) {
        let (reader, admin) = (self.clone(), self.clone());
        // When the schedule changes, the job is restarted, which resets its retry backoff.
        let wanted = move || {
            let read = reader.look(|view| {
                Ok((
                    resource::get::<Schedule>(view, SINGLETON)?,
                    resource::get::<Progress>(view, SINGLETON)?,
                ))
            });
            read.map(|read| match read {
                (Some(stored), progress) => Vec::from_iter(
                    progress.map(|_| (stored.revision, (stored.revision, Some(stored.body)))),
                ),
                (None, None) if configured.is_none() => Vec::new(),
                (None, _) => vec![(ABSENT, (ABSENT, configured.clone()))],
            })
        };
        runtime::try_supervise(
            &self.work,
            "watch-backups",
            wanted,
            move |(revision, schedule)| {
                let (admin, runner) = (admin.clone(), runner.clone());
                async move {
                    let longest = schedule.as_ref().map_or(RETRY.0, |schedule| {
                        RETRY.1.min(Duration::from_millis(schedule.interval_ms))
                    });
                    let mut job = Job::new(&admin.work, "backup", "make a backup", INTERVAL)
                        .on_leader(log::leading_original(&admin.log))
                        .retrying(RETRY.0, longest);
                    loop {
                        job.run(admin.back_up(&*runner, revision, schedule.as_ref()))
                            .await;
                    }
                }
            },
        );
    }

    async fn back_up(
        &self,
        runner: &dyn Runner,
        revision: LogIndex,
        schedule: Option<&BackupSchedule>,
    ) -> Result<()> {
        loop {
            let (current, stored) = self
                .read_unchecked(|view| {
                    Ok((
                        resource::get::<Schedule>(view, SINGLETON)?,
                        resource::get::<Progress>(view, SINGLETON)?,
                    ))
                })
                .await?;
            // This task is not cancelled immediately when the schedule changes, so check that the schedule is still
            // current.
            if current.map_or(ABSENT, |current| current.revision) != revision {
                return Ok(());
            }
            let expected = Some(stored.as_ref().map_or(ABSENT, |stored| stored.revision));
            let Some(schedule) = schedule else {
                return Ok(self
                    .log
                    .propose(
                        resource::delete::<Progress>(SINGLETON, expected),
                        "",
                        deadline(),
                    )
                    .await
                    .map(drop)?);
            };
            let (mut progress, mut outcome) =
                (stored.map(|stored| stored.body).unwrap_or_default(), Ok(()));
            let has_all_blobs = progress.awaits_blobs && self.has_all_blobs()?;
            if progress.schedule.as_ref() != Some(schedule) {
                progress = fresh(schedule, Some(&progress), self.now_ms());
            } else if let Some(step) = due(schedule, &progress, has_all_blobs, self.now_ms()) {
                outcome = self.take_step(runner, step, schedule, &mut progress).await;
                progress.error = outcome
                    .as_ref()
                    .err()
                    .map(ToString::to_string)
                    .unwrap_or_default();
            } else {
                return Ok(());
            }
            let is_done = progress.is_pruned;
            self.log
                .propose(
                    resource::put::<Progress>(SINGLETON, progress, expected)?,
                    "",
                    deadline(),
                )
                .await?;
            if is_done || outcome.is_err() {
                return outcome;
            }
        }
    }

    /// Returns true if the backups listed in the store show that this cluster was started from a copy of another
    /// cluster's data directory.
    async fn is_copy(
        &self,
        step: &Step,
        store: &str,
        listed: std::io::Result<serde_json::Value>,
    ) -> Result<bool> {
        match listed {
            listed if has_vanished(store, &listed) => {
                let cause = listed.err().map(|error| format!(" ({error})"));
                Err(AdminError::Precondition(format!(
                    "the directory {store} has none of the earlier backups{}; mount it again, or start anew with `clusterctl \
                     backup create --to {store}`",
                    cause.unwrap_or_default()
                )))
            }
            Ok(listed) => self.is_behind(&listed).await,
            // Listing can fail because the bucket was emptied. That must not prevent new backups.
            Err(_) if *step == Step::Create => Ok(false),
            Err(error) => Err(AdminError::Precondition(error.to_string())),
        }
    }

    async fn take_step(
        &self,
        runner: &dyn Runner,
        step: Step,
        schedule: &BackupSchedule,
        progress: &mut BackupProgress,
    ) -> Result<()> {
        let (variables, store, now_ms) = (self.store_variables()?, &*schedule.store, self.now_ms());
        let failed = |error: std::io::Error| AdminError::Precondition(error.to_string());
        if !progress.is_copy && has_backups(progress) {
            let listed = runner.run(&["list", "--from", store], &variables).await;
            progress.is_copy = self.is_copy(&step, store, listed).await?;
        }
        if progress.is_copy {
            return Err(AdminError::Precondition(format!(
                "{store} has the backups of a cluster of which this one is a copy; set the \
                 schedule again, with another store"
            )));
        }
        match step {
            Step::Create => {
                let had_all_blobs = self.has_all_blobs()?;
                let made = runner
                    .run(&["create", "--to", store, "--allow-missing"], &variables)
                    .await
                    .map_err(failed)?;
                note_backup(progress, &made, now_ms)?;
                progress.awaits_blobs =
                    progress.missing_blobs > 0 && !(had_all_blobs && self.has_all_blobs()?);
                tracing::info!(id = progress.last_id, store, "made a backup");
            }
            Step::Verify => {
                let (id, after) = (&*progress.last_id, &*progress.verified_through);
                let words = [
                    "verify",
                    id,
                    "--from",
                    store,
                    "--load",
                    "--repair",
                    "--resume-after",
                    after,
                ];
                let found = runner.run(&words, &variables).await.map_err(failed)?;
                note_verification(progress, &found, now_ms)?;
            }
            Step::Prune => {
                let cluster = self.look(|view| Ok(query::cluster(view)?))?;
                let id = cluster.map(|one| one.cluster_id).unwrap_or_default();
                let keep = schedule.keep.to_string();
                let words = [
                    "delete",
                    "--keep",
                    &keep,
                    "--cluster",
                    &id,
                    "--from",
                    store,
                    "--if-allowed",
                ];
                let done = runner.run(&words, &variables).await.map_err(failed)?;
                progress.unpruned_backups = done["denied_backups"].as_u64().unwrap_or(0);
                progress.is_pruned = true;
            }
        }
        Ok(())
    }

    fn has_all_blobs(&self) -> Result<bool> {
        self.look(|view| Ok(query::loss(view)? == query::Loss::default()))
    }

    /// Returns true if the store has a backup with this cluster's ID and a log index that this cluster has not reached.
    /// That only happens if this cluster runs on a copied data directory.
    async fn is_behind(&self, listed: &serde_json::Value) -> Result<bool> {
        let (cluster, applied) = self
            .read_unchecked(|view| Ok((query::cluster(view)?, view.applied().0)))
            .await?;
        let id = cluster.map(|cluster| cluster.cluster_id);
        let mut backups = listed.as_array().into_iter().flatten();
        Ok(backups.any(|one| {
            one["cluster_id"].as_str() == id.as_deref() && one["log_index"].as_u64() > Some(applied)
        }))
    }

    fn store_variables(&self) -> Result<BTreeMap<String, String>> {
        let slot = match self.access.vault().get(SECRET) {
            Err(VaultError::NoKey) => return Ok(BTreeMap::new()),
            Ok(slot) if slot.revision == ABSENT => return Ok(BTreeMap::new()),
            slot => slot?,
        };
        let variables = slot
            .value
            .and_then(|json| serde_json::from_slice(&json).ok());
        Ok(variables.ok_or_else(|| VaultError::Unreadable(SECRET.to_owned()))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_verification_stops_pruning_but_not_new_backups() {
        let (schedule, now) = (
            BackupSchedule {
                interval_ms: 1000,
                ..BackupSchedule::default()
            },
            VERIFY_INTERVAL_MS,
        );
        let mut progress = BackupProgress::default();
        let steps = |progress: &BackupProgress| {
            [now, now + 1000].map(|now_ms| due(&schedule, progress, true, now_ms))
        };
        assert_eq!(steps(&progress), [Some(Step::Create), Some(Step::Create)]);
        (progress.last_id, progress.last_unix_ms) = ("one".to_owned(), now);
        assert_eq!(steps(&progress), [Some(Step::Verify), Some(Step::Verify)]);
        progress.error = "corrupt".to_owned();
        assert_eq!(steps(&progress), [Some(Step::Verify), Some(Step::Create)]);
        (progress.error, progress.verified_unix_ms) = (String::new(), now);
        assert_eq!(steps(&progress), [Some(Step::Prune), Some(Step::Prune)]);
        progress.is_pruned = true;
        assert_eq!(steps(&progress), [None, Some(Step::Create)]);
        progress.awaits_blobs = true;
        assert_eq!(steps(&progress), [Some(Step::Create), Some(Step::Create)]);
        assert_eq!(due(&schedule, &progress, false, now), None);
    }

    #[test]
    fn a_verification_resumes_and_does_not_read_a_damaged_backup_again() {
        let (now, schedule) = (
            VERIFY_INTERVAL_MS,
            BackupSchedule {
                interval_ms: 1000,
                ..BackupSchedule::default()
            },
        );
        let mut progress = BackupProgress::default();
        let made = serde_json::json!({"id": "b"});
        note_backup(&mut progress, &made, now).unwrap();
        let verify = |progress: &mut BackupProgress, found: &str| {
            let outcome = note_verification(progress, &found.parse().unwrap(), now);
            progress.error = outcome
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            due(&schedule, progress, true, now)
        };
        let interrupted = r#"{"resume_after": "sha256:a", "error": "down"}"#;
        assert_eq!(verify(&mut progress, interrupted), Some(Step::Verify));
        assert_eq!(progress.verified_through, "sha256:a");
        assert_eq!(verify(&mut progress, r#"{"problems": ["rot"]}"#), None);
        assert_eq!(
            due(&schedule, &progress, true, now + 1000),
            Some(Step::Create)
        );
        note_backup(&mut progress, &made, now).unwrap();
        assert_eq!(
            verify(&mut progress, r#"{"resume_after": "sha256:a"}"#),
            Some(Step::Verify)
        );
        assert!(!progress.damage.is_empty());
        assert_eq!(verify(&mut progress, "{}"), Some(Step::Prune));
        assert!(progress.damage.is_empty());
    }

    #[test]
    fn a_backup_is_good_once_it_is_checked_and_lacks_nothing() {
        let mut progress = BackupProgress::default();
        for (now_ms, missing, is_checked, good_ms) in [
            (1, vec![], true, 1),
            (2, vec!["sha256:a"], true, 1),
            (3, vec![], false, 1),
            (4, vec![], true, 4),
        ] {
            let made = serde_json::json!({"id": "b", "missing": missing});
            note_backup(&mut progress, &made, now_ms).unwrap();
            progress.is_pruned = is_checked;
            assert_eq!(last_good_ms(&progress), good_ms);
        }
    }
}
