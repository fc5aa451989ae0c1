//! A node that lags.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use metadata::command::Command;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{LogError, MetadataLog, QuorumLoss};
use metadata::memory::{MemoryLog, MemoryView};
use metadata::response::Outcome;
use metadata::view::{MetadataView, ViewError};

/// A log whose node has stopped applying; it catches up when something waits for it.
pub(super) struct LaggingLog {
    inner: MemoryLog,
    frozen: Mutex<Option<MemoryView>>,
    pub(super) barriers: AtomicU64,
    /// So many barriers will fail.
    pub(super) failing: AtomicU64,
    /// The node does not belong to the cluster any more.
    pub(super) is_removed: AtomicBool,
    pub(super) lacks_quorum: AtomicBool,
    /// Barriers get no response.
    pub(super) is_cut_off: AtomicBool,
    /// While it is set, waiting does not help.
    pub(super) behind: Mutex<Option<metadata::log::Behind>>,
}

impl LaggingLog {
    pub(super) fn new(inner: MemoryLog) -> Arc<LaggingLog> {
        Arc::new(LaggingLog {
            inner,
            frozen: Mutex::default(),
            barriers: AtomicU64::new(0),
            failing: AtomicU64::new(0),
            is_removed: AtomicBool::new(false),
            lacks_quorum: AtomicBool::new(false),
            is_cut_off: AtomicBool::new(false),
            behind: Mutex::default(),
        })
    }

    pub(super) fn freeze(&self) {
        self.freeze_at(self.inner.snapshot());
    }

    pub(super) fn freeze_at(&self, view: MemoryView) {
        *self.frozen.lock().unwrap() = Some(view);
    }

    /// The node applies everything again.
    pub(super) fn thaw(&self) {
        self.catch_up();
    }

    fn catch_up(&self) {
        *self.frozen.lock().unwrap() = None;
    }
}

#[async_trait]
impl MetadataLog for LaggingLog {
    async fn propose(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> std::result::Result<Outcome, LogError> {
        self.catch_up();
        self.inner.propose(command, subject, deadline).await
    }

    async fn barrier(&self, deadline: Instant) -> std::result::Result<LogIndex, LogError> {
        self.barriers.fetch_add(1, Ordering::Relaxed);
        if self.is_cut_off.load(Ordering::Relaxed) {
            tokio::time::sleep_until(deadline.into()).await;
            return Err(LogError::NoLeader);
        }
        let failing = self.failing.load(Ordering::Relaxed);
        if failing > 0 {
            self.failing.store(failing - 1, Ordering::Relaxed);
            return Err(LogError::QuorumLost);
        }
        let index = self.inner.barrier(deadline).await?;
        if self.behind().is_some() {
            return Err(LogError::Lagging);
        }
        self.catch_up();
        Ok(index)
    }

    async fn wait_applied(
        &self,
        index: LogIndex,
        deadline: Instant,
    ) -> std::result::Result<(), LogError> {
        self.inner.wait_applied(index, deadline).await?;
        if self.behind().is_some() {
            return Err(LogError::Lagging);
        }
        self.catch_up();
        Ok(())
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> std::result::Result<(), ViewError>,
    ) -> std::result::Result<(), ViewError> {
        match &*self.frozen.lock().unwrap() {
            Some(view) => reader(view),
            None => self.inner.read(reader),
        }
    }

    fn node_id(&self) -> NodeId {
        self.inner.node_id()
    }

    fn is_leader(&self) -> bool {
        self.inner.is_leader()
    }

    fn has_quorum(&self) -> bool {
        !self.lacks_quorum.load(Ordering::Relaxed)
    }

    async fn quorum_lost(&self, loss: QuorumLoss) {
        while loss == QuorumLoss::Lasting || self.has_quorum() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn committed(&self) -> Option<LogIndex> {
        self.inner.committed()
    }

    fn behind(&self) -> Option<metadata::log::Behind> {
        *self.behind.lock().unwrap()
    }

    fn may_answer_alone(&self) -> bool {
        !self.is_removed.load(Ordering::Relaxed)
    }
}
