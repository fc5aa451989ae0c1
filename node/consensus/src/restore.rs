//! A new cluster from the state of a backup.
//!
//! The node has nothing yet and waits. It gets the state as it would get a snapshot from a leader, so a crash leaves it
//! either empty or with all of it. The leader is nobody: the only member is this node, which then elects itself. The log
//! goes on behind the index of the backup, because records refer to indexes before it.
//!
//! The new cluster has a name of its own, drawn here, that no node of the old one carries: they refuse each other
//! (protocols.md section 9).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::backup::{Incarnation, Restoration};
use metadata::ids::LogIndex;
use metadata::invariants;
use metadata::pattern::RepositoryPattern;
use metadata::placement::PlacementTerms;
use metadata::view::ViewError;
use openraft::vote::RaftLeaderId as _;
use storage::error::StorageError;
use storage::failpoints::storage_hit;
use storage::rocks::{RocksState, StorageOptions};
use storage::snapshot_stream::{SnapshotReader, SnapshotWriter};
use storage::state::{Applied, StateStore as _};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::OwnedMutexGuard;

use crate::error::{RestoreError, log_error};
use crate::facts;
use crate::feature_level::check_known;
use crate::incarnation;
use crate::network::convert;
use crate::node::RaftNode;
use crate::options::Formation;
use crate::snapshot::incoming::{Incoming, ReceivedFile, SCRATCH_STATE};
use crate::snapshot::{CHUNK_BYTES, Snapshot, SnapshotData, meta_of};
use crate::types::{LogId, Membership, NodeAddress, StoredMembership, Vote};

/// No node has this number: whose snapshot a restored state is.
const NOBODY: u64 = 0;

/// In place of a backup ID, which has no space. A node that would form a cluster may do this restore first.
pub const FROM_BUCKET: &str = "the bucket";

/// A state on its way in. Nothing happened until it is installed.
pub struct IncomingState {
    node: Arc<RaftNode>,
    received: ReceivedFile,
    file: tokio::fs::File,
    pub(crate) additions: Additions,
    /// One at a time, unless it is only checked.
    _turn: Option<OwnedMutexGuard<Option<Incoming>>>,
}

/// What the new cluster gets besides the records of the backup.
#[derive(Default)]
pub(crate) struct Additions {
    /// Where the old cluster's history ends, if that is not the index of the state, and its last event if nothing is lost.
    pub(crate) fork: Option<(LogIndex, Option<u64>)>,
    rules: Vec<(RepositoryPattern, PlacementTerms)>,
}

impl RaftNode {
    /// Whether a restore may begin here: `None` when it may, the name of the cluster when this node was made from this
    /// very backup.
    ///
    /// # Errors
    /// The node has another state, or does not wait for one.
    pub fn prepare_restore(&self, backup_id: &str) -> Result<Option<String>, RestoreError> {
        if let Some(cluster) = facts::cluster(&*self.state)? {
            return match cluster.restored_from.as_deref() == Some(backup_id) {
                true => Ok(Some(cluster.cluster_id)),
                false => Err(RestoreError::NotEmpty {
                    cluster: cluster.cluster_id,
                }),
            };
        }
        if self.options.formation != Formation::Manual
            && (backup_id != FROM_BUCKET || self.has_joined())
        {
            return Err(RestoreError::NotWaiting);
        }
        if self.log.has_entries()? || !self.state.applied()?.log_id.is_empty() {
            return Err(RestoreError::Forming);
        }
        Ok(None)
    }

    /// Begins to receive the state of a backup.
    ///
    /// # Errors
    /// Another state is being received, or the disk failed.
    pub fn receive_state(self: &Arc<Self>) -> Result<IncomingState, RestoreError> {
        let turn = self.receiving.clone().try_lock_owned();
        let mut turn = turn.map_err(|_| RestoreError::Busy)?;
        *turn = None;
        Ok(IncomingState {
            _turn: Some(turn),
            ..self.receive_state_to_check()?
        })
    }

    /// Begins to receive a state for [`IncomingState::check`], which any node can do beside its work.
    pub fn receive_state_to_check(self: &Arc<Self>) -> Result<IncomingState, RestoreError> {
        let (received, file) = ReceivedFile::create(&self.options.snapshot_directory)?;
        Ok(IncomingState {
            node: self.clone(),
            received,
            file: tokio::fs::File::from_std(file),
            additions: Additions::default(),
            _turn: None,
        })
    }
}

impl IncomingState {
    /// Installs these placement rules with the state, so that there is no moment without them.
    pub fn set_rules(&mut self, rules: Vec<(RepositoryPattern, PlacementTerms)>) {
        self.additions.rules = rules;
    }

    /// Takes the next bytes.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        self.file.write_all(bytes).await.map_err(not_written)
    }

    /// Makes this node a cluster with the received state, however long that takes, and waits for `lead_time` until it leads
    /// it. Returns the name of the cluster and the index of the state. Nothing changed when the state is damaged.
    ///
    /// # Errors
    /// [`RestoreError`]. The restore may be repeated.
    pub async fn install(
        mut self,
        backup_id: &str,
        lead_time: Duration,
    ) -> Result<(String, LogIndex), RestoreError> {
        self.file.flush().await.map_err(not_written)?;
        let node = self.node.clone();
        if node.prepare_restore(backup_id)?.is_some() {
            return Err(RestoreError::Busy);
        }
        let incarnation = node.incarnation(backup_id)?;
        let cluster_id = incarnation.cluster_id.clone();
        // A new term: the vote must not be older than one that this node gave away while it waited.
        let term = node.status().term + 1;
        let vote = Vote::new_committed(term, NOBODY);
        let (received, additions, here) = (self.received, self.additions, node.clone());
        let rewriting = move || here.rewritten(received, &incarnation, vote, &additions);
        let rewritten = runtime::blocking(rewriting).await;
        let (state, applied) =
            rewritten.map_err(|error| RestoreError::Raft(error.to_string()))??;
        let failed = |error: std::io::Error| RestoreError::Raft(error.to_string());
        let snapshot = Snapshot {
            meta: meta_of(&applied).map_err(failed)?,
            snapshot: SnapshotData::Received(state),
        };
        let stopped = |error| RestoreError::Raft(log_error(error).to_string());
        let raft = &node.cluster.raft;
        storage_hit("restore_before_install")?;
        raft.install_full_snapshot(Vote::new_committed(term, NOBODY), snapshot)
            .await
            .map_err(stopped)?;
        storage_hit("restore_after_install")?;
        node.cluster.peers.set_cluster(&cluster_id);
        node.set_joined();
        raft.trigger().elect(false).await.map_err(stopped)?;
        node.wait_registered(runtime::now() + lead_time).await?;
        Ok((cluster_id, applied.index))
    }

    /// Installs the state as a restore would, but into a scratch database, and returns what is wrong with it. Run one at a time.
    pub async fn check(mut self, backup_id: &str) -> Result<Vec<String>, RestoreError> {
        self.file.flush().await.map_err(not_written)?;
        let (node, incarnation) = (self.node.clone(), self.node.incarnation(backup_id)?);
        let directory = node.options.snapshot_directory.join(SCRATCH_STATE);
        let check = move || {
            let vote = Vote::new_committed(1, NOBODY);
            let (rewritten, _) =
                node.rewritten(self.received, &incarnation, vote, &self.additions)?;
            let violations = violations(&rewritten, &directory);
            drop(std::fs::remove_dir_all(&directory));
            violations
        };
        let checked = runtime::blocking(check).await;
        match checked.map_err(|error| RestoreError::Raft(error.to_string()))? {
            Err(error @ RestoreError::Storage(StorageError::DamagedStream { .. })) => {
                Ok(vec![error.to_string()])
            }
            Err(RestoreError::View(error)) => Ok(vec![error.to_string()]),
            outcome => outcome,
        }
    }
}

fn violations(state: &ReceivedFile, directory: &Path) -> Result<Vec<String>, RestoreError> {
    std::fs::create_dir_all(directory).map_err(not_written)?;
    let scratch = RocksState::open(directory, &StorageOptions::default())?;
    scratch.install(&mut BufReader::with_capacity(CHUNK_BYTES, state.open()?))?;
    let mut found = Vec::new();
    scratch.read(&mut |view| invariants::check(view).map(|all| found = all))?;
    Ok(Vec::from_iter(
        found.iter().map(|one| format!("invariant {one}")),
    ))
}

impl RaftNode {
    /// The received state as that of a new cluster with this node alone. Blocks.
    fn rewritten(
        &self,
        received: ReceivedFile,
        incarnation: &Incarnation,
        vote: Vote,
        additions: &Additions,
    ) -> Result<(ReceivedFile, Applied), RestoreError> {
        let alone = Alone {
            node: self.options.node.0,
            address: self.options.grpc_address.clone(),
            vote,
        };
        let mut source = BufReader::with_capacity(CHUNK_BYTES, received.open()?);
        let (state, file) = ReceivedFile::create(&self.options.snapshot_directory)?;
        let mut sink = BufWriter::with_capacity(CHUNK_BYTES, file);
        let (applied, needed) = rewrite(&mut source, &mut sink, &alone, incarnation, additions)?;
        let known = self.options.profile.feature_level;
        check_known(known, needed).or(Err(RestoreError::TooOld { known, needed }))?;
        Ok((state, applied))
    }

    fn incarnation(&self, backup_id: &str) -> Result<Incarnation, ViewError> {
        let (copies, write_copies) = self.wanted_copies()?;
        Ok(Incarnation {
            cluster_id: incarnation::cluster_id(),
            upload_key: incarnation::upload_key(),
            copies,
            write_copies,
            restored_from: backup_id.to_owned(),
        })
    }

    /// Waits until this node, which leads, is known to the state: before that it cannot hold anything.
    async fn wait_registered(&self, deadline: Instant) -> Result<(), RestoreError> {
        let mut applied = self.watch_applied();
        loop {
            applied.borrow_and_update();
            if facts::registered(&*self.state, self.options.node)?.is_some() {
                return Ok(());
            }
            match tokio::time::timeout_at(deadline.into(), applied.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(RestoreError::Raft("raft stopped".into())),
                Err(_) => return Err(RestoreError::Late),
            }
        }
    }
}

/// The only member of the new cluster, and under which vote it gets its state.
struct Alone {
    node: u64,
    address: String,
    vote: Vote,
}

/// Copies a backup's state as one that this node can install, and says which feature level it needs. Only what `sink` got
/// before an error is wrong.
fn rewrite(
    source: &mut dyn Read,
    sink: &mut dyn Write,
    alone: &Alone,
    incarnation: &Incarnation,
    additions: &Additions,
) -> Result<(Applied, u32), StorageError> {
    let mut reader = SnapshotReader::new(source)?;
    let index = reader.applied().index;
    let log_id = LogId::new(alone.vote.leader_id.to_committed(), index.0);
    let address = NodeAddress {
        grpc_address: alone.address.clone(),
    };
    let members = BTreeMap::from([(alone.node, address)]);
    let membership = Membership::new(vec![BTreeSet::from([alone.node])], members)
        .map_err(StorageError::database("build the single-node membership"))?;
    let applied = Applied {
        index,
        log_id: convert::encode_log_id(&log_id),
        membership: convert::encode_membership(&StoredMembership::new(Some(log_id), membership)),
    };
    let mut writer = SnapshotWriter::new(sink, &applied)?;
    let mut restoration = Restoration::new(incarnation.clone(), index, additions.fork);
    restoration
        .set_rules(&additions.rules)
        .or(Err(NOT_OF_A_BACKUP))?;
    let mut copy = |key: &[u8], value: &[u8]| {
        let records = restoration.rewrite(key, value).or(Err(NOT_OF_A_BACKUP))?;
        records
            .iter()
            .try_for_each(|(key, value)| writer.record(key, value))
    };
    let mut outcome = Ok(());
    while reader.next_frame(&mut |key, value| {
        if outcome.is_ok() {
            outcome = copy(key, value);
        }
    })? {}
    outcome?;
    let rules = restoration.due_rules(None);
    let (last, level) = restoration.finish().or(Err(NOT_OF_A_BACKUP))?;
    for (key, value) in rules.into_iter().chain(last) {
        writer.record(&key, &value)?;
    }
    writer.finish()?;
    Ok((applied, level))
}

const NOT_OF_A_BACKUP: StorageError = StorageError::DamagedStream {
    what: "not a backup snapshot",
};

fn not_written(source: std::io::Error) -> RestoreError {
    RestoreError::Storage(StorageError::Stream {
        action: "write the backup's snapshot",
        source,
    })
}
