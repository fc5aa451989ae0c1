//! The backup schedule, with a runner that records its commands.

use std::collections::BTreeMap;
use std::sync::Mutex;

use fixture::DAY;
use proto::admin::SetScheduleRequest;
use proto::resource::BackupSchedule;
use serde_json::{Value, json};

use super::*;
use crate::backups::Runner;

#[derive(Default)]
struct Recorder {
    commands: Mutex<Vec<String>>,
    failing: Mutex<&'static str>,
}

/// A store whose verification takes one slice of a second for each of its terabytes.
struct Large {
    terabytes: u64,
    commands: Mutex<Vec<String>>,
}

#[async_trait]
impl Runner for Large {
    async fn run(&self, words: &[&str], _: &BTreeMap<String, String>) -> std::io::Result<Value> {
        if words[0] == "list" {
            return Ok(json!([{ "complete": true }]));
        }
        let mut commands = self.commands.lock().unwrap();
        commands.push(words[0].to_owned());
        Ok(json!({ "id": commands.len().to_string() }))
    }

    async fn run_reporting(
        &self,
        words: &[&str],
        variables: &BTreeMap<String, String>,
        report: &(dyn Fn(u64) + Send + Sync),
    ) -> std::io::Result<Value> {
        let Some(at) = words.iter().position(|word| *word == "--resume-after") else {
            return self.run(words, variables).await;
        };
        let done = words[at + 1].parse().unwrap_or(0);
        report((self.terabytes - done) << 40);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let load = if words.contains(&"--load") {
            "load and "
        } else {
            ""
        };
        let command = format!("{load}verify {done}");
        self.commands.lock().unwrap().push(command);
        let next = Some(done + 1).filter(|next| *next < self.terabytes);
        Ok(json!({ "resume_after": next.map(|next| next.to_string()) }))
    }
}

#[async_trait]
impl Runner for Recorder {
    async fn run(
        &self,
        arguments: &[&str],
        _: &BTreeMap<String, String>,
    ) -> std::io::Result<Value> {
        let command = arguments[0];
        if command == "list" {
            let is_mounted = *self.failing.lock().unwrap() != "mount";
            return Ok(json!(Vec::from_iter(
                is_mounted.then(|| json!({ "complete": true }))
            )));
        }
        self.commands.lock().unwrap().push(command.to_owned());
        if command == *self.failing.lock().unwrap() {
            return Err(std::io::Error::other("the store is broken"));
        }
        let lacks_blob = *self.failing.lock().unwrap() == "blob";
        Ok(json!({ "id": "an ID", "missing": Vec::from_iter(lacks_blob.then_some("sha256:a")) }))
    }
}

struct Daily {
    fixture: Fixture,
    admin: Admin,
    runner: Arc<Recorder>,
}

impl Daily {
    async fn start(failing: &'static str) -> Daily {
        let (fixture, runner) = (Fixture::default(), Arc::new(Recorder::default()));
        *runner.failing.lock().unwrap() = failing;
        let admin = start(&fixture);
        admin.start_backups(runner.clone(), None.into());
        let request = SetScheduleRequest {
            schedule: Some(BackupSchedule {
                store: "/backups".to_owned(),
                interval_ms: DAY.as_secs() * 1000,
                keep: 7,
            }),
            ..SetScheduleRequest::default()
        };
        admin.set_backup_schedule(OPERATOR, &request).await.unwrap();
        Daily {
            fixture,
            admin,
            runner,
        }
    }

    /// The commands of the minute after `time` has passed. Retries count once.
    async fn after(&self, time: Duration) -> String {
        self.fixture.jump(time);
        self.fixture.pass(60).await;
        let mut commands = std::mem::take(&mut *self.runner.commands.lock().unwrap());
        commands.dedup();
        commands.join(" ")
    }

    async fn is_overdue(&self) -> bool {
        self.has_problem("overdue").await
    }

    async fn has_failed_job(&self) -> bool {
        let findings = self.admin.findings(&self.fixture.registry()).await.unwrap();
        findings.jobs.iter().any(|job| job.failures > 0)
    }

    async fn has_problem(&self, text: &str) -> bool {
        let findings = self.admin.findings(&self.fixture.registry()).await.unwrap();
        findings
            .cluster_problems
            .iter()
            .any(|problem| problem.contains(text))
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_is_made_each_day_and_verified_each_week() {
    let daily = Daily::start("").await;
    assert_eq!(daily.after(Duration::ZERO).await, "create verify delete");
    for _ in 1..7 {
        assert_eq!(daily.after(DAY / 2).await, "");
        assert_eq!(daily.after(DAY / 2).await, "create delete");
    }
    assert_eq!(daily.after(DAY).await, "create verify delete");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_pruned_until_a_backup_has_verified() {
    let daily = Daily::start("verify").await;
    assert_eq!(daily.after(Duration::ZERO).await, "create verify");
    let status = daily.admin.backup_schedule(OPERATOR).await.unwrap();
    assert_eq!(status.progress.unwrap().error, "the store is broken");
    assert!(daily.has_failed_job().await);
    *daily.runner.failing.lock().unwrap() = "";
    daily.fixture.jump(DAY);
    // The back-off is random, and can be nearly three minutes by now.
    daily.fixture.pass(180).await;
    assert_eq!(daily.after(Duration::ZERO).await, "create verify delete");
    assert!(!daily.has_failed_job().await);
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_makes_backups_and_a_missed_one_fails_health() {
    let daily = Daily::start("").await;
    daily.after(Duration::ZERO).await;
    daily.fixture.images.log.set_leader(NodeId(2));
    assert_eq!(daily.after(DAY).await, "");
    assert!(!daily.is_overdue().await);
    assert_eq!(daily.after(DAY).await, "");
    assert!(daily.is_overdue().await);
    daily.fixture.images.log.set_leader(NodeId(1));
    assert_eq!(daily.after(Duration::ZERO).await, "create delete");
    assert!(!daily.is_overdue().await);
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_has_vanished_is_not_made_anew() {
    let daily = Daily::start("").await;
    assert_eq!(daily.after(Duration::ZERO).await, "create verify delete");
    *daily.runner.failing.lock().unwrap() = "mount";
    assert_eq!(daily.after(2 * DAY).await, "");
    assert!(daily.is_overdue().await);
    let changed = SetScheduleRequest {
        schedule: daily
            .admin
            .backup_schedule(OPERATOR)
            .await
            .unwrap()
            .schedule,
        ..SetScheduleRequest::default()
    };
    daily
        .admin
        .set_backup_schedule(OPERATOR, &changed)
        .await
        .unwrap();
    assert_eq!(daily.after(DAY).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_backup_without_some_blob_fails_health_until_a_later_one_has_it() {
    let daily = Daily::start("blob").await;
    assert_eq!(daily.after(Duration::ZERO).await, "create verify delete");
    assert!(daily.has_problem("lacks 1 blob ").await);
    let minutes = |count: u64| Duration::from_secs(60 * count);
    for (pause, commands) in [(5, "create delete"), (6, "create delete"), (6, "")] {
        assert_eq!(daily.after(minutes(pause)).await, commands);
    }
    *daily.runner.failing.lock().unwrap() = "";
    assert_eq!(daily.after(minutes(10)).await, "create delete");
    assert!(!daily.has_problem("lacks").await);
    assert_eq!(daily.after(minutes(600)).await, "");
}

#[tokio::test(start_paused = true)]
async fn backups_and_pruning_continue_between_the_slices_of_a_verification() {
    let fixture = Fixture::default();
    let runner = Arc::new(Large {
        terabytes: 6,
        commands: Mutex::default(),
    });
    let schedule = BackupSchedule {
        store: "/backups".to_owned(),
        interval_ms: DAY.as_secs() * 1000,
        keep: 7,
    };
    let admin = start(&fixture);
    admin.start_backups(runner.clone(), Some(schedule).into());
    while runner.commands.lock().unwrap().len() < 4 {
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let findings = admin.findings(&fixture.registry()).await.unwrap();
    let backlogs = Vec::from_iter(findings.jobs.iter().flat_map(|job| &job.backlogs));
    assert_eq!(
        (&*backlogs[0].work, backlogs[0].left_bytes),
        ("verification", 4 << 40)
    );
    fixture.jump(DAY);
    fixture.pass(60).await;
    assert_eq!(
        runner.commands.lock().unwrap().join(", "),
        "create, load and verify 0, delete, verify 1, verify 2, create, load and verify 3, \
         delete, verify 4, verify 5"
    );
    let findings = admin.findings(&fixture.registry()).await.unwrap();
    assert!(findings.jobs.iter().all(|job| job.backlogs.is_empty()));
}
