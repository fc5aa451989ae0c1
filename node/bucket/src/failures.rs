//! Real reads and writes that have failed. Each stays in `health` until a request that tests the same has succeeded.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use object_store::{ObjectStoreExt as _, PutPayload};
use objects::Failure;
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use runtime::{Backoff, Job, Shutdown};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::upload::PART_BYTES;
use crate::{Bucket, BucketError, Result, keys, promptly};

const INTERVAL: Duration = Duration::from_secs(60);
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// Between two probes of a layer's size.
const LARGE_RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
const PROBE_MIN_BYTES: u64 = 5;
const PROBE_MAX_BYTES: u64 = 64 << 20;
/// How long the failure of a larger blob counts, unless such a push succeeds.
const UNTESTED_TIME: Duration = Duration::from_secs(600);
const READS_MAX: usize = 64;

/// Where an object is written. A store may have other permissions or rules for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Folder {
    Blobs,
    Metadata,
    Owner,
}

impl Folder {
    /// No walk and no compaction takes these for their own.
    pub(crate) fn probe(self) -> &'static str {
        match self {
            Folder::Blobs => "argosy/blobs/probe",
            Folder::Metadata => "argosy/metadata/probe",
            Folder::Owner => "argosy/probe",
        }
    }
}

struct FailedWrite {
    /// Of the largest that failed.
    size_bytes: u64,
    message: String,
    untested_until: Instant,
    next_probe: Instant,
    backoff: Backoff,
}

#[derive(Default)]
struct Failed {
    writes: BTreeMap<Folder, FailedWrite>,
    /// With the offset at which each failed.
    reads: BTreeMap<Digest, (u64, String)>,
}

/// Clones share everything.
#[derive(Clone, Default)]
pub(crate) struct Failures {
    failed: Arc<Mutex<Failed>>,
    retry_now: Arc<Notify>,
}

impl Failures {
    fn lock(&self) -> MutexGuard<'_, Failed> {
        self.failed.lock()
    }

    pub(crate) fn require_none(&self) -> Result<()> {
        let failed = self.lock();
        let writes = failed.writes.values().map(|write| &write.message);
        let mut all = writes.chain(failed.reads.values().map(|(_, message)| message));
        all.next()
            .map_or(Ok(()), |first| Err(BucketError::Failing(first.clone())))
    }

    /// For a failure of the store. Damage to the object is recorded in the log instead.
    pub(crate) fn note_read(&self, digest: Digest, offset_bytes: u64, error: &object_store::Error) {
        let message = format!("failed to read {digest}: {}", objects::describe(error));
        let reads = &mut self.lock().reads;
        if reads.is_empty() {
            self.retry_now.notify_one();
        }
        if reads.len() < READS_MAX || reads.contains_key(&digest) {
            reads.insert(digest, (offset_bytes, message));
        }
    }
}

/// Bytes that a store cannot compress.
pub(crate) fn filler(size_bytes: u64) -> PutPayload {
    const BLOCK_BYTES: usize = 1 << 20;
    static BLOCK: LazyLock<Bytes> = LazyLock::new(|| {
        let mut block = vec![0; BLOCK_BYTES];
        rand::fill(&mut block[..]);
        block.into()
    });
    let size_bytes = usize::try_from(size_bytes).unwrap_or(BLOCK_BYTES);
    let starts = (0..size_bytes).step_by(BLOCK_BYTES);
    starts
        .map(|start| BLOCK.slice(..BLOCK_BYTES.min(size_bytes - start)))
        .collect()
}

impl Bucket {
    /// Takes note of how a write ended, and returns its outcome.
    pub(crate) fn written<T>(
        &self,
        folder: Folder,
        size_bytes: u64,
        outcome: Result<T>,
    ) -> Result<T> {
        let writes = &mut self.failures.lock().writes;
        match &outcome {
            Ok(_) => writes.retain(|at, failed| *at != folder || failed.size_bytes > size_bytes),
            Err(error @ (BucketError::Store(_) | BucketError::Timeout)) => {
                let now = Instant::now();
                let failed = writes.entry(folder).or_insert_with(|| {
                    self.failures.retry_now.notify_one();
                    self.check_now.notify_one();
                    FailedWrite {
                        size_bytes,
                        message: String::new(),
                        untested_until: now,
                        next_probe: now,
                        backoff: Backoff::new(LARGE_RETRY.0, LARGE_RETRY.1),
                    }
                });
                failed.size_bytes = failed.size_bytes.max(size_bytes);
                failed.message = match folder {
                    Folder::Blobs => {
                        format!("failed to write a blob of {size_bytes} bytes: {error}")
                    }
                    Folder::Metadata => format!("failed to write the metadata: {error}"),
                    Folder::Owner => format!("failed to write the heartbeat: {error}"),
                };
                if size_bytes > PROBE_MAX_BYTES {
                    failed.untested_until = now + UNTESTED_TIME;
                }
                if folder != Folder::Blobs && error.is_full() {
                    self.reserve.ask_for_room();
                }
            }
            Err(_) => {}
        }
        outcome
    }

    /// The job `bucket` reports the failures, so that a long probe delays no verdict.
    pub(crate) async fn retry(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-retry", "repeat a failed request", INTERVAL)
            .woken_by(self.failures.retry_now.clone())
            .advisory(true);
        let mut backoff = Backoff::new(RETRY.0, RETRY.1);
        loop {
            job.observe(async {
                self.check_now.notify_one();
                tokio::join!(self.retry_writes(), self.retry_reads());
            })
            .await;
            if self.failures.require_none().is_ok() {
                backoff.reset();
                self.check_now.notify_one();
            } else {
                job.run_next_in(backoff.next_delay());
            }
        }
    }

    async fn retry_writes(&self) {
        let folders = Vec::from_iter(self.failures.lock().writes.keys().copied());
        for folder in folders {
            // The leader repeats the real write.
            let is_repeated = folder == Folder::Owner && self.log.is_leader() && self.is_leased();
            if !is_repeated {
                self.retry_write(folder).await;
            }
        }
    }

    async fn retry_write(&self, folder: Folder) {
        let works = self.probe(folder, PROBE_MIN_BYTES).await.is_ok();
        let now = Instant::now();
        let due = self
            .failures
            .lock()
            .writes
            .get_mut(&folder)
            .and_then(|failed| {
                if !works {
                    // An outage explains the failure, whatever the size was.
                    failed.untested_until = now;
                }
                let is_due = works && now >= failed.next_probe.max(failed.untested_until);
                is_due.then_some(failed.size_bytes)
            });
        let Some(size_bytes) = due else { return };
        let outcome = self.probe(folder, size_bytes.min(PROBE_MAX_BYTES)).await;
        if outcome.is_ok() {
            drop(self.written(folder, size_bytes, outcome));
        } else if let Some(failed) = self.failures.lock().writes.get_mut(&folder) {
            failed.next_probe = Instant::now() + failed.backoff.next_delay();
        }
    }

    /// Writes an object as a blob of that size is written, and deletes it.
    pub(crate) async fn probe(&self, folder: Folder, size_bytes: u64) -> Result<()> {
        let (client, path) = (&self.store.client, self.store.path(folder.probe()));
        if size_bytes <= PROBE_MIN_BYTES {
            promptly(client.objects.put(&path, filler(size_bytes))).await?;
        } else if size_bytes <= PART_BYTES || folder != Folder::Blobs {
            client.objects.put(&path, filler(size_bytes)).await?;
        } else {
            let id = client.multipart.create_multipart(&path).await?;
            let upload = async {
                let mut parts = Vec::new();
                for number in 0..size_bytes.div_ceil(PART_BYTES) {
                    let part = filler(PART_BYTES.min(size_bytes - number * PART_BYTES));
                    let sent = client.multipart.put_part(&path, &id, parts.len(), part);
                    parts.push(sent.await?);
                }
                client.multipart.complete_multipart(&path, &id, parts).await
            };
            if let Err(error) = upload.await {
                drop(promptly(client.multipart.abort_multipart(&path, &id)).await);
                return Err(error.into());
            }
        }
        // Deletes are judged by the garbage.
        drop(promptly(client.objects.delete(&path)).await);
        Ok(())
    }

    /// Stops at the first that still fails, so that an outage costs one read.
    async fn retry_reads(&self) {
        let first = || {
            let failed = self.failures.lock();
            let (digest, (offset_bytes, _)) = failed.reads.first_key_value()?;
            Some((*digest, *offset_bytes))
        };
        while let Some((digest, offset_bytes)) = first() {
            if let Ok(Some(object)) = self.look(|view| keys::locate(view, &digest)) {
                let path = self.store.path(&object.key);
                let offset_bytes = offset_bytes.min(object.size_bytes.saturating_sub(1));
                match self.store.client.read(&path, offset_bytes).await {
                    Ok(_) => {}
                    Err(error) if Failure::of(&error).is_of_object() => {
                        self.suspects.add(digest, object.key);
                    }
                    Err(error) => return self.failures.note_read(digest, offset_bytes, &error),
                }
            }
            self.failures.lock().reads.remove(&digest);
        }
    }
}
