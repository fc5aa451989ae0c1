//! When a manifest references under-replicated blobs, creates the missing copies at once instead of waiting for
//! background repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::ids::{LogIndex, NodeId, RuleId};
use metadata::placement::{Presence, Tally, Topology};
use metadata::view::MetadataView;
use metadata::{log, query};
use oci::{Digest, RepositoryName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::error::{PeerError, ReplicationError};
use crate::{Replication, placement};

const BLOBS_AT_ONCE: usize = 4;
/// The polling interval while no node can make a missing copy. In the meantime, repair may make the copy. The region
/// that needs the copy may also be marked as lost, in which case the copy is not required.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The number of polling intervals after which a node that failed to make a copy is tried again.
const LOOKS_BEFORE_RETRY: u32 = 10;

/// A blob's current and required number of copies, and the nodes chosen to make the missing copies.
struct Lack {
    copies: Tally,
    /// The nodes that should make a copy. This is empty if the remaining candidates cannot make enough copies.
    makers: Vec<NodeId>,
    revision: LogIndex,
}

impl Replication {
    /// Replicates each blob until it has the number of copies required to accept a manifest in its repository. Unknown
    /// blobs are skipped, since the state machine checks for those.
    ///
    /// # Errors
    /// Fails at once with [`ReplicationError::NoSource`] or [`ReplicationError::NodesDown`]. Fails with
    /// [`ReplicationError::TooFewCopies`] after `ReplicationOptions::copies_timeout` without progress.
    pub async fn complete_copies(
        self: &Arc<Self>,
        blobs: BTreeSet<(RepositoryName, Digest)>,
    ) -> Result<(), ReplicationError> {
        let _wait = runtime::Awaited::Peer.begin();
        // Progress on any blob resets the timeout for all blobs, because on a slow link one transfer may have to wait
        // for another.
        let progress = &watch::Sender::new(());
        stream::iter(blobs)
            .map(Ok)
            .try_for_each_concurrent(BLOBS_AT_ONCE, |(repository, digest)| async move {
                tokio::task::consume_budget().await;
                let mut copies = Tally::default();
                let mut moved = progress.subscribe();
                let stalled = async { while timeout(self.options.copies_timeout, moved.changed()).await.is_ok() {} };
                tokio::select! {
                    biased;
                    done = self.complete_blob(&repository, digest, progress, &mut copies) => return done,
                    () = stalled => {}
                }
                let Tally { reached, wanted } = copies;
                Err(ReplicationError::TooFewCopies { reached, wanted })
            })
            .await
    }

    /// Checks whether [`Replication::complete_copies`] would fail immediately, without making any copy.
    ///
    /// # Errors
    /// Returns the error that `complete_copies` would return.
    pub fn check_completable(
        &self,
        blobs: &BTreeSet<(RepositoryName, Digest)>,
    ) -> Result<(), ReplicationError> {
        log::read(&*self.log, |view| {
            Ok(blobs.iter().try_for_each(|(repository, digest)| {
                self.lack(view, repository, digest, &[]).map(drop)
            }))
        })?
    }

    async fn complete_blob(
        self: &Arc<Self>,
        repository: &RepositoryName,
        digest: Digest,
        progress: &watch::Sender<()>,
        copies: &mut Tally,
    ) -> Result<(), ReplicationError> {
        let (mut asked, mut idle_looks) = (Vec::new(), 0_u32);
        // Track the highest offset that each node has reached. A restarted transfer only counts as progress once it
        // passes that offset.
        let mut furthest_bytes = BTreeMap::new();
        while let Some(lack) = log::read(&*self.log, |view| {
            Ok(self.lack(view, repository, &digest, &asked))
        })?? {
            *copies = lack.copies;
            if lack.makers.is_empty() {
                sleep(LOOK_INTERVAL).await;
                idle_looks += 1;
                if idle_looks.is_multiple_of(LOOKS_BEFORE_RETRY) {
                    asked.clear();
                }
                continue;
            }
            let make = async |node: NodeId| {
                let mut bytes = furthest_bytes.get(&node).copied().unwrap_or(0);
                let made = self.have_made(node, digest, lack.revision, progress, &mut bytes);
                if let Err(error) = made.await {
                    tracing::warn!(peer = %node, %digest, %error, "failed to replicate a blob that a pushed manifest needs");
                }
                (node, bytes)
            };
            let reached = futures::future::join_all(lack.makers.iter().copied().map(make)).await;
            furthest_bytes.extend(reached);
            asked.extend(lack.makers);
            // Catch up with the leader, so that the next iteration sees the new copies.
            let deadline = runtime::now() + self.options.propose_timeout;
            if self.log.barrier(deadline).await.is_err() {
                // Ignore the error here. The caller proposes the manifest next, and that proposal reports the problem.
                break;
            }
        }
        Ok(())
    }

    /// Determines which copies the blob is missing, and which nodes should make them. Returns `None` if the blob has
    /// enough copies or is unknown.
    fn lack(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        digest: &Digest,
        asked: &[NodeId],
    ) -> Result<Option<Lack>, ReplicationError> {
        let Some(blob) = query::blob(view, digest)? else {
            return Ok(None);
        };
        let is_in_use =
            query::linked_blob(view, repository, digest)?.is_some_and(|link| link.is_in_use);
        let (topology, me) = (Topology::load(view)?, self.log.node_id());
        let (rule, holders) = (topology.rule_of(repository), &blob.holders);
        let copies = topology.for_manifest(rule, holders, is_in_use);
        if copies.is_met() {
            return Ok(None);
        }
        let topology = topology.seen_by(|node| node == me || self.peers.is_heard(node));
        if !holders
            .iter()
            .any(|node| self.may_return_soon(&topology, *node))
        {
            return Err(ReplicationError::NoSource(*digest));
        }
        let (up, rules) = (topology.up(), blob.rule_ids());
        let is_enough = |nodes: &[NodeId]| {
            topology
                .choose_for_manifest(rule, holders, is_in_use, nodes)
                .is_some()
        };
        let allowed = Vec::from_iter(
            up.iter()
                .copied()
                .filter(|node| topology.may_hold(&rules, *node)),
        );
        // Fail if the missing copies could only be made outside the regions that the blob is restricted to. To store
        // the blob outside those regions, a client must upload it again. Do not fail while new placement rules are
        // being applied, since the blob may still have its old rules.
        if !is_enough(&allowed) && is_enough(&up) && topology.rules.recount.is_none() {
            let Tally { reached, wanted } = copies;
            return Err(ReplicationError::TooFewCopies { reached, wanted });
        }
        let mut nodes = topology.present(&allowed);
        if !is_enough(&nodes) {
            self.check_needed_nodes(&topology, rule)?;
        }
        nodes.retain(|node| {
            let is_unwritable = self.peers.refuses_copies(*node) || self.peers.is_full(*node);
            !is_unwritable && !self.peers.lacks_quorum(*node) && !asked.contains(node)
        });
        let order = placement::order(&digest.to_key(), &topology, &nodes);
        let makers = topology.choose_for_manifest(rule, holders, is_in_use, &order);
        Ok(Some(Lack {
            copies,
            makers: makers.unwrap_or_default(),
            revision: view.applied(),
        }))
    }

    /// Returns true if `node` is worth waiting for. A node that is unresponsive, but not marked as down or lost, may
    /// only be restarting. A node that is marked as down or lost is worth waiting for if it responds again, because the
    /// mark is only cleared a few seconds later.
    fn may_return_soon(&self, topology: &Topology, node: NodeId) -> bool {
        match topology.presence(node) {
            Presence::Present | Presence::Silent => true,
            Presence::Lost | Presence::Down => {
                node == self.log.node_id() || self.peers.is_heard(node)
            }
        }
    }

    /// Returns true if `node` is marked as down or in a lost region, and also does not respond to this node.
    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        !self.peers.is_heard(node)
            && log::read(&*self.log, |view| Topology::of_nodes(view, &[node]))
                .is_ok_and(|topology| !self.may_return_soon(&topology, node))
    }

    /// Checks that enough nodes are up to accept an upload to the repository.
    ///
    /// # Errors
    /// Returns [`ReplicationError::NodesDown`] if a required node is down.
    pub fn check_storable(&self, repository: &RepositoryName) -> Result<(), ReplicationError> {
        let topology = log::read(&*self.log, Topology::load)?;
        self.check_needed_nodes(&topology, topology.rule_of(repository))
    }

    /// Fails if a push under this placement rule requires nodes that are down, or that are in a lost region and do not
    /// respond.
    pub(crate) fn check_needed_nodes(
        &self,
        topology: &Topology,
        rule: RuleId,
    ) -> Result<(), ReplicationError> {
        let down = topology.needed_and_down(rule);
        if !down.is_empty() {
            return Err(ReplicationError::NodesDown(down));
        }
        let lost = topology.needed_and_lost(rule);
        if !lost.is_empty()
            && !lost
                .iter()
                .any(|node| self.may_return_soon(topology, *node))
        {
            return Err(ReplicationError::NodesDown(lost));
        }
        Ok(())
    }

    async fn have_made(
        self: &Arc<Self>,
        node: NodeId,
        digest: Digest,
        revision: LogIndex,
        progress: &watch::Sender<()>,
        furthest_bytes: &mut u64,
    ) -> Result<(), PeerError> {
        let (limit, silent) = (self.options.fetch_stall_timeout, |_| {
            PeerError::Timeout(node)
        });
        let mut reports = if node == self.log.node_id() {
            self.copy_on_demand(digest, revision)
        } else {
            let begun = self.peers.make_copy(node, &digest, revision);
            timeout(limit, begun).await.map_err(silent)??
        };
        while let Some(received_bytes) =
            timeout(limit, reports.try_next()).await.map_err(silent)??
        {
            if received_bytes > *furthest_bytes {
                *furthest_bytes = received_bytes;
                progress.send_replace(());
            }
        }
        progress.send_replace(());
        Ok(())
    }
}
