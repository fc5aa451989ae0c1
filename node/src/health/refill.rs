//! Keeps a node that lacks its blobs from reporting ready too early. Otherwise, automation that waits for the readiness
//! probe could replace the next machine while that machine has the last copies of some blobs.

use std::sync::Arc;
use std::time::Duration;

use consensus::RaftNode;
use metadata::log::{self, MetadataLog as _};
use metadata::query;
use metadata::view::ViewError;
use parking_lot::Mutex;
use registry::Registry;
use replication::Replication;
use runtime::{Job, Shutdown};
use storage::blob::BlobStore;
use storage::error::BlobError;

use super::survey::Survey;

/// The name under which the [`Stage`] is saved as a note in the blob store.
const NOTE: &str = "refill";
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(4));
const CATCH_UP_POLL: Duration = Duration::from_millis(50);

/// The stage is saved, so that a restart cannot end it early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The node's copies count, and it waits for nothing.
    Passed = 0,
    /// The node started empty outside Kubernetes, and does not know yet whether it replaces an earlier node.
    New = 1,
    /// The node's copies count, and it waits until every blob has two copies that count.
    Refilling = 2,
    /// The directory is an accepted copy, so the metadata may record blobs that it lacks.
    Copied = 3,
    /// The disk has lost blobs that the metadata may still record.
    Emptied = 4,
}

/// What a node finds when it opens its data directory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Start {
    /// The node is neither an edge nor a witness.
    pub(crate) is_holder: bool,
    pub(crate) is_pod: bool,
    /// The node has not applied any log entry yet.
    pub(crate) is_new: bool,
    /// This is the first start since `argosy accept-copy`.
    pub(crate) is_copy: bool,
    pub(crate) has_lost_files: bool,
}

impl Stage {
    fn decode(note: Option<&[u8]>) -> Stage {
        let mut stages = [Stage::New, Stage::Refilling, Stage::Copied, Stage::Emptied].into_iter();
        let saved = stages.find(|stage| note == Some(&[*stage as u8]));
        saved.unwrap_or(Stage::Passed)
    }

    fn after(self, start: Start) -> Stage {
        match self {
            _ if !start.is_holder => Stage::Passed,
            _ if start.has_lost_files => Stage::Emptied,
            Stage::Passed if start.is_copy => Stage::Copied,
            Stage::New | Stage::Refilling if start.is_copy => Stage::Emptied,
            // A disruption budget counts every ready pod, so a new pod waits even if it replaces no node.
            Stage::Passed | Stage::New if start.is_new && start.is_pod => Stage::Refilling,
            Stage::Passed if start.is_new => Stage::New,
            saved => saved,
        }
    }
}

/// Tracks whether this node must still compare its disk with the metadata, or wait for repair. Clones share the same
/// stage.
#[derive(Clone)]
pub(crate) struct Refill {
    stage: Arc<Mutex<Stage>>,
    blobs: Arc<dyn BlobStore>,
    /// A lock that is held while the stage is saved, so that an older stage cannot overwrite a newer one.
    saving: Arc<tokio::sync::Mutex<()>>,
}

impl Refill {
    /// Loads the saved stage from the blob store, and updates it for this start.
    pub(crate) async fn open(blobs: Arc<dyn BlobStore>, start: Start) -> Result<Refill, BlobError> {
        let saved = Stage::decode(blobs.note(NOTE).await?.as_deref());
        let stage = saved.after(start);
        if stage != saved {
            blobs.save_note(NOTE, vec![stage as u8]).await?;
        }
        Ok(Refill {
            stage: Arc::new(Mutex::new(stage)),
            blobs,
            saving: Arc::default(),
        })
    }

    /// Returns true if this node's copies do not count yet.
    pub(crate) fn is_comparing(&self) -> bool {
        matches!(*self.stage.lock(), Stage::Copied | Stage::Emptied)
    }

    pub(crate) fn is_refilling(&self) -> bool {
        matches!(*self.stage.lock(), Stage::New | Stage::Refilling)
    }

    /// Starts the job that compares the disk with the metadata, if this node needs that.
    pub(crate) fn compare(&self, raft: Arc<RaftNode>, registry: Arc<Registry>, work: &Shutdown) {
        if !self.is_comparing() {
            return;
        }
        let (refill, jobs) = (self.clone(), work.clone());
        let action = "compare the blob disk with the metadata";
        work.background(action, async move {
            // The job would only fail before the node has caught up, and `/readyz` already reports that wait.
            while !raft.can_serve() {
                tokio::time::sleep(CATCH_UP_POLL).await;
            }
            let job = Job::new(&jobs, "compare-disk", action, Duration::ZERO);
            let mut job = job.retrying(RETRY.0, RETRY.1);
            let note_loss = || *refill.stage.lock() = Stage::Emptied;
            while !matches!(
                job.run(registry.verify_copies(note_loss)).await,
                Some(Ok(()))
            ) {}
            let has_lost = *refill.stage.lock() == Stage::Emptied;
            let next = if has_lost {
                Stage::Refilling
            } else {
                Stage::Passed
            };
            refill.advance(next, &jobs);
        });
    }

    /// Returns the number of blobs that this refilling node still waits for. If that number is zero and `is_current` is
    /// true, refilling ends for good. `is_current` says that the node has caught up with the leader.
    pub(crate) fn lacking_blobs(
        &self,
        raft: &RaftNode,
        replication: &Replication,
        is_current: bool,
        work: &Shutdown,
    ) -> Result<u64, ViewError> {
        let nodes = log::read(raft, query::nodes)?;
        let Some(own) = nodes.iter().find(|own| own.node == raft.node_id()) else {
            return Ok(0);
        };
        let mut earlier = nodes.iter().filter(|node| node.node < own.node);
        // The stage is saved, because the earlier node may be removed before refilling ends.
        if *self.stage.lock() == Stage::New
            && earlier.any(|node| node.grpc_address == own.grpc_address)
        {
            self.advance(Stage::Refilling, work);
        }
        let mut lacking = 0;
        if *self.stage.lock() == Stage::Refilling {
            lacking = Survey::take(raft, replication)?.exposed_blobs();
        }
        if lacking == 0 && is_current {
            self.advance(Stage::Passed, work);
        }
        Ok(lacking)
    }

    fn advance(&self, stage: Stage, work: &Shutdown) {
        *self.stage.lock() = stage;
        work.background("save the progress of refilling", self.clone().save());
    }

    async fn save(self) {
        let _turn = self.saving.lock().await;
        let stage = *self.stage.lock();
        if let Err(error) = self.blobs.save_note(NOTE, vec![stage as u8]).await {
            tracing::warn!(%error, "failed to save the progress of refilling; the check repeats after a restart");
        }
    }
}

#[cfg(test)]
mod tests {
    use storage::blob::MemoryBlobs;

    use super::Stage::{Copied, Emptied, New, Passed, Refilling};
    use super::*;

    fn start(words: &str) -> Start {
        Start {
            is_holder: !words.contains("edge"),
            is_pod: words.contains("pod"),
            is_new: words.contains("new"),
            is_copy: words.contains("copy"),
            has_lost_files: words.contains("emptied"),
        }
    }

    #[tokio::test]
    async fn a_start_decides_the_stage_and_a_restart_keeps_it() {
        for (starts, expected) in [
            (&["ordinary"][..], Passed),
            (&["ordinary pod"], Passed),
            (&["new"], New),
            (&["new pod"], Refilling),
            (&["emptied"], Emptied),
            (&["copy"], Copied),
            (&["emptied copy"], Emptied),
            (&["new pod", "copy"], Emptied),
            (&["emptied", "copy"], Emptied),
            (&["new edge pod"], Passed),
            (&["emptied edge copy"], Passed),
        ] {
            let blobs: Arc<dyn BlobStore> = Arc::new(MemoryBlobs::new());
            for words in starts {
                Refill::open(blobs.clone(), start(words)).await.unwrap();
            }
            let restarted = Refill::open(blobs, start("ordinary")).await.unwrap();
            assert_eq!(*restarted.stage.lock(), expected, "{starts:?}");
        }
    }
}
