//! Who reaches whom. Every ping's response carries the responder's own contacts, so each node sees the links between the others.

use std::time::Duration;

use metadata::connectivity::{Connectivity, Contacts};
use metadata::ids::NodeId;
use metadata::profile::BlobDuty;
use metadata::{log, query};
use proto::blob::{Downloads, PingReply, RelayedOffer};
use tokio::time::Instant;

use crate::{Replication, convert, state};

/// A longer silence interrupts a contact, and a contact is steady once it has lasted as long.
const STEADY: Duration = Duration::from_secs(5);
/// Longer than a report on a dead node stays around, so that a death never looks like a cut link.
pub(crate) const UNREACHED: Duration = Duration::from_secs(10);

/// What pings have shown of a peer.
#[derive(Clone, Debug)]
pub struct Contact {
    /// Its last response; before the first, when this node began to ask.
    heard_at: Instant,
    /// The first of its uninterrupted responses.
    since: Option<Instant>,
    /// From then on the link has passed only small packets, which counts as silence.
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

    /// How long it has not responded, or only to pings.
    pub fn silence(&self) -> Duration {
        self.blocked_since
            .map_or(self.heard_at, |since| since.min(self.heard_at))
            .elapsed()
    }

    /// Whether large probes fail on its link, although pings passed.
    pub fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    /// Whether it reports that it reaches `node`. `None` if it says neither: one of them has just started, or is an edge.
    pub fn reaches(&self, node: NodeId) -> Option<bool> {
        let contacts = self
            .report
            .contacts
            .as_ref()
            .filter(|_| self.is_current())?;
        let is_reached = contacts.reached.contains(&node.0);
        (is_reached || contacts.unreached.contains(&node.0)).then_some(is_reached)
    }

    /// Whether it has rejoined with blobs that are not counted yet.
    pub fn awaits_offer(&self) -> bool {
        self.is_current() && self.report.awaits_offer
    }

    /// Whether its disk has no room for uploads.
    pub fn is_full(&self) -> bool {
        self.is_current() && self.report.is_full
    }

    /// Its last response, however old.
    pub(crate) fn report(&self) -> &PingReply {
        &self.report
    }

    /// Whether it has responded in the last seconds.
    pub fn is_current(&self) -> bool {
        self.since.is_some() && !self.is_blocked() && self.silence() < STEADY
    }

    /// Whether it has responded throughout the last seconds.
    pub fn is_steady(&self) -> bool {
        self.is_current() && self.since.is_some_and(|since| since.elapsed() >= STEADY)
    }
}

impl Replication {
    /// Sets what this node's responses to pings say about redirected downloads.
    pub fn offer_downloads(&self, downloads: Downloads) {
        *self.downloads.lock() = Some(downloads);
    }

    /// This node's offer, with its state as of now.
    pub(crate) fn current_downloads(&self) -> Option<Downloads> {
        let mut offer = self.downloads(self.log.node_id())?.0;
        let applied = log::read(&*self.log, |view| Ok(view.applied())).ok()?;
        let state = offer.state.get_or_insert_default();
        state.applied = applied.0;
        state.unix_ms = self.shutdown.clock().unix_ms();
        Some(offer)
    }

    /// What a node, this one or another, has last said about redirected downloads, and how long ago.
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

    /// The offers of route targets, for an edge that asks.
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

    /// The links among the voters and spares. An edge has no report of its own in it.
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
