//! A single-member log with an in-memory state, for the tests of higher layers.

// `Instant` is only used to pass deadlines on. Nothing here reads a clock.
#![allow(clippy::disallowed_types)]

use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::MemoryView;
use crate::apply::apply_outcome;
use crate::changes::{Changes, Overlay};
use crate::codec::{decode_entry, encode_entry};
use crate::command::{Command, InitializeCluster, RegisterNode, Tick};
use crate::entry::Entry;
use crate::ids::{LogIndex, NodeId, RequestId, Timestamp};
use crate::log::{LogError, MetadataLog};
use crate::profile::NodeProfile;
use crate::query;
use crate::response::Outcome;
use crate::view::{MetadataView, ViewError};

/// A [`MetadataLog`] without consensus, which applies each proposal immediately.
///
/// Clones share the state, and [`MemoryLog::on_node`] gives each member of a simulated cluster its own handle. Every
/// entry is encoded and decoded, as it would be on its way through Raft.
#[derive(Clone)]
pub struct MemoryLog {
    node: NodeId,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Clone)]
struct Shared {
    /// The applied state. Readers clone the `Arc` instead of holding the lock, so that reads can nest, as with the real
    /// log.
    view: Arc<MemoryView>,
    leader: NodeId,
    wall_clock: Timestamp,
    sequence: u64,
    failure: Option<LogError>,
    lost_outcomes: u32,
    is_dry_run: fn() -> bool,
}

impl MemoryLog {
    /// Creates an empty, uninitialised log. `node` is both the local node and the leader.
    pub fn new(node: NodeId) -> MemoryLog {
        let shared = Shared {
            view: Arc::default(),
            leader: node,
            wall_clock: Timestamp(0),
            sequence: 0,
            failure: None,
            lost_outcomes: 0,
            is_dry_run: || false,
        };
        MemoryLog {
            node,
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Creates an initialised cluster of `nodes` with the given replication settings. The first node is both the local
    /// node and the leader.
    ///
    /// # Errors
    /// [`LogError::Fatal`] when the cluster cannot be set up that way.
    pub fn with_nodes(
        nodes: &[NodeId],
        copies: u32,
        write_copies: u32,
    ) -> Result<MemoryLog, LogError> {
        let log = MemoryLog::new(nodes.first().copied().unwrap_or(NodeId(1)));
        log.apply(Command::InitializeCluster(InitializeCluster {
            cluster_id: "00000000000000000000000000000000".to_owned(),
            upload_key: Bytes::from_static(&[7; 32]),
            copies,
            write_copies,
        }))?;
        for node in nodes {
            log.register(*node, NodeProfile::default())?;
        }
        Ok(log)
    }

    /// Registers a node, or updates the profile of a registered node.
    ///
    /// # Errors
    /// [`LogError::Fatal`] when the state cannot be read.
    pub fn register(&self, node: NodeId, profile: NodeProfile) -> Result<Outcome, LogError> {
        self.apply(Command::RegisterNode(RegisterNode {
            node,
            http_address: format!("127.0.0.{node}:5000"),
            grpc_address: format!("127.0.0.{node}:5100"),
            disk_id: format!("disk-{node}"),
            profile,
        }))
    }

    /// Returns a handle to the same state for another node.
    pub fn on_node(&self, node: NodeId) -> MemoryLog {
        MemoryLog {
            node,
            shared: self.shared.clone(),
        }
    }

    /// Changes the leader. This only affects the result of [`MetadataLog::is_leader`].
    pub fn set_leader(&self, leader: NodeId) {
        self.shared.lock().leader = leader;
    }

    /// Makes every later proposal, barrier and wait fail with this error, without applying anything. `None` ends the
    /// failures.
    pub fn set_failure(&self, failure: Option<LogError>) {
        self.shared.lock().failure = failure;
    }

    /// Makes this log refuse proposals during a dry run, as the real log does. Pass `runtime::DryRun::is_active`, which
    /// this crate cannot import.
    pub fn refuse_dry_runs(&self, is_dry_run: fn() -> bool) {
        self.shared.lock().is_dry_run = is_dry_run;
    }

    /// The next `count` proposals are applied and answered with [`LogError::OutcomeUnknown`].
    pub fn lose_outcomes(&self, count: u32) {
        self.shared.lock().lost_outcomes = count;
    }

    /// Sets the timestamp that later log entries get.
    pub fn set_wall_clock(&self, now: Timestamp) {
        self.shared.lock().wall_clock = now;
    }

    /// Advances log time by applying ticks, as a leader would.
    ///
    /// # Errors
    /// [`LogError::Fatal`] when the state cannot be read.
    pub fn advance_ms(&self, mut elapsed_ms: u64) -> Result<(), LogError> {
        while elapsed_ms > 0 {
            let step_ms = elapsed_ms.min(crate::apply::MAX_TICK_MS);
            let (_, previous_sequence) = query::time(&*self.shared.lock().view).map_err(fatal)?;
            self.apply(Command::Tick(Tick {
                previous_sequence,
                elapsed_ms: step_ms,
            }))?;
            elapsed_ms -= step_ms;
        }
        Ok(())
    }

    /// Applies a command directly, bypassing any injected failures.
    ///
    /// # Errors
    /// [`LogError::Fatal`] when the state cannot be read or the encoded command cannot be decoded.
    pub fn apply(&self, command: Command) -> Result<Outcome, LogError> {
        self.shared.lock().apply(self.node, "", command)
    }

    /// Simulates corruption by overwriting or removing a key without updating the records that depend on it.
    pub fn damage(&self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let mut shared = self.shared.lock();
        let applied = shared.view.applied;
        Arc::make_mut(&mut shared.view).commit(Changes::from([(key, value)]), applied);
    }

    /// A copy of the state as it is now.
    pub fn snapshot(&self) -> MemoryView {
        MemoryView::clone(&self.shared.lock().view)
    }

    /// Returns an independent log that starts with a copy of this state.
    #[cfg(feature = "testing")]
    pub fn fork(&self) -> MemoryLog {
        MemoryLog {
            node: self.node,
            shared: Arc::new(Mutex::new(self.shared.lock().clone())),
        }
    }
}

impl Shared {
    fn apply(
        &mut self,
        node: NodeId,
        subject: &str,
        command: Command,
    ) -> Result<Outcome, LogError> {
        self.sequence += 1;
        let entry = Entry {
            proposed_at: self.wall_clock,
            subject: subject.to_owned(),
            request: Some(RequestId {
                node,
                boot: 1,
                sequence: self.sequence,
            }),
            command,
        };
        let entry = decode_entry(encode_entry(&entry)).map_err(fatal)?;
        let at = LogIndex(self.view.applied.0 + 1);
        let mut overlay = Overlay::new(&*self.view);
        let outcome = apply_outcome(&mut overlay, at, &entry).map_err(fatal)?;
        let changes = overlay.into_changes();
        Arc::make_mut(&mut self.view).commit(changes, at);
        Ok(outcome)
    }

    fn check(&self) -> Result<(), LogError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

fn fatal(error: impl std::fmt::Display) -> LogError {
    LogError::Fatal(error.to_string())
}

#[async_trait]
impl MetadataLog for MemoryLog {
    async fn propose(
        &self,
        command: Command,
        subject: &str,
        _deadline: Instant,
    ) -> Result<Outcome, LogError> {
        let mut shared = self.shared.lock();
        if (shared.is_dry_run)() {
            return Err(LogError::DryRun);
        }
        shared.check()?;
        let outcome = shared.apply(self.node, subject, command)?;
        if shared.lost_outcomes > 0 {
            shared.lost_outcomes -= 1;
            return Err(LogError::OutcomeUnknown);
        }
        Ok(outcome)
    }

    async fn barrier(&self, _deadline: Instant) -> Result<LogIndex, LogError> {
        let shared = self.shared.lock();
        shared.check()?;
        Ok(shared.view.applied)
    }

    /// Fails immediately if `index` is not applied. This log has no entries in flight, so waiting would not help.
    async fn wait_applied(&self, index: LogIndex, _deadline: Instant) -> Result<(), LogError> {
        let shared = self.shared.lock();
        shared.check()?;
        if index <= shared.view.applied {
            Ok(())
        } else {
            Err(LogError::Lagging)
        }
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let view = self.shared.lock().view.clone();
        reader(&*view)
    }

    fn node_id(&self) -> NodeId {
        self.node
    }

    fn is_leader(&self) -> bool {
        self.shared.lock().leader == self.node
    }

    fn committed(&self) -> Option<LogIndex> {
        Some(self.shared.lock().view.applied)
    }
}

#[cfg(test)]
mod tests;
