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
use proto::status::SLICE_VARIABLE;
use runtime::{Job, JobProgress, Live};

use super::steps::{Step, VERIFY_INTERVAL_MS, due, note_backup, note_verification};
use super::{Progress, SECRET, Schedule, fresh, has_backups};
use crate::{Admin, AdminError, Result, deadline};

const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum and maximum delay before a failed backup is retried. The delays are long because each attempt leaves a
/// metadata snapshot in the backup store until the next pruning.
const RETRY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));
/// The maximum duration of one verification run (a slice). A slice lasts for a quarter of the backup interval if that
/// is shorter. A backup that becomes due during a slice waits until the slice ends.
const SLICE_MAX_MS: u64 = 300_000;
const BACKUP: &str = "backup";
const VERIFICATION: &str = "verification";

/// Runs `clusterctl backup` commands against this node (see design decision 43).
#[async_trait]
pub trait Runner: Send + Sync + 'static {
    /// Runs the command and returns its JSON output. Dropping the future stops the command.
    async fn run(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
    ) -> std::io::Result<serde_json::Value>;

    /// Like [`Runner::run`], for `create` and `verify`. It calls `report` each time the command prints its number of
    /// remaining bytes.
    async fn run_reporting(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
        _report: &(dyn Fn(u64) + Send + Sync),
    ) -> std::io::Result<serde_json::Value> {
        self.run(arguments, variables).await
    }
}

/// Returns true if the store is a local directory in which no complete backup is found. Its disk is then probably not
/// mounted, and a new backup would be written to the root disk.
fn has_vanished(store: &str, listed: &std::io::Result<serde_json::Value>) -> bool {
    let mut backups = listed.iter().filter_map(|all| all.as_array()).flatten();
    (store.starts_with('/') || store.starts_with("file:"))
        && !backups.any(|one| one["complete"] == true)
}

/// Runs the next part (slice) of the verification on the newest backup. The backup's metadata is loaded too if this
/// slice starts a new verification pass, or if no earlier slice has loaded this backup.
async fn verify_slice(
    runner: &dyn Runner,
    job: &JobProgress,
    variables: &BTreeMap<String, String>,
    schedule: &BackupSchedule,
    progress: &BackupProgress,
    now_ms: u64,
) -> std::io::Result<serde_json::Value> {
    let (id, after) = (&*progress.last_id, &*progress.verified_through);
    let (mut variables, slice_ms) = (
        variables.clone(),
        SLICE_MAX_MS.min(schedule.interval_ms / 4),
    );
    variables.insert(SLICE_VARIABLE.to_owned(), slice_ms.to_string());
    let mut words = vec!["verify", id, "--from", &schedule.store, "--repair"];
    words.extend(["--resume-after", after]);
    words.extend((after.is_empty() || progress.loaded_id != id).then_some("--load"));
    // Versions before 0.6.0 did not record when a pass started.
    let started_ms = Some(progress.verification_started_unix_ms)
        .filter(|started_ms| *started_ms > 0 && !after.is_empty());
    let due_ms = started_ms.unwrap_or(now_ms) + VERIFY_INTERVAL_MS;
    let report = |left_bytes| job.report_backlog(VERIFICATION, left_bytes, Some(due_ms));
    runner.run_reporting(&words, &variables, &report).await
}

impl Admin {
    /// Starts the job that makes scheduled backups while this node is the leader. The job uses the stored schedule, or
    /// `configured` if none is stored.
    pub fn start_backups(&self, runner: Arc<dyn Runner>, configured: Live<Option<BackupSchedule>>) {
        let (reader, admin) = (self.clone(), self.clone());
        // When the schedule changes, the job is restarted, which resets its retry backoff.
        let wanted = move || {
            let read = reader.look(|view| {
                Ok((
                    resource::get::<Schedule>(view, SINGLETON)?,
                    resource::get::<Progress>(view, SINGLETON)?,
                ))
            });
            let configured = Option::clone(&configured.get());
            let job = read.map(|read| match read {
                (Some(stored), progress) => progress.map(|_| (stored.revision, Some(stored.body))),
                (None, None) if configured.is_none() => None,
                (None, _) => Some((ABSENT, configured)),
            });
            job.map(|job| Vec::from_iter(job.map(|job| (job.clone(), job))))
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
                    let status = job.progress();
                    loop {
                        job.run(admin.back_up(&*runner, &status, revision, schedule.as_ref()))
                            .await;
                    }
                }
            },
        );
    }

    async fn back_up(
        &self,
        runner: &dyn Runner,
        job: &JobProgress,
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
                let delete = resource::delete::<Progress>(SINGLETON, expected);
                return Ok(self.log.propose(delete, "", deadline()).await.map(drop)?);
            };
            let is_paused = self.is_backup_paused(stored.as_ref().map(|stored| &stored.body))?;
            let (mut progress, mut outcome) =
                (stored.map(|stored| stored.body).unwrap_or_default(), Ok(()));
            let mut is_only_verifying = false;
            let has_all_blobs = progress.awaits_blobs && self.has_all_blobs()?;
            if progress.schedule.as_ref() != Some(schedule) {
                progress = BackupProgress {
                    is_paused,
                    ..fresh(schedule, Some(&progress), self.now_ms())
                };
            } else if progress.is_paused {
                return Ok(());
            } else if let Some(step) = due(schedule, &progress, has_all_blobs, self.now_ms()) {
                is_only_verifying = step == Step::Verify && progress.is_pruned;
                outcome = self
                    .take_step(runner, job, step, schedule, &mut progress)
                    .await;
                progress.error = outcome
                    .as_ref()
                    .err()
                    .map(ToString::to_string)
                    .unwrap_or_default();
            } else {
                return Ok(());
            }
            let is_done = progress.is_pruned && progress.verified_through.is_empty();
            let put = resource::put::<Progress>(SINGLETON, progress, expected)?;
            self.log.propose(put, "", deadline()).await?;
            if is_done || outcome.is_err() {
                return outcome;
            } else if is_only_verifying {
                // Report success after each verification slice. A full verification takes days, and the job's status
                // must not show an earlier failure for that long.
                job.succeeded();
            }
        }
    }

    /// A restored cluster starts paused. It may be a drill, whose configuration still names the production store.
    fn is_backup_paused(&self, progress: Option<&BackupProgress>) -> Result<bool> {
        match progress {
            Some(progress) => Ok(progress.is_paused),
            None => self.look(|view| Ok(metadata::lineage::restored_at(view)?.is_some())),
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
        job: &JobProgress,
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
                let due_ms = now_ms.saturating_add(schedule.interval_ms);
                let report = |left_bytes| job.report_backlog(BACKUP, left_bytes, Some(due_ms));
                let words = ["create", "--to", store, "--allow-missing"];
                let made = runner.run_reporting(&words, &variables, &report).await;
                report(0);
                note_backup(progress, &made.map_err(failed)?, now_ms)?;
                progress.awaits_blobs =
                    progress.missing_blobs > 0 && !(had_all_blobs && self.has_all_blobs()?);
                tracing::info!(id = progress.last_id, store, "made a backup");
            }
            Step::Verify => {
                let slice = verify_slice(runner, job, &variables, schedule, progress, now_ms);
                let found = slice.await.map_err(failed)?;
                let noted = note_verification(progress, &found, now_ms);
                if progress.verified_through.is_empty() {
                    job.report_backlog(VERIFICATION, 0, None);
                }
                noted?;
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
        self.look(|view| {
            Ok(query::loss(view)? == query::Loss::default() && query::unfilled(view, 0)?.is_none())
        })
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
