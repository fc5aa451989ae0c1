//! openraft's own suite over our adapters.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use metadata::command::{Command, InitializeCluster};
use metadata::entry::Entry;
use metadata::ids::{NodeId, Timestamp};
use metadata::{codec, query};
use oci::{Algorithm, Digest};
use openraft::entry::RaftEntry as _;
use openraft::storage::{RaftLogStorageExt as _, RaftStateMachine as _};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::vote::RaftLeaderId as _;
use openraft::{RaftLogReader as _, StorageError};
use storage::log::LogStore;
use storage::memory::{MemoryLogStore, MemoryStateStore};
use storage::rocks::{RocksLog, RocksState, StorageOptions};
use storage::state::StateStore;

use crate::log_store::LogAdapter;
use crate::network::convert;
use crate::options::RaftOptions;
use crate::snapshot::incoming::prepare_directory;
use crate::snapshot::outgoing::Outgoing;
use crate::state_machine::StateMachine;
use crate::types::{EntryBytes, LeaderId, LogEntry, LogId, TypeConfig};

type Stores = (Arc<dyn LogStore>, Arc<dyn StateStore>);

/// Opens fresh stores in a fresh directory.
struct Builder(fn(&std::path::Path) -> Stores);

fn rocks(directory: &std::path::Path) -> Stores {
    let options = StorageOptions::default();
    for store in ["log", "state"] {
        std::fs::create_dir_all(directory.join(store)).unwrap();
    }
    let log = RocksLog::open(&directory.join("log"), &options).unwrap();
    let state = RocksState::open(&directory.join("state"), &options).unwrap();
    (Arc::new(log), Arc::new(state))
}

fn memory(_: &std::path::Path) -> Stores {
    (
        Arc::new(MemoryLogStore::new()),
        Arc::new(MemoryStateStore::new()),
    )
}

impl Builder {
    fn open(&self, directory: &std::path::Path) -> (LogAdapter, StateMachine, Arc<dyn StateStore>) {
        let received = directory.join("received");
        prepare_directory(&received).unwrap();
        let (log, state) = self.0(directory);
        let outgoing = Arc::new(Outgoing::new(state.clone(), Duration::MAX, u64::MAX));
        let log = LogAdapter::new(log, state.clone(), u64::MAX);
        let options = RaftOptions::new(NodeId(1), String::new(), received);
        let machine = StateMachine::new(state.clone(), log.clone(), outgoing, &options).unwrap();
        (log, machine, state)
    }
}

impl StoreBuilder<TypeConfig, LogAdapter, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogAdapter, StateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().unwrap();
        let (log, machine, _) = self.open(directory.path());
        Ok((directory, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite_on_disk() {
    Suite::test_all(Builder(rocks)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite_in_memory() {
    Suite::test_all(Builder(memory)).await.unwrap();
}

#[tokio::test]
async fn large_commands_stay_in_the_log_until_they_are_applied() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, mut machine, state) = Builder(memory).open(directory.path());
    let commands = [1, 1 << 20, 2].map(|size| super::put_manifest("a", vec![b' '; size].into()));
    let named = Command::InitializeCluster(InitializeCluster {
        cluster_id: crate::incarnation::cluster_id(),
        upload_key: crate::incarnation::upload_key(),
        copies: 1,
        write_copies: 1,
    });
    let commands = [named].into_iter().chain(commands);
    let entries = (0..).zip(commands).map(|(index, command)| {
        let entry = Entry {
            proposed_at: Timestamp(0),
            subject: String::new(),
            request: None,
            command,
        };
        let id = LogId::new(LeaderId::new(1, 1).to_committed(), index);
        LogEntry::new_normal(id, EntryBytes(codec::encode_entry(&entry)))
    });
    log.blocking_append(Vec::from_iter(entries)).await.unwrap();

    let queued: Vec<LogEntry> = log.entries_stream(..).await.try_collect().await.unwrap();
    let bytes = queued
        .iter()
        .map(|entry| convert::encode_entry(entry).len());
    assert!(bytes.sum::<usize>() < 4096);

    let queued = queued.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(futures::stream::iter(queued)).await.unwrap();
    let large = Digest::of(Algorithm::Sha256, &vec![b' '; 1 << 20]);
    let mut body = None;
    let read = state.read(&mut |view| {
        body = query::manifest_body(view, &super::repository(), &large)?;
        Ok(())
    });
    assert_eq!(
        (read.is_ok(), body.map(|body| body.len())),
        (true, Some(1 << 20))
    );
}
