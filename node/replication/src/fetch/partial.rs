//! Keeps the partial data of transfers that an outage interrupted, so that the next transfer of the same blob can
//! resume.

use std::collections::VecDeque;
use std::time::Duration;

use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use runtime::Job;
use storage::blob::StagedBlob;
use tokio::time::Instant;

use crate::Replication;

/// The minimum size of a partial download that is worth keeping. Smaller ones are discarded and fetched again.
const WORTH_BYTES: u64 = 1 << 20;
const PARTIALS_MAX: usize = 16;
const TTL: Duration = Duration::from_secs(24 * 3600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The partial downloads that are kept for resuming, oldest first.
#[derive(Default)]
pub(super) struct Partials(Mutex<VecDeque<(Digest, StagedBlob, Instant)>>);

impl Partials {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(Digest, StagedBlob, Instant)>> {
        self.0.lock()
    }

    /// Keeps a partial download. Returns a download that the caller must discard: `staged` if it is too small, or the
    /// oldest one if the list is full.
    pub(super) fn keep(&self, digest: Digest, staged: StagedBlob) -> Option<StagedBlob> {
        if staged.len_bytes() < WORTH_BYTES {
            return Some(staged);
        }
        let mut all = self.lock();
        all.push_back((digest, staged, Instant::now()));
        let is_full = all.len() > PARTIALS_MAX;
        all.pop_front_if(|_| is_full).map(|(_, oldest, _)| oldest)
    }

    pub(super) fn take(&self, digest: &Digest) -> Option<StagedBlob> {
        let mut all = self.lock();
        let at = all.iter().position(|(kept, ..)| kept == digest)?;
        all.remove(at).map(|(_, staged, _)| staged)
    }

    fn take_older(&self, age: Duration) -> Option<StagedBlob> {
        let oldest = self
            .lock()
            .pop_front_if(|(.., since)| since.elapsed() >= age);
        oldest.map(|(_, staged, _)| staged)
    }
}

impl Replication {
    pub(super) async fn discard_partials(&self, age: Duration) {
        while let Some(staged) = self.fetches.partials.take_older(age) {
            if let Err(error) = self.blobs.discard(staged).await {
                tracing::warn!(%error, "failed to discard a partial blob");
            }
        }
    }

    pub(crate) async fn expire_partials(&self) {
        let mut job = Job::new(
            &self.shutdown,
            "partial-blobs",
            "expire partial blobs",
            EXPIRY_INTERVAL,
        )
        .delayed();
        loop {
            job.observe(self.discard_partials(TTL)).await;
        }
    }
}
