//! Decides which step of the backup schedule is due, and records the outcome of each step.
//!
//! A full verification (a pass) can take days, so it is split into short runs (slices). Between slices, new backups are
//! made and old ones are pruned. All backups share their blobs, and each backup lists its blobs in digest order. After
//! a new backup, the pass can therefore continue in the new backup's list, from the last digest that was verified.

use proto::resource::{BackupProgress, BackupSchedule};

use super::last_good_ms;
use crate::{AdminError, Result};

const REPEAT_FIRST_MS: u64 = 300_000;
pub(super) const VERIFY_INTERVAL_MS: u64 = 7 * 86_400_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Create,
    Verify,
    Prune,
}

/// Returns the backup step that is due, if any. Old backups are not pruned while any damage is unrepaired.
pub(super) fn due(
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
    let (is_damaged, is_loaded) = (
        !progress.damage.is_empty(),
        progress.loaded_id == progress.last_id,
    );
    // Before the next backup starts, the last backup gets one slice of verification and old backups are pruned, even if
    // the next backup is already due. If one of these steps fails, the next backup does not wait.
    let has_had_turn =
        progress.is_pruned || !progress.error.is_empty() || (is_damaged && is_loaded);
    if progress.last_id.is_empty() || (is_old && has_had_turn) {
        Some(Step::Create)
    } else if !progress.verified_through.is_empty() {
        // If the last step failed, verify the next slice before pruning again. Otherwise, if pruning kept failing, the
        // verification would never continue.
        if is_loaded && !is_damaged && !progress.is_pruned && progress.error.is_empty() {
            Some(Step::Prune)
        } else {
            Some(Step::Verify)
        }
    } else if progress.is_pruned || (is_damaged && progress.error == progress.damage) {
        // A damaged backup is not verified again, because the result would be the same.
        None
    } else if is_damaged || now_ms.abs_diff(progress.verified_unix_ms) >= VERIFY_INTERVAL_MS {
        Some(Step::Verify)
    } else {
        Some(Step::Prune)
    }
}

/// Updates `progress` from the JSON output of `backup create`.
pub(super) fn note_backup(
    progress: &mut BackupProgress,
    made: &serde_json::Value,
    now_ms: u64,
) -> Result<()> {
    let id = made["id"].as_str();
    let id =
        id.ok_or_else(|| AdminError::Internal("clusterctl printed no backup ID".to_owned()))?;
    progress.good_unix_ms = last_good_ms(progress);
    (progress.last_id, progress.last_unix_ms, progress.is_pruned) = (id.to_owned(), now_ms, false);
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
pub(super) fn note_verification(
    progress: &mut BackupProgress,
    found: &serde_json::Value,
    now_ms: u64,
) -> Result<()> {
    let text = |key: &str| found[key].as_str().unwrap_or_default().to_owned();
    if progress.verified_through.is_empty() {
        (
            progress.verification_started_unix_ms,
            progress.is_pass_clean,
        ) = (now_ms, true);
    }
    progress.verified_through = text("resume_after");
    let error = text("error");
    if error.is_empty() {
        progress.loaded_id.clone_from(&progress.last_id);
    }
    if let Some(first) = found["problems"][0].as_str() {
        progress.damage = format!("damage in backup {}: {first:.500}", progress.last_id);
        progress.is_pass_clean = false;
        return Err(AdminError::Precondition(progress.damage.clone()));
    } else if !error.is_empty() {
        return Err(AdminError::Precondition(format!(
            "backup verify: {error:.500}"
        )));
    } else if progress.verified_through.is_empty() {
        if !progress.is_pass_clean && !progress.damage.is_empty() {
            return Err(AdminError::Precondition(progress.damage.clone()));
        }
        progress.verified_unix_ms = now_ms;
        progress.damage.clear();
    }
    Ok(())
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
    fn damage_stops_pruning_until_a_whole_pass_has_found_none() {
        let schedule = BackupSchedule {
            interval_ms: 1000,
            ..BackupSchedule::default()
        };
        let (mut progress, mut now_ms) = (BackupProgress::default(), VERIFY_INTERVAL_MS);
        let (middle, end) = (r#"{"resume_after": "sha256:a"}"#, "{}");
        let rotten = r#"{"resume_after": "sha256:b", "problems": ["rot"]}"#;
        for (pause_ms, step, found, is_damaged) in [
            (0, Step::Create, "", false),
            (0, Step::Verify, middle, false),
            (0, Step::Prune, "", false),
            (0, Step::Verify, rotten, true),
            (0, Step::Verify, middle, true),
            (1000, Step::Create, "", true),
            (1000, Step::Verify, middle, true),
            (0, Step::Create, "", true),
            (0, Step::Verify, end, true),
            (1000, Step::Create, "", true),
            (0, Step::Verify, middle, true),
            (0, Step::Verify, end, false),
            (0, Step::Prune, "", false),
        ] {
            now_ms += pause_ms;
            let found_step = due(&schedule, &progress, true, now_ms);
            assert_eq!(found_step.as_ref(), Some(&step), "{progress:?}");
            let made = serde_json::json!({ "id": now_ms.to_string() });
            progress.is_pruned |= step == Step::Prune;
            let outcome = match step {
                Step::Create => note_backup(&mut progress, &made, now_ms),
                Step::Verify => note_verification(&mut progress, &found.parse().unwrap(), now_ms),
                Step::Prune => Ok(()),
            };
            progress.error = String::from_iter(outcome.err().map(|error| error.to_string()));
            assert_eq!(!progress.damage.is_empty(), is_damaged, "{progress:?}");
        }
    }

    #[test]
    fn a_pruning_that_keeps_failing_does_not_stop_the_verification() {
        let schedule = BackupSchedule {
            interval_ms: 1000,
            ..BackupSchedule::default()
        };
        let mut progress = BackupProgress {
            last_id: "one".to_owned(),
            loaded_id: "one".to_owned(),
            verified_through: "sha256:a".to_owned(),
            ..BackupProgress::default()
        };
        assert_eq!(due(&schedule, &progress, true, 0), Some(Step::Prune));
        progress.error = "the list of an old backup is damaged".to_owned();
        assert_eq!(due(&schedule, &progress, true, 0), Some(Step::Verify));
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
