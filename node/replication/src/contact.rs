//! Tracks which nodes can reach each other. Each ping response lists the peers that the responder can reach, so every
//! node also knows about the links between other nodes.

use std::time::Duration;

use metadata::connectivity::{Connectivity, Contacts};
use metadata::ids::NodeId;
use metadata::profile::BlobDuty;
use metadata::{log, query};
use proto::blob::{Downloads, PingReply, RelayedOffer};
use tokio::time::Instant;

use crate::obstacles::Report;
use crate::{Replication, convert, state};

/// A peer counts as steadily reachable once it has been responding for this long. If the peer is silent for the same
/// length of time, the period starts again.
const STEADY: Duration = Duration::from_secs(5);
/// A peer is reported as unreachable after it has not responded for this long. If the peer has crashed, the other nodes
/// have stopped reporting it as reachable by then, so a crash is never mistaken for a broken link.
pub(crate) const UNREACHED: Duration = Duration::from_secs(10);

/// A peer's reachability and status, as learned from pings.
#[derive(Clone, Debug)]
pub struct Contact {
    /// The time of the peer's last response. Before the first response, this is the time when pinging began.
    heard_at: Instant,
    /// The time since which the peer has responded without interruption.
    since: Option<Instant>,
    /// The time since which the link has been dropping large packets. The peer counts as unreachable from then on.
    pub(crate) blocked_since: Option<Instant>,
    report: PingReply,
}

impl Contact {
    pub(crate) fn new() -> Contact {
        Contact {
            heard_at: Instant::now(),
            since: None,
            blocked_since: None,
            report: PingReply::default(),
        }
    }

    pub(crate) fn hear(&mut self, report: PingReply) {
        let heard_at = Instant::now();
        let since = self.since.filter(|_| self.is_current()).or(Some(heard_at));
        *self = Contact {
            heard_at,
            since,
            blocked_since: self.blocked_since,
            report,
        };
    }

    /// Returns the time since the peer last responded. Responses on a link that drops large packets do not count.
    pub fn silence(&self) -> Duration {
        self.blocked_since
            .map_or(self.heard_at, |since| since.min(self.heard_at))
            .elapsed()
    }

    /// Returns true if the link to the peer delivers pings but drops large packets.
    pub fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    /// Returns whether the peer reports that it can reach `node`. Returns `None` if there is no current report, for
    /// example because either node has just started or is an edge.
    pub fn reaches(&self, node: NodeId) -> Option<bool> {
        let contacts = self
            .report
            .contacts
            .as_ref()
            .filter(|_| self.is_current())?;
        let is_reached = contacts.reached.contains(&node.0);
        (is_reached || contacts.unreached.contains(&node.0)).then_some(is_reached)
    }

    /// Returns true if the peer has rejoined the cluster and has not yet registered the blobs on its disk as copies.
    pub fn awaits_offer(&self) -> bool {
        self.is_current() && self.report.awaits_offer
    }

    /// Returns true if the peer reports that its disk has no space for uploads.
    pub fn is_full(&self) -> bool {
        self.is_current() && self.report.is_full
    }

    /// Returns the obstacles that the peer reports, or `None` if there is no current report.
    pub(crate) fn obstacles(&self) -> Option<Report> {
        let report = self.report.obstacles.as_ref();
        report.filter(|_| self.is_current()).map(Report::from_wire)
    }

    /// Returns the peer's last ping response, regardless of its age.
    pub(crate) fn report(&self) -> &PingReply {
        &self.report
    }

    /// Returns true if the peer has responded within the last five seconds, and its link is not blocked.
    pub fn is_current(&self) -> bool {
        self.since.is_some() && !self.is_blocked() && self.silence() < STEADY
    }

    /// Returns true if the peer has been responding without interruption for at least five seconds.
    pub fn is_steady(&self) -> bool {
        self.is_current() && self.since.is_some_and(|since| since.elapsed() >= STEADY)
    }
}

impl Replication {
    /// Sets the status that this node reports in ping responses: whether it accepts redirected downloads, and at which
    /// URL.
    pub fn offer_downloads(&self, downloads: Downloads) {
        *self.downloads.lock() = Some(downloads);
    }

    /// Returns this node's status for redirected downloads, with the current applied index and time filled in.
    pub(crate) fn current_downloads(&self) -> Option<Downloads> {
        let mut offer = self.downloads(self.log.node_id())?.0;
        let applied = log::read(&*self.log, |view| Ok(view.applied())).ok()?;
        let state = offer.state.get_or_insert_default();
        state.applied = applied.0;
        state.unix_ms = self.shutdown.clock().unix_ms();
        Some(offer)
    }

    /// Returns the last status that `node` reported for redirected downloads, and the age of that report. `node` may be
    /// this node.
    pub fn downloads(&self, node: NodeId) -> Option<(Downloads, Duration)> {
        if node == self.log.node_id() {
            let own = self.downloads.lock().clone();
            return own.map(|own| (own, Duration::ZERO));
        }
        let direct = self.peers.contact(node).and_then(|contact| {
            let silence = contact.silence();
            Some((contact.report.downloads?, silence))
        });
        let offers = direct.into_iter().chain(self.peers.relayed_offer(node));
        offers.min_by_key(|(_, age)| *age)
    }

    /// Returns the download status of the given nodes, on behalf of an edge that does not ping them itself.
    pub(crate) async fn relay_offers(&self, node_ids: &[u64]) -> Vec<RelayedOffer> {
        let mut nodes = state::members(&*self.log);
        nodes.retain(|node| node_ids.contains(&node.0));
        self.peers.refresh_offers(&nodes).await;
        let relay = |node: NodeId| {
            let (downloads, age) = if node == self.log.node_id() {
                (self.current_downloads()?, Duration::ZERO)
            } else {
                self.downloads(node)?
            };
            Some(RelayedOffer {
                node_id: node.0,
                downloads: Some(downloads),
                age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            })
        };
        nodes.into_iter().filter_map(relay).collect()
    }

    /// Returns which non-edge nodes can reach each other. If this node is an edge, its own observations are left out.
    pub fn connectivity(&self) -> Connectivity {
        let me = self.log.node_id();
        let mut nodes = log::read(&*self.log, query::nodes).unwrap_or_default();
        nodes.retain(|node| node.profile.blobs != BlobDuty::Cache);
        let (mut own, mut all) = (Contacts::default(), Connectivity::default());
        for node in nodes
            .iter()
            .map(|known| known.node)
            .filter(|node| *node != me)
        {
            let Some(contact) = self.peers.contact(node) else {
                continue;
            };
            own.reached.extend(contact.is_steady().then_some(node));
            own.unreached
                .extend((contact.silence() >= UNREACHED).then_some(node));
            if contact.is_current() {
                all.0.extend(
                    contact
                        .report
                        .contacts
                        .map(|contacts| (node, convert::contacts(&contacts))),
                );
            }
        }
        all.0.extend(
            nodes
                .iter()
                .any(|known| known.node == me)
                .then_some((me, own)),
        );
        all
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_contact_is_steady_after_five_seconds_without_a_gap() {
        let (mut contact, mut steady) = (Contact::new(), Vec::new());
        for pause in [4, 3, 3, 6, 3, 3] {
            advance(Duration::from_secs(pause)).await;
            contact.hear(PingReply {
                awaits_offer: true,
                ..PingReply::default()
            });
            steady.push(contact.is_steady());
        }
        assert_eq!(steady, [false, false, true, false, false, true]);
        advance(STEADY).await;
        assert!(!contact.is_steady() && !contact.awaits_offer());
    }
}
