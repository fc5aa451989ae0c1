//! The leader records in the replicated state which edge nodes are unreachable, so that the other nodes need not ping
//! them. See decision 68.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::edges::{self, Absences};
use metadata::ids::NodeId;
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::resource::{self, SINGLETON};
use parking_lot::Mutex;
use proto::resource::{EdgeAbsence, EdgeAbsences};
use runtime::Age as _;

use crate::{Registry, RegistryError, Result};

const INTERVAL: Duration = Duration::from_millis(500);
/// The leader starts to ping an edge that has not answered Raft heartbeats for this long. On a high-latency link,
/// heartbeats can time out while pings still succeed.
const PING_AFTER: Duration = Duration::from_secs(2);
const PING_SILENCE: Duration = Duration::from_secs(3);
const SILENT_AFTER: Duration = Duration::from_secs(5);

/// The reachability of an edge node, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Heard {
    Ready,
    Responding,
    /// The edge is not responding, but not yet for long enough to count as unreachable.
    Unsure,
    Silent,
}

fn absence(
    node: NodeId,
    before: Option<&EdgeAbsence>,
    heard: Heard,
    now_ms: u64,
) -> Option<EdgeAbsence> {
    match heard {
        Heard::Ready => None,
        Heard::Responding => before.map(|before| EdgeAbsence {
            is_back: true,
            ..*before
        }),
        Heard::Unsure => before.copied(),
        Heard::Silent => Some(EdgeAbsence {
            node_id: node.0,
            since_ms: before.map_or(now_ms, |before| before.since_ms),
            is_back: false,
        }),
    }
}

pub(crate) fn start(registry: &Arc<Registry>) {
    let leading_since = Arc::new(Mutex::new(None::<Instant>));
    let job = registry.job("edges", "check which edges are reachable", INTERVAL);
    registry.repeat(job, move |registry| {
        let led_for = {
            let mut since = leading_since.lock();
            *since = registry
                .log
                .is_leader()
                .then(|| since.unwrap_or_else(runtime::now));
            since.map(|since| since.age())
        };
        async move {
            registry.watch_route_targets()?;
            match led_for {
                Some(led_for) => registry.record_absences(led_for).await,
                None => Ok(()),
            }
        }
    });
}

impl Registry {
    fn hear_edge(&self, node: NodeId, is_absent: bool, led_for: Duration) -> Heard {
        let raft_silence = self.log.silence(node);
        let silence = raft_silence.unwrap_or(led_for);
        if is_absent || silence >= PING_AFTER {
            self.peers.watch(node);
        }
        let contact = self.peers.contact(node);
        let is_ready = self
            .replication
            .downloads(node)
            .is_some_and(|(offer, age)| {
                age < PING_AFTER
                    && offer.is_ready
                    && offer.state.is_none_or(|state| !state.is_behind)
            });
        let is_current = contact.as_ref().is_some_and(|one| one.is_current());
        if is_ready {
            Heard::Ready
        } else if is_current || raft_silence.is_some_and(|silence| silence < PING_AFTER) {
            Heard::Responding
        } else if silence >= SILENT_AFTER
            && contact.is_some_and(|one| one.silence() >= PING_SILENCE)
        {
            Heard::Silent
        } else {
            Heard::Unsure
        }
    }

    async fn record_absences(self: &Arc<Self>, led_for: Duration) -> Result<()> {
        let seen = self.look(|view| {
            let mut nodes = query::nodes(view)?;
            nodes.retain(|known| known.profile.blobs == BlobDuty::Cache);
            Ok((nodes, edges::absences(view)?, query::time(view)?.0.0))
        });
        let (nodes, before, now_ms) = seen?.value;
        let edges = Vec::from_iter(nodes.iter().filter_map(|known| {
            let before = before.iter().find(|one| one.node_id == known.node.0);
            let heard = self.hear_edge(known.node, before.is_some(), led_for);
            absence(known.node, before, heard, now_ms)
        }));
        if edges != before {
            let command = resource::put::<Absences>(SINGLETON, EdgeAbsences { edges }, None);
            self.upkeep(command.map_err(|error| RegistryError::Internal(error.to_string()))?)
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Heard::{Ready, Responding, Silent, Unsure};
    use super::*;

    #[test]
    fn an_absence_lasts_from_the_first_silence_until_the_edge_is_ready() {
        let mut recorded = None;
        let steps = [
            (Responding, None),
            (Unsure, None),
            (Silent, Some((2, false))),
            // As after a failover.
            (Unsure, Some((2, false))),
            (Responding, Some((2, true))),
            (Silent, Some((2, false))),
            (Ready, None),
        ];
        for (now_ms, (heard, expected)) in (0..).zip(steps) {
            recorded = absence(NodeId(4), recorded.as_ref(), heard, now_ms);
            assert_eq!(recorded.map(|one| (one.since_ms, one.is_back)), expected);
        }
    }
}
