//! Tracks failed reads and writes of the bucket. `clusterctl health` reports each failure until an equivalent request
//! succeeds.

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
/// After a write has failed, it is retried with test writes of the same size. These are the shortest and the longest
/// delay between two such test writes.
const LARGE_RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
const PROBE_MIN_BYTES: u64 = 5;
const PROBE_MAX_BYTES: u64 = 64 << 20;
/// How long a failed write of more than `PROBE_MAX_BYTES` stays reported. No test write is that large, so a test cannot
/// show that the problem is gone. A successful push that is as large as the failed write clears the failure earlier.
const UNTESTED_TIME: Duration = Duration::from_secs(600);
const READS_MAX: usize = 64;

/// The part of the bucket that an object is written to. A store may have different permissions or rules for each part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Folder {
    Blobs,
    Metadata,
    Owner,
}

impl Folder {
    /// Returns the key used for test writes to this folder. Garbage collection and compaction ignore these keys.
    pub(crate) fn probe(self) -> &'static str {
        match self {
            Folder::Blobs => "argosy/blobs/probe",
            Folder::Metadata => "argosy/metadata/probe",
            Folder::Owner => "argosy/probe",
        }
    }
}

struct FailedWrite {
    /// The size of the largest write that failed.
    size_bytes: u64,
    /// True if even the smallest write fails.
    is_outage: bool,
    message: String,
    untested_until: Instant,
    next_probe: Instant,
    backoff: Backoff,
}

#[derive(Default)]
struct Failed {
    writes: BTreeMap<Folder, FailedWrite>,
    /// The blobs that could not be read, each with the byte offset of the failure and the error message.
    reads: BTreeMap<Digest, (u64, String)>,
    /// The error of the latest periodic check, if that check failed to reach the store.
    check: Option<String>,
}

/// A state in which even this node's smallest requests to the store fail. Failures that affect only individual objects,
/// or only large writes, do not count as an outage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// True if reads fail, and false if only writes do.
    pub affects_reads: bool,
    /// The store's error.
    pub message: String,
}

/// The failed bucket requests that are still unresolved. All clones share the same data.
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

    /// Records the outcome of the periodic check.
    pub(crate) fn note_check<T>(&self, outcome: &Result<T>) {
        self.lock().check = match outcome {
            Err(error @ (BucketError::Store(_) | BucketError::Timeout)) => Some(error.to_string()),
            _ => None,
        };
    }

    /// Records a read that failed because of the store itself. Damage to a single object is recorded in the Raft log
    /// instead.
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

/// Returns a payload of random bytes, which the store cannot compress.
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
    /// Returns the outage that this node currently observes. Returns `None` if there is no outage, or if the cluster
    /// does not use the bucket.
    pub fn outage(&self) -> Option<Outage> {
        let outage = {
            let failed = self.failures.lock();
            let write = failed.writes.values().find(|write| write.is_outage);
            Outage {
                affects_reads: failed.check.is_some(),
                message: failed
                    .check
                    .as_ref()
                    .or(write.map(|write| &write.message))?
                    .clone(),
            }
        };
        self.is_in_use().then_some(outage)
    }

    /// Tries a small write to the bucket. When another node has reported an outage, this lets a node that receives no
    /// pushes find out whether the outage affects it too.
    pub async fn test_write(&self) {
        self.check_now.notify_one();
        let outcome = self.probe(Folder::Blobs, PROBE_MIN_BYTES).await;
        let has_failed = self
            .written(Folder::Blobs, PROBE_MIN_BYTES, outcome)
            .is_err();
        if let Some(failed) = self.failures.lock().writes.get_mut(&Folder::Blobs) {
            failed.is_outage = has_failed;
        }
    }

    /// Records whether a write succeeded or failed, and returns `outcome` unchanged.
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
                        is_outage: folder == Folder::Owner,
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

    /// Retries failed reads and writes in the background. The separate job `bucket` reports the failures, so that a
    /// slow retry does not delay the health report.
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
            // The leader rewrites the owner object with every heartbeat, so it needs no test write.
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
                failed.is_outage = !works;
                if !works {
                    // Even a tiny write fails. Assume that the original write failed because of an outage, and not
                    // because of its size.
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

    /// Writes a test object with the same requests that a real write of `size_bytes` would use, and then deletes the
    /// object.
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
        // Ignore a failed delete here. Garbage collection reports whether deletes work.
        drop(promptly(client.objects.delete(&path)).await);
        Ok(())
    }

    /// Retries the failed reads. It stops at the first read that still fails, so that an outage costs only one request.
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
