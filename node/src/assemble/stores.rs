//! The Raft log, the state and the blobs of a node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use storage::blob::{BlobOptions, BlobStore, DirectoryBlobs};
use storage::error::StorageError;
use storage::layout::DataDir;
use storage::log::LogStore;
use storage::rocks::{RocksLog, RocksState, StorageOptions};
use storage::state::StateStore;

use crate::config::{BlobDuty, Config};
use crate::startup_error::StartupError;

/// The open stores.
pub struct Stores {
    /// Raft's entries and vote.
    pub log: Arc<dyn LogStore>,
    /// What was applied.
    pub state: Arc<dyn StateStore>,
    /// This node's copies.
    pub blobs: Arc<dyn BlobStore>,
    /// Completes when a store finds itself damaged, and the node must stop.
    pub damage: Box<dyn Fn() -> BoxFuture<'static, StorageError> + Send + Sync>,
}

impl Stores {
    pub(crate) fn on_disk(config: &Config, directory: &DataDir) -> Result<Stores, StartupError> {
        let raw = &config.raw;
        let options = StorageOptions {
            block_cache_bytes: usize::try_from(raw.storage.state_cache_bytes).unwrap_or(usize::MAX),
            ..StorageOptions::default()
        };
        let log = Arc::new(RocksLog::open(&directory.raft_dir(), &options)?);
        let state = Arc::new(RocksState::open(&directory.state_dir(), &options)?);
        // What does not count is not worth a second chance, and would take the place of what is cached.
        let holds = raw.node.blobs == BlobDuty::Hold;
        let options = BlobOptions {
            inline_limit_bytes: usize::try_from(raw.storage.inline_max_bytes).unwrap_or(usize::MAX),
            inline_memory_bytes: raw.storage.inline_memory_bytes,
            direct_after_bytes: Some(raw.storage.direct_io_after_bytes).filter(|bytes| *bytes > 0),
            min_free_bytes: Some(raw.storage.min_free_bytes).filter(|bytes| *bytes > 0),
            reserve_bytes: raw.storage.reserve_bytes,
            trash_ttl: Duration::from_millis(if holds { raw.storage.trash_ttl_ms } else { 0 }),
            trash_max_bytes: raw.storage.trash_max_bytes,
            quarantine_max_bytes: raw.storage.quarantine_max_bytes,
            ..BlobOptions::default()
        };
        let blobs = Arc::new(DirectoryBlobs::open(&raw.node.data_dir, options)?);
        Ok(Stores {
            log,
            state: state.clone(),
            blobs: blobs.clone(),
            damage: Box::new(move || Box::pin(damage(state.clone(), blobs.clone()))),
        })
    }
}

async fn damage(state: Arc<RocksState>, blobs: Arc<DirectoryBlobs>) -> StorageError {
    tokio::select! {
        damage = state.damaged() => damage,
        damage = blobs.damaged() => damage,
    }
}
