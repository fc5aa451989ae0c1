//! After the quorum was lost for good: one node goes on alone, as another cluster.
//!
//! Only an operator can say that the others are gone: to a node, dead and unreachable look the same. What they had
//! acknowledged without this node is lost. The log gets one entry that no quorum agreed to: the members are this node and
//! nobody else. From there Raft goes on as ever. The new name keeps nodes of the old cluster out, should they come back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use metadata::command::{Command, RecoverCluster};
use metadata::feature_level::RESOURCES_LEVEL;
use metadata::former_members::{self, Former};
use metadata::ids::{LogIndex, NodeId};
use metadata::lineage::{self, Lineages};
use metadata::log::{self, MetadataLog as _};
use metadata::profile::BlobDuty;
use metadata::resource::{self, SINGLETON};
use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry as _;
use openraft::errors::Fatal;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use openraft::vote::RaftLeaderId as _;
use storage::error::StorageError;
use storage::log::{LogStore, VOTE};
use storage::state::{Applied, StateStore};

use crate::error::{MembershipError, StartError};
use crate::log_store::LogAdapter;
use crate::network::convert;
use crate::node::RaftNode;
use crate::types::{LogEntry, LogId, Membership, NodeAddress, TypeConfig, Vote};
use crate::{facts, incarnation};

/// Makes `survivor` the only member, in the log of a node that does not run. Nothing when it is that already.
///
/// # Errors
/// `lost` are not exactly the other voters, the log does not fit the state, or a store failed.
pub async fn take_over(
    log: Arc<dyn LogStore>,
    state: Arc<dyn StateStore>,
    (survivor, grpc_address): (NodeId, &str),
    lost: &BTreeSet<NodeId>,
) -> Result<(), StartError> {
    let mut adapter = LogAdapter::new(log.clone(), state.clone(), u64::MAX);
    adapter.check_covered_by_state()?;
    let failed = |error: std::io::Error| StartError::Raft(error.to_string());
    let applied = state.applied()?;
    let mut membership = convert::decode_membership(applied.membership)
        .map_err(failed)?
        .membership()
        .clone();
    let last = end_of_log(&mut adapter, &applied.log_id)
        .await
        .map_err(failed)?;
    // The first entry has number 0, and names the members. A power cut can take all of a young state.
    let first = match applied.log_id.is_empty() {
        true => 0,
        false => applied.index.0 + 1,
    };
    let not_applied = first..last.map_or(0, |last| last.index + 1);
    for entry in adapter
        .try_get_log_entries(not_applied)
        .await
        .map_err(failed)?
    {
        if let EntryPayload::Membership(newer) = entry.payload {
            membership = newer;
        }
    }
    let others = other_voters(&membership, &*state, survivor)?;
    if others.is_empty() {
        return Ok(());
    }
    if others != *lost {
        let others: Vec<String> = others.iter().map(ToString::to_string).collect();
        return Err(StartError::Options(format!(
            "the other voters are {}; if they are lost, pass exactly these node IDs to --without",
            others.join(",")
        )));
    }
    // It is all there is now, whatever it has forgotten.
    adapter.set_went_back(false)?;
    let vote = adapter.read_vote().await.map_err(failed)?;
    let voted = vote.map_or(0, |vote| vote.leader_id.term);
    let term = voted.max(last.map_or(0, |last| last.leader_id.term)) + 1;
    let vote = Vote::new_committed(term, survivor.0);
    let log_id = LogId::new(
        vote.leader_id.to_committed(),
        last.map_or(0, |last| last.index + 1),
    );
    let address = NodeAddress {
        grpc_address: grpc_address.to_owned(),
    };
    let alone = Membership::new(
        vec![BTreeSet::from([survivor.0])],
        BTreeMap::from([(survivor.0, address)]),
    )
    .map_err(|error| StartError::Options(error.to_string()))?;
    let entry = LogEntry::new_membership(log_id, alone);
    // The vote first: an entry of a term that this node has not voted in would be no entry of its log.
    log.set_hard_state(VOTE, convert::encode_vote(&vote), true)?;
    append(&*log, &entry)?;
    Ok(())
}

/// Returns the voters in the stored state of a stopped node, or `None` if the membership cannot be decoded.
pub fn stored_voters(applied: Applied) -> Option<Vec<NodeId>> {
    let stored = convert::decode_membership(applied.membership).ok()?;
    Some(stored.membership().voter_ids().map(NodeId).collect())
}

/// Fails unless `survivor` is a voter or a spare.
fn other_voters(
    membership: &Membership,
    state: &dyn StateStore,
    survivor: NodeId,
) -> Result<BTreeSet<NodeId>, StartError> {
    let is_edge =
        facts::registered(state, survivor)?.is_some_and(|own| own.profile.blobs == BlobDuty::Cache);
    if is_edge || membership.get_node(&survivor.0).is_none() {
        return Err(StartError::Options(format!(
            "node {survivor} cannot vote: it is an edge, or it is not a member of the cluster"
        )));
    }
    Ok(membership
        .voter_ids()
        .map(NodeId)
        .filter(|voter| *voter != survivor)
        .collect())
}

fn append(log: &dyn LogStore, entry: &LogEntry) -> Result<(), StorageError> {
    let (synced, outcome) = std::sync::mpsc::channel();
    let entries = vec![(entry.index(), convert::encode_entry(entry))];
    let told = Box::new(move |result| {
        // Whoever waits is still there.
        let _ = synced.send(result);
    });
    log.append(entries, told)?;
    outcome.recv().unwrap_or(Err(StorageError::Closed))
}

/// The last entry. A node that died while it took over a state has a log that ends before `applied`: the next start would mend
/// that, but not once there is an entry of a later term.
async fn end_of_log(log: &mut LogAdapter, applied: &[u8]) -> std::io::Result<Option<LogId>> {
    let last = log.get_log_state().await?.last_log_id;
    match convert::decode_log_id(applied)? {
        Some(applied) if last.is_none_or(|last| last.index < applied.index) => {
            log.purge(applied).await?;
            Ok(Some(applied))
        }
        _ => Ok(last),
    }
}

impl RaftNode {
    /// Assigns a new cluster ID to the state that [`take_over`] left, and returns the ID. `fork` is the last index that this
    /// node applied in the old cluster.
    ///
    /// # Errors
    /// The entry was not accepted by `deadline`.
    pub async fn succeed_cluster(
        &self,
        fork: LogIndex,
        deadline: Instant,
    ) -> Result<String, MembershipError> {
        let cluster_id = incarnation::cluster_id();
        self.barrier(deadline).await?;
        if self.level_in_force()? >= RESOURCES_LEVEL
            && let Some(parent) = log::read(self, lineage::of)?
        {
            let mut lineage = lineage::successor(parent, cluster_id.clone(), fork, None);
            if let Some(parent) = lineage.ancestors.last_mut() {
                parent.was_recovered = true;
            }
            let former = log::read(self, former_members::record)?;
            for put in [
                resource::put::<Former>(SINGLETON, former, None),
                resource::put::<Lineages>(SINGLETON, lineage, None),
            ] {
                let put = put.map_err(|error| MembershipError::Invalid(error.to_string()))?;
                self.decided_for(metadata::entry::OPERATOR, put, deadline)
                    .await?;
            }
        }
        let command = Command::RecoverCluster(RecoverCluster {
            cluster_id: cluster_id.clone(),
            survivor: self.options.node,
        });
        let index = self
            .decided_for(metadata::entry::OPERATOR, command, deadline)
            .await?;
        // A new node that replayed the log would take itself for one of the old cluster before it comes to the new name.
        // It gets a snapshot instead.
        self.compact(index.0, deadline).await?;
        Ok(cluster_id)
    }

    /// Drops the log through `index`, once the state has that.
    pub(crate) async fn compact(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        // A copy for others would keep the log.
        let outgoing = self.outgoing.clone();
        let given_up = crate::log_store::blocking(move || outgoing.give_up()).await;
        given_up.map_err(|error| MembershipError::Fatal(error.to_string()))?;
        let fatal = |error: Fatal<TypeConfig>| MembershipError::Fatal(error.to_string());
        let raft = &self.cluster.raft;
        let mut metrics = raft.metrics();
        raft.trigger().snapshot().await.map_err(fatal)?;
        let mut asked = false;
        loop {
            let (snapshot, purged) = {
                let metrics = metrics.borrow_and_update();
                let reached = |id: &Option<LogId>| id.as_ref().is_some_and(|id| id.index >= index);
                (reached(&metrics.snapshot), reached(&metrics.purged))
            };
            if purged {
                return Ok(());
            }
            if snapshot && !std::mem::replace(&mut asked, true) {
                raft.trigger().purge_log(index).await.map_err(fatal)?;
            }
            match tokio::time::timeout_at(deadline.into(), metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(MembershipError::Fatal("raft stopped".into())),
                Err(_) => return Err(MembershipError::OutcomeUnknown),
            }
        }
    }
}
