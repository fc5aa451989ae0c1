//! Fetches the *offers* of nodes that this node does not ping regularly. An offer says whether a node accepts
//! redirected downloads, and at which URL. An edge gets the offers from the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog};
use metadata::profile::BlobDuty;
use metadata::query;
use parking_lot::{Mutex, MutexGuard};
use proto::blob::{Downloads, PingRequest};
use tokio::time::{Instant, timeout};

use super::GrpcPeers;
use super::pace::Pace;

/// The minimum interval between two requests to the leader for the same node's download status.
const RELAY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time that a download waits for the leader to report the status of the redirect targets.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of asking the leader whether a node accepts redirected downloads: the time of the request, the node's
/// status, and how old that status was.
type Relayed = (Instant, Option<(Downloads, Duration)>);

#[derive(Default)]
pub(super) struct RelayedOffers {
    /// Serializes requests to the leader, so that the concurrent layer downloads of a pull share one request.
    turn: tokio::sync::Mutex<()>,
    known: Mutex<BTreeMap<NodeId, Relayed>>,
}

impl RelayedOffers {
    fn known(&self) -> MutexGuard<'_, BTreeMap<NodeId, Relayed>> {
        self.known.lock()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<(Downloads, Duration)> {
        let (asked_at, offer) = self.known().get(&node)?.clone();
        offer.map(|(offer, age)| (offer, age + asked_at.elapsed()))
    }
}

impl GrpcPeers {
    pub(super) async fn fetch_offers(&self, nodes: &[NodeId]) {
        let Some(log) = &self.log else {
            return;
        };
        let mut nodes = nodes.to_vec();
        nodes.retain(|node| *node != self.this);
        let own = log::read(&**log, |view| query::node(view, self.this));
        if own.is_ok_and(|own| own.is_some_and(|own| own.profile.blobs == BlobDuty::Cache)) {
            drop(timeout(RELAY_TIMEOUT, self.ask_leader(&**log, nodes)).await);
            return;
        }
        nodes.iter().for_each(|node| self.demand().watch(*node));
        nodes.retain(|node| self.pinged(*node).is_none());
        join_all(nodes.into_iter().map(|node| self.ping(node, Pace::Watch))).await;
    }

    async fn ask_leader(&self, log: &dyn MetadataLog, mut nodes: Vec<NodeId>) -> Option<()> {
        let leader = log.known_leader().filter(|_| log.has_quorum())?;
        let leader = self.pinged(leader).filter(|link| link.is_reachable())?;
        let _turn = self.offers.turn.lock().await;
        let asked_at = Instant::now();
        nodes.retain(|node| {
            let known = self.offers.known();
            known
                .get(node)
                .is_none_or(|(at, _)| at.elapsed() >= RELAY_INTERVAL)
        });
        if nodes.is_empty() {
            return None;
        }
        // Record the attempt before sending the request. If the request fails, the next downloads then do not have to
        // wait for another attempt.
        let unknown = nodes.iter().map(|node| (*node, (asked_at, None)));
        self.offers.known().extend(unknown);
        let request = PingRequest {
            is_brief: true,
            offers_of: nodes.iter().map(|node| node.0).collect(),
            ..PingRequest::default()
        };
        let reply = leader.control().ping(request).await.ok()?.into_inner();
        let offers = reply.offers.into_iter().map(|one| {
            let age = Duration::from_millis(one.age_ms);
            let offer = one.downloads.map(|downloads| (downloads, age));
            (NodeId(one.node_id), (asked_at, offer))
        });
        self.offers.known().extend(offers);
        Some(())
    }
}
