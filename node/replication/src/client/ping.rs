//! Pings the other members. Each member is pinged at its own rate (see `Pace`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metadata::ids::NodeId;
use metadata::{log, query};
use proto::blob as wire;
use runtime::{Job, Shutdown};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::GrpcPeers;
use super::connection::Connection;
use super::pace::Pace;
use crate::contact::UNREACHED;

/// The interval between rounds of pings, which measure the round-trip time to each peer.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between pings to an idle peer. Since pings are sent in rounds, the actual interval is 3 to 4
/// seconds, which is short enough for the peer to count as continuously reachable.
const IDLE_PING_AFTER: Duration = Duration::from_millis(2500);

/// The time after which an unanswered ping counts as failed.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to keep waiting for a ping that has timed out. A late response still proves that the peer is alive, so a
/// slow link is not mistaken for an outage.
const LATE_PING_TIMEOUT: Duration = Duration::from_secs(12);

impl GrpcPeers {
    pub(super) fn start_pings(self: &Arc<Self>, shutdown: &Shutdown) {
        let pinger = self.clone();
        let mut job = Job::new(shutdown, "peer-pings", "ping the peers", PING_INTERVAL);
        shutdown.background("peer pings", async move {
            loop {
                job.wait().await;
                let started = Instant::now();
                job.observe(pinger.ping_all()).await;
                pinger.review_detours();
                // Subtract the duration of this round from the interval, so that a slow peer does not delay the pings
                // to the other peers.
                job.run_next_in(PING_INTERVAL.saturating_sub(started.elapsed()));
            }
        });
    }

    /// Returns how often to ping each peer. All peers are pinged at the full rate if their roles are unknown.
    fn paces(&self) -> BTreeMap<NodeId, Pace> {
        let by_role = self.log.as_ref().and_then(|log| {
            let nodes = log::read(&**log, query::nodes).ok()?;
            let nodes = nodes.into_iter().map(|known| (known.node, known.profile));
            let voters = log.known_voters();
            Some(self.demand().paces(self.this, &nodes.collect(), &voters))
        });
        by_role.unwrap_or_else(|| {
            let members = (self.directory.members)().into_iter();
            let peers = members.filter(|node| *node != self.this);
            peers.map(|node| (node, Pace::Full)).collect()
        })
    }

    async fn ping_all(&self) {
        let (paces, mut due) = (self.paces(), Vec::new());
        let off = paces.iter().filter(|(_, pace)| **pace == Pace::Off);
        self.demand().off = off.map(|(node, _)| *node).collect();
        for (&node, &pace) in &paces {
            let known = self.known(node);
            match (&known, pace) {
                (Some(known), Pace::Off) => known.close(),
                (Some(known), Pace::Watch | Pace::Idle) => known.close_bulk(),
                (None, _) | (_, Pace::Full) => {}
            }
            let pinged_at = known.and_then(|known| known.pinged_at());
            let is_due = match pace {
                Pace::Full | Pace::Watch => true,
                Pace::Idle => pinged_at.is_none_or(|at| at.elapsed() >= IDLE_PING_AFTER),
                Pace::Off => false,
            };
            due.extend(is_due.then(|| self.ping(node, pace)));
        }
        join_all(due).await;
        let mut connections = self.connections.lock();
        connections.retain(|node, _| paces.contains_key(node));
    }

    pub(super) async fn ping(&self, node: NodeId, pace: Pace) {
        let Ok(connection) = self.connection(node) else {
            return;
        };
        connection.begin_ping();
        let request = wire::PingRequest {
            is_brief: pace == Pace::Idle,
            ..wire::PingRequest::default()
        };
        let started = Instant::now();
        let mut client = connection.control();
        let pinged = connection.clone();
        let mut ping = Box::pin(async move {
            let reply = client.ping(request).await?.into_inner();
            pinged.contact().hear(reply);
            Ok::<_, Status>(())
        });
        match timeout(PING_TIMEOUT, &mut ping).await {
            Ok(Ok(())) => {
                let is_cold = connection.round_trip_us().is_none() || !connection.has_bulk();
                if pace == Pace::Full && is_cold && !connection.contact().is_blocked() {
                    connection.preconnect();
                }
                connection.answered(started.elapsed());
                // Routinely check only the links that a quorum may need. Those are the links between non-edge nodes,
                // which are the only nodes that report whether they reach each other.
                let is_needed = connection.contact().reaches(self.this).is_some();
                connection.check_link(is_needed);
            }
            Ok(Err(_)) => self.ping_failed(&connection),
            Err(_) => {
                self.ping_failed(&connection);
                tokio::spawn(timeout(LATE_PING_TIMEOUT, ping));
            }
        }
    }

    /// Records a failed ping. The leader also probes a suspect link if the peer answers Raft, but has answered no ping
    /// for `UNREACHED`. A link that drops large packets also drops TLS handshakes, so pings do not resume once their
    /// connection has broken, while heartbeats keep passing on theirs.
    fn ping_failed(&self, connection: &Arc<Connection>) {
        connection.failed();
        let raft_silence = self
            .log
            .as_ref()
            .and_then(|log| log.silence(connection.node));
        let is_alive = raft_silence.is_some_and(|silence| silence < PING_TIMEOUT);
        if is_alive && connection.contact().silence() >= UNREACHED {
            connection.check_link(false);
        }
    }
}
