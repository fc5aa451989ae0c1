//! Reading everything again: each blob of this node and each manifest in its state, against the digest.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use metadata::ids::RepositoryId;
use metadata::query;
use oci::Digest;
use storage::blob::ScrubProgress;

use super::backlog::Work;
use crate::error::not_stored;
use crate::failpoints::hit;
use crate::{Registry, Result};

/// Blobs between two notes of the progress: what a restart reads again.
const NOTE_BLOBS: usize = 16;

/// What a read counts at least: a disk takes as long to find a few bytes.
const READ_MIN_BYTES: u64 = 64 << 10;

/// Manifests read at once, and their bytes.
const MANIFESTS: usize = 256;
const MANIFESTS_BYTES: usize = 8 << 20;

impl Registry {
    /// Starts a scrub now. If one is running, another follows it, because the running one has already passed some blobs.
    pub fn start_scrub(&self) {
        self.heal.memory().scrub_wanted = true;
        self.heal.scrub_requested.notify_one();
        if let Some(objects) = self.replication.objects() {
            objects.start_scrub();
        }
    }

    /// Scrubs when it is time, from where the last run of this process stopped. Manifests are read after each start as well.
    pub(crate) async fn scrub_if_due(self: &Arc<Self>) -> Result<()> {
        let last = self.blobs.scrub_progress().await.map_err(not_stored)?;
        let is_wanted = std::mem::take(&mut self.heal.memory().scrub_wanted);
        self.heal.memory().scrub = last;
        let interval_ms = self.options.get().heal.scrub_interval.as_millis();
        let pass = next_pass(
            last,
            is_wanted,
            interval_ms,
            self.shutdown.clock().unix_ms(),
        );
        let begins = matches!(&pass, Pass::Due(progress) if progress.after.is_none());
        // What was found in them is forgotten with the process, and the state may be another one since.
        let has_read_manifests = self.heal.memory().has_read_manifests;
        if begins || !has_read_manifests {
            self.scrub_manifests().await?;
            self.heal.memory().has_read_manifests = true;
        }
        match pass {
            Pass::NotDue => Ok(()),
            Pass::Counted(idle) => self.note(idle).await,
            Pass::Due(progress) => self.scrub_blobs(progress).await,
        }
    }

    async fn scrub_blobs(self: &Arc<Self>, mut progress: ScrubProgress) -> Result<()> {
        loop {
            let page = self
                .blobs
                .list(progress.after.as_ref(), NOTE_BLOBS)
                .await
                .map_err(not_stored)?;
            for stat in &page {
                // `scrub status` shows the progress after every blob, but the progress is saved only after each page.
                self.heal.memory().scrub = Some(progress);
                let rate = self.review_scrub(&progress)?;
                let is_fine = self.scrub_blob(&stat.digest, rate).await;
                progress.after = Some(stat.digest);
                progress.blobs += 1;
                progress.bytes += stat.size_bytes;
                progress.bad += u64::from(!is_fine);
            }
            if page.len() < NOTE_BLOBS {
                progress.ended_at_ms = self.shutdown.clock().unix_ms();
            }
            self.note(progress).await?;
            if progress.ended_at_ms > 0 {
                self.heal.report_backlog(Work::Scrub, 0, None);
                tracing::info!(
                    pass = progress.pass,
                    blobs = progress.blobs,
                    bytes = progress.bytes,
                    bad = progress.bad,
                    "scrubbed"
                );
                return Ok(());
            }
        }
    }

    /// Reports the backlog of the pass, and returns the read rate in bytes per second. Both are estimates, because
    /// blobs are added and deleted during the pass, and because the state does not count an edge's cache.
    fn review_scrub(&self, progress: &ScrubProgress) -> Result<u64> {
        let (me, options) = (self.log.node_id(), &self.options.get().heal);
        let held = self.look(|view| query::copies_on(view, me))?.value;
        let due_ms = u128::from(progress.started_at_ms) + options.scrub_interval.as_millis();
        let left_bytes = held.bytes.saturating_sub(progress.bytes);
        self.heal
            .report_backlog(Work::Scrub, left_bytes, u64::try_from(due_ms).ok());
        if options.is_scrub_rate_set {
            return Ok(options.scrub_bytes_per_second);
        }
        let now_ms = self.shutdown.clock().unix_ms();
        let left_blobs = held.blobs.saturating_sub(progress.blobs);
        let needed = needed_rate(
            left_bytes + left_blobs * READ_MIN_BYTES,
            Duration::from_millis(now_ms.saturating_sub(progress.started_at_ms)),
            options.scrub_interval,
        );
        Ok(needed.max(options.scrub_bytes_per_second))
    }

    async fn note(&self, progress: ScrubProgress) -> Result<()> {
        hit("scrub_before_note")?;
        self.heal.memory().scrub = Some(progress);
        self.blobs
            .save_scrub_progress(&progress)
            .await
            .map_err(not_stored)
    }

    async fn scrub_blob(self: &Arc<Self>, digest: &Digest, bytes_per_second: u64) -> bool {
        let pacer = &self.heal.scrub_pacer;
        let pace = |bytes| -> BoxFuture<'_, ()> {
            Box::pin(pacer.take_at(READ_MIN_BYTES.max(bytes), bytes_per_second))
        };
        match self.blobs.verify(digest, &pace).await {
            Ok(verdict) => self.judge(digest, &verdict).await,
            Err(error) => {
                tracing::warn!(%digest, error = %error, "failed to verify a copy");
                false
            }
        }
    }

    /// Manifests are in the state of every node. Bytes that changed there mean that this node's state is damaged, which
    /// no other node can mend: an operator must replace it.
    async fn scrub_manifests(&self) -> Result<()> {
        let mut after: Option<(RepositoryId, Digest)> = None;
        let mut damaged = std::collections::BTreeSet::new();
        loop {
            let page = self
                .look(|view| query::manifest_bodies(view, after, MANIFESTS, MANIFESTS_BYTES))?
                .value;
            let Some(last) = page.last() else {
                // A manifest that an earlier pass found may have been purged, or replaced by a snapshot.
                self.heal.memory().damaged_manifests = damaged;
                return Ok(());
            };
            after = Some((last.repository, last.digest));
            let mut bytes = 0;
            for manifest in &page {
                bytes += manifest.body.len() as u64;
                if Digest::of(manifest.digest.algorithm(), &manifest.body) != manifest.digest {
                    tracing::error!(digest = %manifest.digest, "a manifest in the state of this node is damaged");
                    self.heal.memory().damaged_manifests.insert(manifest.digest);
                    damaged.insert(manifest.digest);
                }
            }
            self.heal.scrub_pacer.take(bytes).await;
        }
    }
}

/// Returns the rate in bytes per second that ends a pass after nine tenths of its interval. The rest is a margin for
/// restarts and new blobs. A pass that has fallen behind spreads its work over at least a twentieth of the interval, so
/// that a node which was off for weeks does not read at an unlimited rate.
fn needed_rate(left_bytes: u64, elapsed: Duration, interval: Duration) -> u64 {
    let time_left = (interval / 10 * 9).saturating_sub(elapsed);
    let time_left_ms = time_left.max(interval / 20).as_millis().max(1);
    u64::try_from(u128::from(left_bytes) * 1000 / time_left_ms).unwrap_or(u64::MAX)
}

/// What a look at the progress says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    NotDue,
    /// A new node has nothing old to read, or the clock was set back: the next pass is due an interval from now.
    Counted(ScrubProgress),
    Due(ScrubProgress),
}

fn next_pass(last: Option<ScrubProgress>, is_wanted: bool, interval_ms: u128, now_ms: u64) -> Pass {
    let next = |pass: u64| {
        Pass::Due(ScrubProgress {
            pass: pass + 1,
            started_at_ms: now_ms,
            ..ScrubProgress::default()
        })
    };
    match last {
        None if is_wanted => next(0),
        None => Pass::Counted(ScrubProgress {
            started_at_ms: now_ms,
            ended_at_ms: now_ms,
            ..ScrubProgress::default()
        }),
        Some(running) if running.ended_at_ms == 0 => Pass::Due(running),
        // The clock was ahead then; without this the next pass could be years away.
        Some(last) if !is_wanted && last.started_at_ms > now_ms => Pass::Counted(ScrubProgress {
            started_at_ms: now_ms,
            ended_at_ms: now_ms,
            ..last
        }),
        Some(last) => {
            let age_ms = u128::from(now_ms.saturating_sub(last.started_at_ms));
            if is_wanted || age_ms >= interval_ms {
                next(last.pass)
            } else {
                Pass::NotDue
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_pass_of_65_terabytes_ends_within_its_interval_even_after_a_pause() {
        let (hour, interval) = (Duration::from_secs(3600), Duration::from_secs(14 * 86_400));
        for (hours_off, peak_mib) in [(0, 57), (120, 94)] {
            let (mut left_bytes, mut peak) = (65_000_000_000_000_u64, 0);
            let mut elapsed = hour * hours_off;
            while left_bytes > 0 {
                let rate = needed_rate(left_bytes, elapsed, interval).max(20 << 20);
                left_bytes = left_bytes.saturating_sub(rate * hour.as_secs());
                (elapsed, peak) = (elapsed + hour, peak.max(rate));
            }
            assert!(elapsed < interval, "{elapsed:?}");
            assert!(peak >> 20 <= peak_mib, "{peak}");
        }
    }

    #[test]
    fn a_pass_begins_when_due_or_asked_for_and_goes_on_after_a_restart() {
        let Pass::Counted(idle) = next_pass(None, false, 100, 1_000) else {
            panic!("a new node has nothing to scrub");
        };
        assert_eq!(next_pass(Some(idle), false, 100, 1_099), Pass::NotDue);
        let Pass::Counted(set_back) = next_pass(Some(idle), false, 100, 1) else {
            panic!("a clock that was set back delays it by an interval at most");
        };
        assert_matches!(next_pass(Some(set_back), false, 100, 101), Pass::Due(_));
        let Pass::Due(first) = next_pass(Some(idle), false, 100, 1_100) else {
            panic!("it is due");
        };
        assert_eq!(
            (first.pass, first.started_at_ms, first.ended_at_ms),
            (1, 1_100, 0)
        );
        let half = ScrubProgress {
            blobs: 7,
            after: Some(Digest::of(oci::Algorithm::Sha256, b"7")),
            ..first
        };
        assert_eq!(next_pass(Some(half), false, 100, 9_999), Pass::Due(half));
        let ended = ScrubProgress {
            ended_at_ms: 1_150,
            ..half
        };
        let Pass::Due(second) = next_pass(Some(ended), true, 100, 1_151) else {
            panic!("it was asked for");
        };
        assert_eq!((second.pass, second.blobs, second.after), (2, 0, None));
    }
}
