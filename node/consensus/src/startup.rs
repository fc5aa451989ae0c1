//! Helper functions for starting a Raft node.

use std::fmt::Display;
use std::sync::Arc;

use metadata::ids::NodeId;
use storage::state::StateStore;

use crate::error::StartError;
use crate::facts;
use crate::feature_level::check_known;
use crate::log_store::LogAdapter;
use crate::network::client::Network;
use crate::network::peers::Peers;
use crate::options::RaftOptions;
use crate::state_machine::StateMachine;
use crate::types::Raft;

/// Creates the peer table with the disk IDs and the cluster ID from the stored state. These IDs are needed at startup,
/// because RPCs begin before this node has joined the cluster.
pub(crate) fn known_peers(
    options: &RaftOptions,
    state: &dyn StateStore,
) -> Result<Arc<Peers>, StartError> {
    let peers = Arc::new(Peers::of(options));
    peers.set_found(options.node, &options.grpc_address);
    peers.set_disks(&facts::nodes(state)?);
    if let Some(cluster) = facts::cluster(state)? {
        check_known(options.profile.feature_level, cluster.feature_level)?;
        peers.set_cluster(&cluster.cluster_id);
    }
    Ok(peers)
}

/// Starts Raft and waits until its metrics include the membership. Before that, a voter would not know that it is a
/// voter.
pub(crate) async fn start_raft(
    node: NodeId,
    config: openraft::Config,
    network: Network,
    log: LogAdapter,
    machine: StateMachine,
) -> Result<Raft, StartError> {
    let failed = |error: &dyn Display| StartError::Raft(error.to_string());
    let raft = Raft::new(node.0, Arc::new(config), network, log, machine)
        .await
        .map_err(|error| failed(&error))?;
    let answered = raft.with_raft_state(|_| ()).await;
    answered.map_err(|error| failed(&error))?;
    Ok(raft)
}
