//! Detects links that deliver pings but drop large packets, such as a tunnel with the wrong MTU (decision 63).
//!
//! A failed transfer or a lost full-size packet marks a link as suspect. The only effect of that mark is that this node
//! starts probing the link. After two failed probes in a row the link is marked as blocked, and it stays blocked until
//! a probe succeeds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use proto::blob::PingRequest;
use tokio::time::{Instant, timeout};

use super::connection::Connection;
use crate::convert;
use crate::error::PeerError;
use crate::transport::Client;

/// The padding of a routine link check. It exceeds a typical MTU, so that at least one full-size packet is sent.
const FULL_PACKET_BYTES: usize = 2 << 10;
const FULL_PACKET_INTERVAL: Duration = Duration::from_secs(10);
/// The size of a probe. It exceeds a jumbo frame, but fits in TCP's initial congestion window, so that it needs no more
/// round trips than a ping.
const PROBE_BYTES: u32 = 10 << 10;
const FAILURES_TO_BLOCK: u32 = 2;
/// The timeout for sending a probe. It only matters if the peer's process is frozen, because TCP closes the connection
/// sooner if packets are not acknowledged.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum number of `RECEIVE_TIMEOUT` periods to wait for a probe's response, which may be queued behind blob
/// transfers.
const RECEIVE_TIMEOUTS_MAX: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    FullPacket,
    Probe,
}

/// Tracks whether the link to a peer is suspected of dropping large packets.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    since: Option<Instant>,
    failures: u32,
    checked_at: Option<Instant>,
    is_running: bool,
}

impl Suspicion {
    pub(super) fn raise(&mut self) {
        self.since.get_or_insert_with(Instant::now);
    }

    /// Returns the check to start now, if any. A link that is not suspect is checked only if a quorum may depend on it
    /// (`is_needed`).
    fn begin(&mut self, is_needed: bool) -> Option<Check> {
        let is_due = self
            .checked_at
            .is_none_or(|at| at.elapsed() >= FULL_PACKET_INTERVAL);
        let check = match self.since {
            _ if self.is_running => return None,
            Some(_) => Check::Probe,
            None if is_needed && is_due => Check::FullPacket,
            None => return None,
        };
        self.is_running = true;
        Some(check)
    }

    /// Records the result of a check. If the link now counts as blocked, returns the time at which it became suspect.
    fn end(&mut self, check: Check, has_passed: bool) -> Option<Instant> {
        (self.is_running, self.checked_at) = (false, Some(Instant::now()));
        match (check, has_passed) {
            (Check::FullPacket, true) => {}
            (Check::FullPacket, false) => self.raise(),
            (Check::Probe, true) => (self.since, self.failures) = (None, 0),
            (Check::Probe, false) => self.failures += 1,
        }
        self.since.filter(|_| self.failures >= FAILURES_TO_BLOCK)
    }
}

impl Connection {
    /// Starts a check of the link if one is due. Call this only if the peer is known to be alive, because the probes
    /// of a dead peer would fail too.
    pub(super) fn check_link(self: &Arc<Self>, is_needed: bool) {
        let Some(check) = self.suspicion().begin(is_needed) else {
            return;
        };
        let connection = self.clone();
        tokio::spawn(async move {
            let has_passed = match check {
                Check::FullPacket => {
                    let ping = connection.padded(connection.short(), FULL_PACKET_BYTES, 0);
                    timeout(RECEIVE_TIMEOUT, ping).await == Ok(true)
                }
                Check::Probe => connection.probe().await,
            };
            let since = connection.suspicion().end(check, has_passed);
            let before = std::mem::replace(&mut connection.contact().blocked_since, since);
            let peer = connection.node;
            match (before, since) {
                (None, Some(_)) => {
                    tracing::warn!(%peer, "the link to a peer passes pings but no data; check its MTU")
                }
                (Some(_), None) => tracing::info!(%peer, "the link to a peer passes data again"),
                _ => {}
            }
        });
    }

    /// Returns true if a large message gets through in both directions. It uses a new connection, so that
    /// retransmissions of earlier lost packets cannot delay it.
    async fn probe(&self) -> bool {
        let client = self.fresh();
        let sent = timeout(
            SEND_TIMEOUT,
            self.padded(client.clone(), PROBE_BYTES as usize, 0),
        );
        if sent.await != Ok(true) {
            return false;
        }
        let mut receive = Box::pin(self.padded(client, 0, PROBE_BYTES));
        for _ in 0..RECEIVE_TIMEOUTS_MAX {
            let before = self.received.load(Ordering::Relaxed);
            match timeout(RECEIVE_TIMEOUT, &mut receive).await {
                Ok(has_passed) => return has_passed,
                Err(_) if self.received.load(Ordering::Relaxed) == before => break,
                Err(_) => {}
            }
        }
        false
    }

    /// Sends a padded ping, and returns false if the connection failed. An error response from the peer counts as
    /// success, because it shows that the link carried the request.
    async fn padded(
        &self,
        mut client: Client,
        padding_bytes: usize,
        reply_padding_bytes: u32,
    ) -> bool {
        let request = PingRequest {
            padding: vec![0; padding_bytes].into(),
            reply_padding_bytes,
            ..PingRequest::default()
        };
        let error = client
            .ping(request)
            .await
            .err()
            .map(|status| convert::peer_error(self.node, &status));
        !matches!(error, Some(PeerError::Unreachable { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::Check::{FullPacket, Probe};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_suspects_are_probed_and_only_a_probe_clears_them() {
        let mut link = Suspicion::default();
        assert_eq!(link.begin(false), None);
        assert_eq!(
            [link.begin(true), link.begin(true)],
            [Some(FullPacket), None]
        );
        assert_eq!((link.end(FullPacket, true), link.begin(true)), (None, None));

        tokio::time::advance(FULL_PACKET_INTERVAL).await;
        assert_eq!(link.begin(true), Some(FullPacket));
        link.raise();
        let raised = Instant::now();
        assert_eq!(link.end(FullPacket, true), None);
        for (has_passed, blocked_since) in [(false, None), (false, Some(raised)), (true, None)] {
            assert_eq!(link.begin(false), Some(Probe));
            tokio::time::advance(Duration::from_secs(5)).await;
            assert_eq!(link.end(Probe, has_passed), blocked_since);
        }
        assert_eq!(link.begin(true), None);
    }
}
