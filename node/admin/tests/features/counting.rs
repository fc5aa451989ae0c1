//! A log that counts what its readers read.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metadata::command::Command;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{LogError, MetadataLog};
use metadata::response::Outcome;
use metadata::view::{MetadataView, ViewError};

pub(crate) struct CountingLog {
    pub(crate) log: Arc<dyn MetadataLog>,
    pub(crate) steps: Arc<AtomicU64>,
    /// If false, a service on this log runs none of the leader's background jobs.
    pub(crate) leads: bool,
}

struct CountingView<'a> {
    view: &'a dyn MetadataView,
    steps: &'a AtomicU64,
}

impl MetadataView for CountingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.steps.fetch_add(1, Ordering::Relaxed);
        self.view.get(key)
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.steps.fetch_add(1, Ordering::Relaxed);
        self.view.scan(prefix, after, &mut |key, value| {
            self.steps.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }

    fn applied(&self) -> LogIndex {
        self.view.applied()
    }
}

#[async_trait::async_trait]
impl MetadataLog for CountingLog {
    async fn propose(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> Result<Outcome, LogError> {
        self.log.propose(command, subject, deadline).await
    }

    async fn barrier(&self, deadline: Instant) -> Result<LogIndex, LogError> {
        self.log.barrier(deadline).await
    }

    async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> Result<(), LogError> {
        self.log.wait_applied(index, deadline).await
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let steps = &*self.steps;
        self.log
            .read(&mut |view| reader(&CountingView { view, steps }))
    }

    fn node_id(&self) -> NodeId {
        self.log.node_id()
    }

    fn is_leader(&self) -> bool {
        self.leads && self.log.is_leader()
    }
}
