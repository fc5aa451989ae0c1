//! Tracks nodes that are not members of this cluster, but contact this node as if they were. Either this cluster has
//! lost their registration, or they belong to another cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use metadata::view::ViewError;
use parking_lot::{Mutex, MutexGuard};
use proto::raft as wire;
use runtime::Age as _;

use crate::facts;
use crate::node::RaftNode;

const STRANGERS_MAX: usize = 64;
const NAME_MAX_CHARS: usize = 100;
/// How long to keep reporting a node whose registration the cluster has lost. Such a node fences itself and stops
/// sending requests, so the report must last long enough for an operator to see it.
const FORGOTTEN_KEPT: Duration = Duration::from_secs(3600);
const RIVAL_KEPT: Duration = Duration::from_secs(15);
/// A non-member counts as persistent after sending requests for this long. After a recovery, nodes of the old cluster
/// fence themselves within this time.
const LASTING: Duration = Duration::from_secs(30);
/// The timeout for catching up with the leader while answering a probe. It is shorter than the probe's own timeout.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(700);

/// A node that sends Raft requests to this node but is not a member of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stranger {
    /// A node that was registered in this cluster, but whose registration the cluster has lost.
    Forgotten {
        /// The node ID that the caller claims to have.
        node: NodeId,
        /// The caller's gRPC address.
        address: String,
    },
    /// A node of another cluster that treats this node as a member of that cluster.
    Rival {
        /// The caller's node ID in the other cluster.
        node: NodeId,
        /// The ID of the other cluster.
        cluster_id: String,
    },
}

/// The non-members that have contacted this node, each with the times of its first and its last request.
#[derive(Default)]
pub(crate) struct Strangers(Mutex<BTreeMap<Stranger, (Instant, Instant)>>);

impl Strangers {
    fn current(&self) -> MutexGuard<'_, BTreeMap<Stranger, (Instant, Instant)>> {
        let mut all = self.0.lock();
        all.retain(|stranger, (_, last)| match stranger {
            Stranger::Forgotten { .. } => last.age() < FORGOTTEN_KEPT,
            Stranger::Rival { .. } => last.age() < RIVAL_KEPT,
        });
        all
    }

    fn note(&self, stranger: Stranger) {
        let (mut all, now) = (self.current(), runtime::now());
        if all.len() < STRANGERS_MAX || all.contains_key(&stranger) {
            all.entry(stranger).or_insert((now, now)).1 = now;
        }
    }

    pub(crate) fn note_rival(&self, node: NodeId, cluster_id: &str) {
        let cluster_id = format!("{cluster_id:.NAME_MAX_CHARS$}");
        self.note(Stranger::Rival { node, cluster_id });
    }
}

impl RaftNode {
    /// Returns the non-members that have recently contacted this node, each with a flag that is true if it kept doing
    /// so for at least 30 seconds. A machine that has since rejoined the cluster is left out.
    pub fn strangers(&self) -> Vec<(Stranger, bool)> {
        let members = self.status().members;
        let mut all = self.strangers.current();
        all.retain(|stranger, _| {
            !matches!(stranger, Stranger::Forgotten { address, .. } if members.iter().any(|member| member.grpc_address == *address))
        });
        let lasted = all
            .iter()
            .map(|(stranger, (first, last))| (stranger.clone(), *last - *first >= LASTING));
        lasted.collect()
    }

    /// Returns true if this cluster has lost the caller's registration, for example because the voters' disks were
    /// rolled back. Returns false if that cannot be confirmed with a quorum.
    pub(crate) async fn has_forgotten(
        &self,
        caller: &wire::ProbeRequest,
    ) -> Result<bool, ViewError> {
        let node = NodeId(caller.node);
        let is_unknown = || {
            let known = facts::registered(&*self.state, node)?;
            Ok::<_, ViewError>(
                known.is_none_or(|known| known.disk_id != caller.disk_id)
                    && !facts::is_removed(&*self.state, node)?,
            )
        };
        // Skip the check while this node is still waiting to be added to the cluster, because it knows no members yet.
        // The check's read barrier would only delay the response to a caller that may be far away.
        let is_forgotten = caller.is_registered
            && self.has_joined()
            && self.has_record(self.options.node)
            && is_unknown()?
            && self.barrier(runtime::now() + BARRIER_TIMEOUT).await.is_ok()
            && is_unknown()?;
        if is_forgotten {
            let address = format!("{:.NAME_MAX_CHARS$}", caller.grpc_address);
            self.strangers.note(Stranger::Forgotten { node, address });
        }
        Ok(is_forgotten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rivals_are_bounded_and_forgotten_when_they_stop_calling() {
        let strangers = Strangers::default();
        (0..1000).for_each(|node| strangers.note_rival(NodeId(node), "other"));
        assert_eq!(strangers.current().len(), STRANGERS_MAX);
        tokio::time::advance(RIVAL_KEPT / 2).await;
        strangers.note_rival(NodeId(1), "other");
        tokio::time::advance(RIVAL_KEPT / 2).await;
        assert_eq!(strangers.current().len(), 1);
    }
}
