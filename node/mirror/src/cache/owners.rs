//! Chooses the nodes to which a cache miss is forwarded, and limits how long this node waits for them.

use std::pin::pin;
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::placement::Topology;
use oci::{Algorithm, Digest};
use runtime::Age as _;

use super::{Cache, Peers, Target};
use registry::content::Result;

/// How long this node waits for a response to a forwarded cache miss before it checks that the other node is still
/// reachable.
const SILENCE_INTERVAL: Duration = Duration::from_secs(3);

impl Cache {
    /// Returns the nodes to which a cache miss for `key` is forwarded, in order of preference. If none accepts it, this
    /// node fetches from the upstream itself.
    pub(super) fn owners(&self, target: &Target, key: &str) -> Result<Vec<NodeId>> {
        let (topology, me, reachable) = (
            self.local.look(Topology::load)?,
            self.local.log.node_id(),
            self.peers.reachable(),
        );
        let rule = [topology.rule_of(&target.local)];
        let mut nodes = topology.up();
        nodes.retain(|node| {
            topology.may_store(&rule, *node) && (*node == me || reachable.contains(node))
        });
        nodes.sort_by_cached_key(|node| {
            Digest::of(Algorithm::Sha256, format!("{node} {key}").as_bytes())
        });
        Ok(nodes.into_iter().take_while(|node| *node != me).collect())
    }
}

/// Waits for the next message of a call to `owner`. Returns `None` if no message arrives within `limit`, or if the
/// owner is silent and has also stopped answering pings.
pub(super) async fn unless_silent<T>(
    peers: &dyn Peers,
    owner: NodeId,
    limit: Duration,
    message: impl Future<Output = T>,
) -> Option<T> {
    let (started, mut message) = (runtime::now(), pin!(message));
    loop {
        let wait = SILENCE_INTERVAL.min(limit.saturating_sub(started.age()));
        if let Ok(arrived) = tokio::time::timeout(wait, &mut message).await {
            return Some(arrived);
        } else if started.age() >= limit || !peers.reachable().contains(&owner) {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::BoxStream;
    use proto::mirror::{BlobFrame, FetchRequest, FetchedManifest};

    use super::*;

    struct Reachable(Vec<NodeId>);

    #[async_trait::async_trait]
    impl Peers for Reachable {
        fn reachable(&self) -> Vec<NodeId> {
            self.0.clone()
        }

        async fn manifest(&self, _: NodeId, _: FetchRequest) -> Option<FetchedManifest> {
            None
        }

        async fn blob(&self, _: NodeId, _: FetchRequest) -> Option<BoxStream<'static, BlobFrame>> {
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_owner_is_awaited_only_while_it_is_reachable_and_within_the_limit() {
        let peers = Reachable(vec![NodeId(1)]);
        let call = async |owner, seconds| {
            let (started, limit) = (runtime::now(), Duration::from_secs(20));
            let reply = tokio::time::sleep(Duration::from_secs(seconds));
            let outcome = unless_silent(&peers, NodeId(owner), limit, reply).await;
            (outcome.is_some(), started.age().as_secs())
        };
        assert_eq!(call(1, 10).await, (true, 10));
        assert_eq!(call(1, 99).await, (false, 20));
        assert_eq!(call(2, 99).await, (false, 3));
    }
}
