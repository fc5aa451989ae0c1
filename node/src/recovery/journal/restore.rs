//! Restores the metadata from a bucket onto an empty node, which then replaces the cluster that wrote the metadata.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bucket::{Bucket, BucketError, Load};
use consensus::{FROM_BUCKET, RaftNode, RestoreError};
use metadata::backup::Keep;
use metadata::placement::Topology;
use proto::admin::RestoreBucketReply;
use runtime::Backoff;
use storage::state::StateStore as _;
use tokio::sync::{Mutex, watch};

use super::scratch::Scratch;
use crate::config::Config;

const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
/// The retry delay if the metadata in the bucket cannot be loaded. It is long because each attempt downloads the
/// metadata again.
const SLOW_RETRY: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

/// Restores the metadata from the bucket, either automatically at startup or when an operator requests it.
pub(crate) struct Restorer {
    raft: Arc<RaftNode>,
    pub(crate) bucket: Arc<Bucket>,
    directory: Mutex<PathBuf>,
    /// The result of this process's restore, which is repeated to a caller who has missed it.
    restored: OnceLock<RestoreBucketReply>,
    /// True if the node restores automatically at startup. That applies if `bucket.metadata` is on and the node would
    /// otherwise bootstrap a single-node cluster.
    is_automatic: bool,
    /// The reason why the automatic restore has not finished yet. Clients can see it, so it must not contain host names
    /// or keys.
    pub(crate) waiting: watch::Sender<Option<String>>,
}

impl Restorer {
    pub(crate) fn new(config: &Config, raft: Arc<RaftNode>, bucket: Arc<Bucket>) -> Restorer {
        let raw = &config.raw;
        Restorer {
            raft,
            bucket,
            directory: Mutex::new(raw.node.data_dir.join("snapshots/bucket")),
            is_automatic: raw.bucket.metadata
                && raw.cluster.members.len() <= 1
                && !raw.cluster.waits_to_be_added(),
            waiting: watch::Sender::default(),
            restored: OnceLock::new(),
        }
    }

    /// Runs the automatic restore, if it applies, before the node forms a cluster. Retries until the node has a state
    /// or the bucket turns out to hold no metadata.
    pub(crate) async fn before_joining(&self) {
        let (mut backoff, mut reported) = (Backoff::new(RETRY.0, RETRY.1), String::new());
        while self.is_automatic && matches!(self.raft.prepare_restore(FROM_BUCKET), Ok(None)) {
            if self.waiting.borrow().is_none() {
                self.waiting.send_replace(Some(
                    "loading the registry from the bucket, as soon as the previous cluster's \
                     lease on the bucket has ended"
                        .to_owned(),
                ));
            }
            let error = match Box::pin(self.restore(Load::Automatic, true)).await {
                Ok(_) | Err(LoadError::Bucket(BucketError::NoJournal)) => break,
                Err(error) => error,
            };
            if std::mem::replace(&mut reported, error.to_string()) != reported {
                tracing::warn!(%error, "failed to load the registry from the bucket");
            }
            let (reason, pause) = match error {
                LoadError::Bucket(
                    BucketError::Live(_)
                    | BucketError::Foreign(_)
                    | BucketError::Contested
                    | BucketError::Ownerless
                    | BucketError::OwnerDamaged
                    | BucketError::RolledBack,
                ) => (&*reported, backoff.next_delay()),
                LoadError::Bucket(BucketError::Store(_) | BucketError::Timeout) => (
                    "the bucket cannot be reached; see the node's log",
                    backoff.next_delay(),
                ),
                _ => (
                    "the metadata in the bucket cannot be loaded; see the node's log",
                    SLOW_RETRY,
                ),
            };
            self.waiting.send_replace(Some(reason.to_owned()));
            // Wait before retrying, but wake up early if an operator completes a manual restore.
            drop(
                tokio::time::timeout(pause, self.waiting.subscribe().wait_for(Option::is_none))
                    .await,
            );
        }
        self.waiting.send_replace(None);
    }

    pub(crate) async fn restore(
        &self,
        load: Load,
        keeps_rules: bool,
    ) -> Result<RestoreBucketReply, LoadError> {
        let directory = self.directory.lock().await;
        if self.raft.prepare_restore(FROM_BUCKET)?.is_some() {
            return Ok(self.restored.get().copied().unwrap_or_default());
        }
        let outcome = self
            .load(
                load,
                keeps_rules,
                Scratch::new(self.raft.clone(), directory.clone()),
            )
            .await;
        drop(tokio::fs::remove_dir_all(&*directory).await);
        outcome.inspect(|reply| {
            self.restored.get_or_init(|| *reply);
            self.waiting.send_replace(None);
        })
    }

    async fn load(
        &self,
        load: Load,
        keeps_rules: bool,
        mut scratch: Scratch,
    ) -> Result<RestoreBucketReply, LoadError> {
        let is_complete = self.bucket.load(load, &mut scratch).await?;
        let (state, mut old) = (
            scratch.state.ok_or(BucketError::NoJournal)?,
            (Topology::default(), 0),
        );
        state
            .read(&mut |view| {
                Topology::load(view).map(|topology| old = (topology, view.applied().0))
            })
            .map_err(BucketError::from)?;
        let (topology, log_index) = old;
        let keep = if is_complete && topology.nodes.len() == 1 {
            Keep::BucketAndProgress
        } else {
            Keep::Bucket
        };
        let count = topology.rules.rules.len() as u64;
        let rules = topology.rules.rules.into_iter().filter(|_| keeps_rules);
        let rules = Vec::from_iter(rules.map(|rule| (rule.repositories, rule.terms)));
        let rules_restored = rules.len() as u64;
        self.raft
            .restore_with_rules(state.clone(), keep, rules)
            .await?;
        tracing::info!(log_index, "loaded the registry from the bucket");
        Ok(RestoreBucketReply {
            log_index,
            is_complete,
            rules_left_out: count - rules_restored,
            rules_restored,
        })
    }
}
