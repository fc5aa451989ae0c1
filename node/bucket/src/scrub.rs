//! Verifies the bucket's objects against their digests, reading at most a configured number of bytes per month.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::bucket::Scrub;
use metadata::ids::NodeId;
use metadata::resource::{self, SINGLETON};
use metadata::{log, query};
use oci::Digest;
use proto::resource::BucketScrub;
use runtime::{Job, JobProgress, Pacer, Shutdown};
use tokio::time::Instant;

use crate::walk::Walk;
use crate::{Bucket, Result};

const WORK: &str = "scrub of the bucket";
const INTERVAL: Duration = Duration::from_millis(500);
/// The minimum number of bytes that a read is counted as, to account for the overhead of the request.
const READ_MIN_BYTES: u64 = 64 << 10;
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const MONTH_MS: u64 = 30 * 86_400_000;

/// Counts a read against the monthly budget. If the read does not fit, pauses the scrub and returns false. The first
/// object of a month always fits, because an object larger than the budget would otherwise never be read.
fn spend(pass: &mut BucketScrub, bytes: u64, budget_bytes: u64, now_ms: u64) -> bool {
    if now_ms.abs_diff(pass.month_started_unix_ms) >= MONTH_MS {
        (pass.month_started_unix_ms, pass.month_bytes) = (now_ms, 0);
    }
    let total = pass.month_bytes.saturating_add(bytes.max(READ_MIN_BYTES));
    let fits = budget_bytes == 0 || pass.month_bytes == 0 || total <= budget_bytes;
    if fits {
        (pass.month_bytes, pass.resumes_unix_ms) = (total, 0);
    } else {
        pass.resumes_unix_ms = pass.month_started_unix_ms.saturating_add(MONTH_MS);
    }
    fits
}

impl Bucket {
    pub(crate) async fn scrub(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-scrub", "scrub the bucket", INTERVAL)
            .on_leader(log::leading(&self.log));
        let progress = job.progress();
        loop {
            job.run(self.scrub_step(&progress)).await;
        }
    }

    /// Starts or continues a scrub. The progress is saved in the replicated state, so that a new leader can resume the
    /// scrub.
    async fn scrub_step(&self, progress: &JobProgress) -> Result<()> {
        if !self.is_leased() {
            progress.report_backlog(WORK, 0, None);
            return Ok(());
        }
        let last = self.look(|view| resource::get::<Scrub>(view, SINGLETON))?;
        let (last, now_ms) = (last.map(|stored| stored.body), self.clock.unix_ms());
        let requests = self.scrub_requests.load(Ordering::Relaxed);
        let is_requested = requests > 0;
        let mut pass = last.clone().unwrap_or_default();
        let age = Duration::from_millis(now_ms.abs_diff(pass.started_unix_ms));
        if is_requested
            || last.is_none()
            || (pass.ended_unix_ms > 0 && age >= self.upkeep.scrub_interval)
        {
            pass = BucketScrub {
                started_unix_ms: now_ms,
                month_started_unix_ms: pass.month_started_unix_ms,
                month_bytes: pass.month_bytes,
                is_requested,
                ..BucketScrub::default()
            };
        }
        if is_requested {
            self.rewrite_journal().await?;
        }
        if !self.upkeep.scrubs_content && pass.ended_unix_ms == 0 {
            pass.blobs = self.walk(Walk::Request).await?;
            (pass.ended_unix_ms, pass.resumes_unix_ms) = (self.clock.unix_ms(), 0);
        } else if is_requested {
            self.wants_walk.store(true, Ordering::Relaxed);
        }
        self.report_scrub(&pass, progress)?;
        let outcome = self.read_objects(&mut pass).await;
        self.report_scrub(&pass, progress)?;
        if last.as_ref() != Some(&pass) {
            self.propose(resource::put::<Scrub>(SINGLETON, pass, None)?)
                .await?;
        }
        self.scrub_requests.fetch_sub(requests, Ordering::Relaxed);
        outcome
    }

    /// Reports the backlog of the scrub pass. With a monthly budget, the backlog is capped at the rest of this month's
    /// budget, and the pass is never reported as late, because the operator has chosen cost over speed.
    fn report_scrub(&self, pass: &BucketScrub, progress: &JobProgress) -> Result<()> {
        let stored = self.look(|view| query::copies_on(view, NodeId::BUCKET))?;
        let is_running = pass.ended_unix_ms == 0 && pass.resumes_unix_ms == 0;
        let left_bytes = stored.bytes.saturating_sub(pass.bytes);
        let budget_bytes = self.upkeep.scrub_bytes_per_month;
        if !is_running {
            progress.report_backlog(WORK, 0, None);
        } else if budget_bytes > 0 && !pass.is_requested {
            let allowed_bytes = budget_bytes.saturating_sub(pass.month_bytes);
            progress.report_backlog(WORK, left_bytes.min(allowed_bytes), None);
        } else {
            let due_ms = u128::from(pass.started_unix_ms) + self.upkeep.scrub_interval.as_millis();
            progress.report_backlog(WORK, left_bytes, u64::try_from(due_ms).ok());
        }
        Ok(())
    }

    async fn read_objects(&self, pass: &mut BucketScrub) -> Result<()> {
        let (pace, started) = (
            Pacer::new(self.upkeep.scrub_bytes_per_second),
            Instant::now(),
        );
        while pass.ended_unix_ms == 0 && started.elapsed() < SAVE_INTERVAL {
            let (after, now_ms) = (Digest::parse(&pass.after).ok(), self.clock.unix_ms());
            let mut next =
                self.look(|view| query::blobs_of_node(view, NodeId::BUCKET, after.as_ref(), 1))?;
            let Some(digest) = next.pop() else {
                (pass.ended_unix_ms, pass.resumes_unix_ms) = (now_ms, 0);
                break;
            };
            let blob = self.look(|view| query::blob(view, &digest))?;
            let (size_bytes, mut read) = (blob.map_or(0, |blob| blob.size_bytes), pass.clone());
            let budget_bytes = self.upkeep.scrub_bytes_per_month;
            if !pass.is_requested && !spend(&mut read, size_bytes, budget_bytes, now_ms) {
                *pass = read;
                break;
            }
            pace.take(READ_MIN_BYTES).await;
            // Charge the budget only after the read has completed, so that retries during an outage do not use the
            // budget up.
            self.check_object(digest, &pace).await?;
            (read.after, read.blobs) = (digest.to_string(), read.blobs + 1);
            read.bytes += size_bytes;
            *pass = read;
        }
        Ok(())
    }
}
