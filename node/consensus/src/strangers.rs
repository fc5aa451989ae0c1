//! Nodes that call this one as members and are none: those that the cluster has forgotten, and those of another cluster.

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
/// A forgotten node fences itself and stops calling, so an operator must have time to see it.
const FORGOTTEN_KEPT: Duration = Duration::from_secs(3600);
const RIVAL_KEPT: Duration = Duration::from_secs(15);
/// A node of a recovered cluster's predecessor has fenced itself by then.
const LASTING: Duration = Duration::from_secs(30);
/// Within the time that a probe has.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(700);

/// A caller that is no member of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stranger {
    /// It has applied its own registration, which this cluster has lost.
    Forgotten {
        /// The ID that it claims.
        node: NodeId,
        /// Its gRPC address.
        address: String,
    },
    /// It takes this node for a member of its own cluster.
    Rival {
        /// Its ID there.
        node: NodeId,
        /// That cluster.
        cluster_id: String,
    },
}

/// With the first and the last call of each.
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
    /// Who has called lately, and whether it has kept calling. A machine that has since joined anew is left out.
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

    /// Whether this cluster has lost the caller's registration, as when its voters were reverted. False while that is unproven.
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
        // A node that waits to be added knows nobody, and its barrier would only delay a probe that may have come far.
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
