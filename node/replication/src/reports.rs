//! Collects what the voters and spares say about themselves in their ping responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::{log, query};

use crate::Replication;
use crate::obstacles::Cause;

/// The state of one node, as it has reported within the last five seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The causes of its obstacles.
    pub causes: Vec<Cause>,
    /// The voters and spares that have responded to it within the last five seconds.
    pub hears: BTreeSet<NodeId>,
    /// True if it passes a pod's readiness probe, and is not terminating.
    pub offers_downloads: bool,
    /// True if it has rejoined the cluster, and has not yet registered the blobs on its disk as copies.
    pub awaits_offer: bool,
    /// The number of blobs whose only copy is on this node, and is corrupt.
    pub corrupt_last_copies: u64,
}

impl NodeReport {
    /// Returns true if Kubernetes has told the node's pod to stop.
    pub fn is_departing(&self) -> bool {
        self.causes.iter().any(|cause| cause.is_departure())
    }
}

impl Replication {
    /// Returns the reports of this node and of the other voters and spares. A node is left out if it does not respond,
    /// or has not checked itself yet.
    pub fn reports(&self) -> BTreeMap<NodeId, NodeReport> {
        let hears = self.heard_nodes();
        let of_peer = |node: &NodeId| {
            let contact = self.peers.contact(*node)?;
            let reply = contact.report();
            // A node of version 0.6.0 lists only the peers that have responded steadily.
            let contacts = reply.contacts.iter();
            let heard = contacts.flat_map(|all| all.heard.iter().chain(&all.reached));
            let report = NodeReport {
                causes: contact.obstacles()?.of_pushes,
                hears: heard.copied().map(NodeId).collect(),
                offers_downloads: reply.downloads.as_ref().is_some_and(|offer| offer.is_ready),
                awaits_offer: reply.awaits_offer,
                corrupt_last_copies: reply.corrupt_last_copies,
            };
            Some((*node, report))
        };
        let mut reports = BTreeMap::from_iter(hears.iter().filter_map(of_peer));
        let own = NodeReport {
            causes: self.obstacles().iter().map(|one| one.cause).collect(),
            hears,
            offers_downloads: (self.downloads.lock().as_ref()).is_some_and(|offer| offer.is_ready),
            awaits_offer: self.awaits_offer.load(Ordering::Relaxed),
            corrupt_last_copies: self.corrupt_last_copies.load(Ordering::Relaxed),
        };
        reports.insert(self.log.node_id(), own);
        reports
    }

    /// Returns true if a node has yet to compare its disk with the metadata. No other node may give up a copy
    /// meanwhile, because the recorded copies on that node might not exist.
    pub fn is_any_comparing(&self) -> bool {
        let reports = self.reports();
        (reports.values()).any(|report| report.causes.contains(&Cause::Comparing))
    }

    /// Returns the other voters and spares that have responded within the last five seconds.
    pub(crate) fn heard_nodes(&self) -> BTreeSet<NodeId> {
        let topology = log::read(&*self.log, Topology::load).unwrap_or_default();
        let nodes = topology.voters_and_spares().map(|(node, _)| *node);
        let is_heard = |node: &NodeId| {
            *node != self.log.node_id()
                && (self.peers.contact(*node)).is_some_and(|contact| contact.is_current())
        };
        nodes.filter(is_heard).collect()
    }

    /// Counts the blobs whose only copy is a corrupt one on this node, and keeps the number for this node's report.
    pub(crate) async fn count_corrupt_last_copies(&self) -> u64 {
        let (me, corrupt) = (self.log.node_id(), self.blobs.damaged().await);
        let is_last = |digest: &_| {
            let blob = log::read(&*self.log, |view| query::blob(view, digest));
            let blob = blob.ok().flatten();
            blob.is_some_and(|blob| blob.holders == [me] && blob.condemned_since.is_none())
        };
        let count = corrupt.into_iter().flatten().filter(is_last).count() as u64;
        self.corrupt_last_copies.store(count, Ordering::Relaxed);
        count
    }
}
