//! Pings every member once a second.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use metadata::ids::NodeId;
use proto::blob as wire;
use runtime::{Job, Shutdown};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::GrpcPeers;

/// How often round trips are measured.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A ping that takes longer has failed.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// For this much longer, its response still shows that the peer is there: a slow link is no loss.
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
                // A slow peer must not delay the pings of the others.
                job.run_next_in(PING_INTERVAL.saturating_sub(started.elapsed()));
            }
        });
    }

    async fn ping_all(&self) {
        let members = (self.directory.members)();
        let pings = members
            .iter()
            .filter(|&&node| node != self.this)
            .map(|&node| self.ping(node));
        join_all(pings).await;
        let mut connections = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        connections.retain(|node, _| members.contains(node));
    }

    async fn ping(&self, node: NodeId) {
        let Ok(connection) = self.connection(node) else {
            return;
        };
        let started = Instant::now();
        let mut client = connection.control();
        let pinged = connection.clone();
        let mut ping = Box::pin(async move {
            let reply = client
                .ping(wire::PingRequest::default())
                .await?
                .into_inner();
            pinged.contact().hear(reply);
            Ok::<_, Status>(())
        });
        match timeout(PING_TIMEOUT, &mut ping).await {
            Ok(Ok(())) => {
                if connection.round_trip_us().is_none() && !connection.contact().is_blocked() {
                    connection.preconnect();
                }
                connection.answered(started.elapsed());
                // Only voters and spares report on each other.
                let is_needed = connection.contact().reaches(self.this).is_some();
                connection.check_link(is_needed);
            }
            Ok(Err(_)) => connection.failed(),
            Err(_) => {
                connection.failed();
                tokio::spawn(timeout(LATE_PING_TIMEOUT, ping));
            }
        }
    }
}
