//! Logs one message when a peer becomes unreachable, and another when the peer is reachable again.

use std::collections::HashMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use parking_lot::Mutex;
use runtime::Age as _;

/// A peer is only logged as unreachable after requests to it have failed for this long.
const GRACE: Duration = Duration::from_secs(1);

struct Outage {
    since: Instant,
    is_logged: bool,
}

/// The peers whose last call failed.
#[derive(Default)]
pub(crate) struct Reachability(Mutex<HashMap<NodeId, Outage>>);

impl Reachability {
    pub(crate) fn note(&self, peer: NodeId, failure: Option<impl Display>) {
        let mut outages = self.0.lock();
        let Some(error) = failure else {
            if let Some(outage) = outages.remove(&peer).filter(|outage| outage.is_logged) {
                let seconds = outage.since.age().as_secs();
                tracing::info!(%peer, seconds, "peer is reachable again");
            }
            return;
        };
        let outage = outages.entry(peer).or_insert_with(|| Outage {
            since: runtime::now(),
            is_logged: false,
        });
        if !outage.is_logged && outage.since.age() >= GRACE {
            outage.is_logged = true;
            tracing::warn!(%peer, %error, "peer is unreachable");
        }
    }
}
