//! Opens a node's stores: the Raft log, the replicated state and the blobs.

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
    /// The store for the Raft log entries and vote.
    pub log: Arc<dyn LogStore>,
    /// The store for the state that results from applying the Raft log.
    pub state: Arc<dyn StateStore>,
    /// The store for this node's copies of blobs.
    pub blobs: Arc<dyn BlobStore>,
    /// Returns a future that completes when a store detects corruption. The node must then stop.
    pub damage: Box<dyn Fn() -> BoxFuture<'static, StorageError> + Send + Sync>,
}

impl Stores {
    pub(crate) fn on_disk(config: &Config, directory: &DataDir) -> Result<Stores, StartupError> {
        let raw = &config.raw;
        let cache_bytes = usize::try_from(raw.storage.state_cache_bytes).unwrap_or(usize::MAX);
        let options = StorageOptions {
            block_cache_bytes: cache_bytes,
            block_cache_max_bytes: if config.is_set("storage.state_cache_bytes") {
                0
            } else {
                storage::machine::state_cache_limit_bytes()
            },
            ..StorageOptions::default()
        };
        let log = Arc::new(RocksLog::open(&directory.raft_dir(), &options)?);
        let state = Arc::new(RocksState::open(&directory.state_dir(), &options)?);
        // Only nodes that hold durable copies keep deleted blobs in the trash. Cached blobs are not worth restoring,
        // and the trash would take space from the cache.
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
