//! Handles the first start after `argosy accept-copy`. Sync rules, backups and retention are paused unless the copied
//! data directory proves to be up to date.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use admin::{Admin, AdminError, Principal};
use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::log::{LogError, MetadataLog as _};
use runtime::{Job, Shutdown};
use storage::error::StorageError;
use storage::layout::rollback;
use tokio::time::Instant;

use crate::config::Config;
use crate::recovery::journal::restore::Restorer;

const INTERVAL: Duration = Duration::from_millis(200);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long this node must follow one leader before it considers itself up to date. If the leader also started from a
/// copied directory, the leader has paused sync rules, backups and retention by then.
const FOLLOW_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum RollbackError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

struct Check {
    root: PathBuf,
    raft: Arc<RaftNode>,
    admin: Admin,
    bucket: Option<Arc<Restorer>>,
    /// The leader that this node follows, and since when.
    following: Option<(NodeId, Instant)>,
}

/// Starts a job that checks whether a copied data directory is up to date. Until that job finishes, the node runs no
/// sync rules, backups or retention.
pub(crate) fn start(
    config: &Config,
    raft: &Arc<RaftNode>,
    admin: &Admin,
    bucket: Option<Arc<Restorer>>,
    work: &Shutdown,
) {
    let root = config.raw.node.data_dir.clone();
    if !rollback::is_marked(&root) {
        return;
    }
    let mut check = Check {
        root,
        raft: raft.clone(),
        admin: admin.clone(),
        bucket,
        following: None,
    };
    let mut job = Job::new(
        work,
        "accepted-copy",
        "check whether the copied data directory is up to date",
        INTERVAL,
    )
    .steady();
    work.background(
        "check whether the copied data directory is up to date",
        async move { while !matches!(job.run(check.step()).await, Some(Ok(true))) {} },
    );
}

impl Check {
    /// Makes one attempt at the check. Returns true when it is complete and the directory is no longer marked as a
    /// copy.
    async fn step(&mut self) -> Result<bool, RollbackError> {
        let Some(leader) = self.raft.status().leader.filter(|_| self.raft.has_quorum()) else {
            self.following = None;
            return Ok(false);
        };
        self.following.take_if(|(known, _)| *known != leader);
        let (_, since) = *self.following.get_or_insert((leader, Instant::now()));
        let leads = leader == self.raft.node_id();
        if !leads && since.elapsed() < FOLLOW_TIME {
            return Ok(false);
        }
        self.raft.barrier(runtime::now() + BARRIER_TIMEOUT).await?;
        if leads {
            let bucket = self.bucket.as_ref();
            match bucket.map_or(Some(false), |one| one.bucket.proves_current()) {
                None => return Ok(false),
                Some(true) => {}
                Some(false) => {
                    self.admin
                        .pause_after_rollback(&Principal::Operator)
                        .await?;
                    tracing::warn!(
                        "this data directory is a copy that may be out of date; any sync rules, backup schedule and \
                         retention are paused, and `clusterctl health` says how to resume them"
                    );
                }
            }
        }
        rollback::clear(&self.root)?;
        self.raft.hold_back(false);
        Ok(true)
    }
}
