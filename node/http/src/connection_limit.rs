//! Reports the connections that are refused because the node has reached its connection limit. The refusals appear in
//! the log, in `clusterctl requests`, and in the node's list of obstacles (the conditions that keep it from serving
//! requests).

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use admin::cluster::requests::Kind;
use http::StatusCode;
use parking_lot::Mutex;
use proto::admin::RecentRequest;
use registry::Refusals;
use runtime::Age as _;
use tokio::sync::Semaphore;

use super::{Front, trace};

/// The minimum interval between two recorded refusals, so that an overload cannot flood the log.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ConnectionLimit {
    /// The semaphore that enforces the connection limit. It has one free permit for each connection that the server can
    /// still accept.
    pub(super) places: OnceLock<Arc<Semaphore>>,
    refusals: Refusals,
    /// The time of the last recorded refusal, and the number of refusals since then.
    recorded: Mutex<Option<(Instant, u64)>>,
}

impl ConnectionLimit {
    pub(super) fn is_reached(&self) -> bool {
        let is_full = |places: &Arc<Semaphore>| places.available_permits() == 0;
        self.places.get().is_some_and(is_full) || self.refusals.are_lasting()
    }

    /// Counts a refused connection. If this refusal should be recorded, returns the number of refusals that were
    /// skipped since the last record. Otherwise returns `None`.
    fn count(&self) -> Option<u64> {
        self.refusals.note();
        let mut recorded = self.recorded.lock();
        match &mut *recorded {
            Some((at, skipped)) if at.age() < RECORD_INTERVAL => {
                *skipped += 1;
                None
            }
            _ => Some(
                recorded
                    .replace((runtime::now(), 0))
                    .map_or(0, |(_, skipped)| skipped),
            ),
        }
    }
}

impl Front {
    /// Records a request that was refused because the node has reached its connection limit.
    pub(super) fn note_refused_connection(&self, client: IpAddr, method: &str, path: &str) {
        let outcomes = self.outcomes.get();
        let Some(skipped) = outcomes.and_then(|outcomes| outcomes.connections().count()) else {
            return;
        };
        let mut reason = "this node has reached its connection limit".to_owned();
        if skipped > 0 {
            let others = input::plural(skipped, "earlier refusal is", "earlier refusals are");
            reason += &format!("; {others} not listed");
        }
        let (method, path) = (trace::loggable(method), trace::loggable(path));
        tracing::warn!(%client, method, path, reason, "refused a request");
        if let (Some((recent, _)), Some(gate)) = (self.requests.get(), &self.gate) {
            let request = RecentRequest {
                request_id: responses::request_id(),
                unix_ms: gate.access.clock().unix_ms(),
                principal: "unknown".to_owned(),
                client: client.to_string(),
                method,
                path,
                status: StatusCode::SERVICE_UNAVAILABLE.as_u16().into(),
                reason,
                ..RecentRequest::default()
            };
            recent.add(Kind::Failed, request);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_recorded_once_a_second_with_the_number_that_was_skipped() {
        let (limit, mut recorded) = (ConnectionLimit::default(), Vec::new());
        for _ in 0..25 {
            recorded.extend(limit.count());
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert_eq!(recorded, [0, 9, 9]);
        assert!(limit.is_reached());
    }
}
