//! Other nodes in the same process, with faults: for tests of whatever uses [`BlobPeers`].
//!
//! A [`MemoryNetwork`] connects blob stores of any kind. Links can be cut, slowed down and held; a node can break off
//! or falsify what is fetched from it.

mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use metadata::ids::NodeId;
use parking_lot::{Mutex, MutexGuard};
use storage::blob::BlobStore;
use tokio::sync::watch;
use tokio::time::sleep;

pub use self::peers::MemoryPeers;
use crate::Replication;
use crate::error::PeerError;
use crate::server::UploadHandler;

/// Nodes of one process and the links between them.
#[derive(Default)]
pub struct MemoryNetwork {
    state: Mutex<State>,
    /// Counts changes of faults, so that what is held looks again.
    changes: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    members: BTreeMap<NodeId, Member>,
    /// Cut links, in both directions.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Nodes that answer nothing for now.
    held: BTreeSet<NodeId>,
    round_trips_us: BTreeMap<(NodeId, NodeId), u64>,
    fetch_limits_bytes: BTreeMap<NodeId, u64>,
    falsifying: BTreeSet<NodeId>,
    refusing: BTreeSet<NodeId>,
    serving: BTreeSet<NodeId>,
    unwritable: BTreeSet<NodeId>,
    fetches: BTreeMap<NodeId, u64>,
    pushes: BTreeMap<NodeId, u64>,
    makers: BTreeMap<NodeId, Weak<Replication>>,
}

struct Member {
    blobs: Arc<dyn BlobStore>,
    uploads: Option<UploadHandler>,
}

impl MemoryNetwork {
    /// A network without nodes.
    pub fn new() -> Arc<MemoryNetwork> {
        Arc::new(MemoryNetwork::default())
    }

    /// Adds a node; the result is how it sees the others.
    pub fn join(self: &Arc<Self>, node: NodeId, blobs: Arc<dyn BlobStore>) -> Arc<MemoryPeers> {
        self.lock().members.insert(
            node,
            Member {
                blobs,
                uploads: None,
            },
        );
        Arc::new(MemoryPeers {
            network: self.clone(),
            this: node,
        })
    }

    /// What answers requests to upload sessions of a node.
    pub fn serve_uploads(&self, node: NodeId, uploads: UploadHandler) {
        if let Some(member) = self.lock().members.get_mut(&node) {
            member.uploads = Some(uploads);
        }
    }

    /// Lets a node make copies on demand.
    pub fn serve_copies(&self, node: NodeId, replication: &Arc<Replication>) {
        self.lock().makers.insert(node, Arc::downgrade(replication));
    }

    /// Cuts the link between two nodes; what is on its way breaks.
    pub fn cut(&self, one: NodeId, other: NodeId) {
        self.change(|state| state.cut.extend([(one, other), (other, one)]));
    }

    /// Restores the link between two nodes.
    pub fn heal(&self, one: NodeId, other: NodeId) {
        self.change(|state| {
            state
                .cut
                .retain(|link| *link != (one, other) && *link != (other, one))
        });
    }

    /// A node stops answering, without breaking any connection, until [`MemoryNetwork::release`].
    pub fn hold(&self, node: NodeId) {
        self.change(|state| state.held.insert(node));
    }

    /// A held node goes on.
    pub fn release(&self, node: NodeId) {
        self.change(|state| state.held.remove(&node));
    }

    /// How far two nodes are from each other; every message takes half of it.
    pub fn set_round_trip_us(&self, one: NodeId, other: NodeId, round_trip_us: u64) {
        self.change(|state| {
            state.round_trips_us.insert((one, other), round_trip_us);
            state.round_trips_us.insert((other, one), round_trip_us);
        });
    }

    /// Every fetch from `node` breaks off after so many bytes; `None` repairs it.
    pub fn break_fetches_after(&self, node: NodeId, limit_bytes: Option<u64>) {
        self.change(|state| match limit_bytes {
            Some(limit_bytes) => state.fetch_limits_bytes.insert(node, limit_bytes),
            None => state.fetch_limits_bytes.remove(&node),
        });
    }

    /// One bit of everything fetched from `node` is wrong, as if its own checks had failed.
    pub fn falsify_fetches(&self, node: NodeId, falsify: bool) {
        self.change(|state| match falsify {
            true => state.falsifying.insert(node),
            false => state.falsifying.remove(&node),
        });
    }

    /// A node refuses to store anything, as one with a full disk does.
    pub fn refuse_pushes(&self, node: NodeId, refuse: bool) {
        self.change(|state| match refuse {
            true => state.refusing.insert(node),
            false => state.refusing.remove(&node),
        });
    }

    /// Whether a node has clients.
    pub fn serve_clients(&self, node: NodeId, serve: bool) {
        self.change(|state| match serve {
            true => state.serving.insert(node),
            false => state.serving.remove(&node),
        });
    }

    /// Whether a node tells its peers that its blob directory cannot be written.
    pub fn refuse_copies(&self, node: NodeId, refuse: bool) {
        self.change(|state| match refuse {
            true => state.unwritable.insert(node),
            false => state.unwritable.remove(&node),
        });
    }

    /// How many fetches from `node` were begun.
    pub fn fetches(&self, node: NodeId) -> u64 {
        self.lock().fetches.get(&node).copied().unwrap_or(0)
    }

    /// How many pushes to `node` were begun, small ones included.
    pub fn pushes(&self, node: NodeId) -> u64 {
        self.lock().pushes.get(&node).copied().unwrap_or(0)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) {
        change(&mut self.lock());
        self.changes.send_modify(|count| *count += 1);
    }

    /// One message from one node to another.
    async fn pass(&self, from: NodeId, to: NodeId) -> Result<(), PeerError> {
        let mut changes = self.changes.subscribe();
        loop {
            let (cut, held, round_trip_us) = {
                let state = self.lock();
                let round_trip_us = state.round_trips_us.get(&(from, to)).copied();
                (
                    state.cut.contains(&(from, to)),
                    state.held.contains(&to),
                    round_trip_us,
                )
            };
            if cut {
                return Err(PeerError::Unreachable {
                    node: to,
                    reason: "the link is cut".into(),
                });
            }
            if !held {
                if let Some(round_trip_us) = round_trip_us {
                    sleep(Duration::from_micros(round_trip_us / 2)).await;
                }
                return Ok(());
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }
}
