//! What peers say of this node that it cannot know itself: that it was removed, that they know it with another disk, or that its
//! disk went back in time.

use std::sync::atomic::Ordering;

use metadata::{lineage, log, query};

use crate::error::StartError;
use crate::facts;
use crate::node::RaftNode;
use crate::types::LeaderId;

impl RaftNode {
    /// A peer knows this node with another disk, or with a later state of this one.
    pub(crate) fn refuse_disk(&self) {
        if !self.disk_refused.send_replace(true) {
            tracing::error!(error = %self.disk_replaced(), "a peer reports that this node's disk was replaced or rolled back");
        }
    }

    /// Whether a caller that knows this node with another disk is right. A node that waits for a restore or to be added knows
    /// no cluster yet, and believes only a leader: any survivor of a lost cluster may call its address.
    pub(crate) fn believes_disk_claim(&self, is_leader: bool) -> bool {
        is_leader
            || self.cluster.peers.cluster().is_some()
            || self.bootstraps.load(Ordering::Acquire)
    }

    /// Whether this node was removed from its cluster: the log says so, or, to a node that was away meanwhile, a peer.
    pub fn is_removed(&self) -> bool {
        let node = self.options.node;
        self.removed.load(Ordering::Acquire)
            || facts::is_removed(&*self.state, node).unwrap_or(false)
    }

    /// A peer says that this node was removed.
    pub(crate) fn note_removal(&self) {
        if !self.removed.swap(true, Ordering::AcqRel) {
            tracing::error!("this node was removed from the cluster; stop it");
        }
    }

    /// Another cluster knows this node with another disk. Either this disk was emptied and this node then formed a
    /// cluster of its own, or that cluster has the address of a stranger. Here they look the same, so this node
    /// stays up for an operator to look at, but acknowledges nothing until it is restarted.
    pub(crate) fn refuse_cluster(&self, theirs: &str, disk: &str) {
        // A restored or recovered cluster did not form by mistake, and the nodes of the old one still call its addresses.
        let is_successor = log::read(self, |view| {
            Ok(
                query::cluster(view)?.is_some_and(|cluster| cluster.restored_from.is_some())
                    || lineage::of(view)?.is_some_and(|lineage| !lineage.ancestors.is_empty()),
            )
        });
        if !matches!(is_successor, Ok(true)) && !self.claimed.swap(true, Ordering::AcqRel) {
            tracing::error!(
                cluster = theirs,
                disk,
                "another cluster lists this node as a member, but with a different disk, so this \
                 node is refusing requests. Either replace the node in that cluster, or correct \
                 that cluster's addresses. Then restart this node"
            );
        }
    }

    /// Whether another cluster knows this node with another disk: what this node says may be about the wrong cluster.
    pub fn is_claimed_elsewhere(&self) -> bool {
        self.claimed.load(Ordering::Acquire)
    }

    /// Whether this log lacks entries that `leader` heard acknowledged: the disk was put back to an older moment, as a
    /// whole, so that nothing on it tells. The leader goes on counting them, and one more loss could cost what only this node
    /// and the lost one had. Under one leader nothing that was acknowledged is ever cut off.
    ///
    /// Only a start can come with another disk, so the first answer is enough.
    pub(crate) fn went_back(&self, leader: LeaderId, acknowledged: u64) -> std::io::Result<bool> {
        if acknowledged == 0 || self.log_confirmed.load(Ordering::Acquire) {
            return Ok(false);
        }
        // A state that was just taken over may be ahead of the log.
        let last = self.log.last_index()?.max(self.applied().0);
        // A leader that was deposed meanwhile speaks of what its successor may have cut off. The vote is read last: it is
        // written before anything is cut.
        let voted = self.log.saved_vote()?;
        if voted.is_some_and(|vote| leader < vote.leader_id) {
            return Ok(false);
        }
        let went_back = last < acknowledged;
        match went_back {
            true => {
                self.log
                    .set_went_back(true)
                    .map_err(std::io::Error::other)?;
                self.refuse_disk();
            }
            false => self.log_confirmed.store(true, Ordering::Release),
        }
        Ok(went_back)
    }

    pub(crate) fn disk_replaced(&self) -> StartError {
        let node = self.options.node;
        match self.log.went_back().unwrap_or_default() {
            true => StartError::DiskWentBack { node },
            false => StartError::DiskReplaced { node },
        }
    }

    /// Completes when a peer knew this node with another disk.
    pub(crate) async fn disk_was_refused(&self) {
        let mut refused = self.disk_refused.subscribe();
        // The sender is a part of this node, so it cannot be gone.
        let _ = refused.wait_for(|refused| *refused).await;
    }
}
