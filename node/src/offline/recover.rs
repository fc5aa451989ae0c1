//! `argosy recover`: a node goes on alone after the quorum was lost for good.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consensus::{Formation, MembershipError, RaftNode};
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{self, LogError, MetadataLog as _};
use metadata::query;
use metadata::record::BlobGroupRecord;
use metadata::resource;
use metadata::view::ViewError;
use mirror::sync::{Progress, Rules};
use trust::Dialer;

use crate::assemble::{self, StartupError};
use crate::config::Config;
use crate::host::credentials;

/// Replaying the log may take a while.
const RECOVERY_TIME: Duration = Duration::from_secs(600);

/// What went wrong.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory cannot be opened, or the members are others.
    #[error(transparent)]
    Startup(#[from] StartupError),
    /// The new cluster has no name yet. The command may be repeated.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The state cannot be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The sync rules could not be paused. The command may be repeated.
    #[error(transparent)]
    Log(#[from] LogError),
}

/// What goes on.
#[derive(Debug)]
pub struct Recovered {
    /// The name of the new cluster.
    pub cluster_id: String,
    /// What it knows.
    pub applied: LogIndex,
    /// Blobs without a copy here.
    pub elsewhere: BlobGroupRecord,
    /// The nodes that were lost and are still registered.
    pub lost: Vec<NodeId>,
    /// The sync rules, which are all paused.
    pub paused_rules: Vec<String>,
}

/// Makes the node of this configuration, which does not run, a cluster of its own. May be repeated after an error.
///
/// # Errors
/// [`RecoverError`].
pub async fn run(config: &Config, lost: &BTreeSet<NodeId>) -> Result<Recovered, RecoverError> {
    let disk = assemble::open_disk(config, &crate::assemble::host::System)?;
    let me = NodeId(config.raw.node.id);
    let disk_id = disk.directory.disk_id();
    let credentials = credentials::of(config, &disk_id).await?;
    let mut options = assemble::raft_options(config, &disk.directory, &Dialer::live(&credentials));
    // It asks nobody.
    options.members = Vec::new();
    options.formation = Formation::Manual;
    // Later entries of its log may never have been committed.
    let fork = disk
        .stores
        .state
        .applied()
        .map_err(StartupError::from)?
        .index;
    let address = (me, options.grpc_address.as_str());
    consensus::take_over(
        disk.stores.log.clone(),
        disk.stores.state.clone(),
        address,
        lost,
    )
    .await
    .map_err(StartupError::from)?;
    let log = Arc::clone(&disk.stores.log);
    let raft = RaftNode::open(options, log, disk.stores.state.clone())
        .await
        .map_err(StartupError::from)?;
    raft.join().await.map_err(StartupError::from)?;
    let paused_rules = pause_sync_rules(&raft).await?;
    let cluster_id = raft
        .succeed_cluster(fork, runtime::now() + RECOVERY_TIME)
        .await?;
    // At once: a node whose directory has the old name does not start.
    disk.directory
        .rebind_cluster(&cluster_id)
        .map_err(StartupError::from)?;
    // The operator has chosen this history.
    storage::layout::fence::lift(&config.raw.node.data_dir).map_err(StartupError::from)?;
    let (elsewhere, nodes) = log::read(raft.as_ref(), |view| {
        Ok((query::blobs_elsewhere(view, me)?, query::nodes(view)?))
    })?;
    let applied = raft.status().applied;
    raft.shutdown(runtime::now() + RECOVERY_TIME)
        .await
        .map_err(StartupError::from)?;
    let nodes = nodes.into_iter().map(|node| node.node);
    Ok(Recovered {
        cluster_id,
        applied,
        elsewhere,
        paused_rules,
        lost: nodes.filter(|node| *node != me).collect(),
    })
}

/// This node may have missed pushes of which a rule's destination has the only copy, and a run would overwrite them.
async fn pause_sync_rules(raft: &RaftNode) -> Result<Vec<String>, RecoverError> {
    let deadline = runtime::now() + RECOVERY_TIME;
    raft.barrier(deadline).await?;
    let rules = log::read(raft, |view| {
        resource::list::<Rules>(view, "", None, usize::MAX)
    })?;
    for rule in &rules {
        // It is rejected if the rule is paused already.
        raft.propose(
            resource::delete::<Progress>(&rule.name, None),
            metadata::entry::OPERATOR,
            deadline,
        )
        .await?;
    }
    Ok(rules.into_iter().map(|rule| rule.name).collect())
}
