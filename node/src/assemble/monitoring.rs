//! Connects the monitor to the node's components. The monitor tracks the obstacles that keep this node from serving
//! pulls or accepting pushes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use consensus::RaftNode;
use registry::Registry;
use runtime::Shutdown;
use storage::layout;

use crate::assemble::floors::Upper;
use crate::assemble::remotes::Remotes;
use crate::assemble::security::Security;
use crate::assemble::stores::Stores;
use crate::config::{BlobDuty, Config};
use crate::health::monitor::{Monitor, SetupCheck};
use crate::health::refill::{Refill, Start};
use crate::startup_error::StartupError;

/// Loads the [`Refill`] state. Call this function before Raft starts, while the state store still shows whether the
/// node started empty.
pub(super) async fn open_refill(config: &Config, stores: &Stores) -> Result<Refill, StartupError> {
    let node = &config.raw.node;
    let start = Start {
        is_holder: node.blobs == BlobDuty::Hold,
        is_pod: config.is_pod(),
        is_new: stores.state.applied()?.log_id.is_empty(),
        is_copy: layout::is_new_copy(&node.data_dir),
        has_lost_files: stores.blobs.has_lost_files().await?,
    };
    let refill = Refill::open(stores.blobs.clone(), start).await?;
    if start.is_copy {
        layout::forget_new_copy(&node.data_dir)?;
    }
    Ok(refill)
}

pub(super) fn setup_check(
    security: &Security,
    registry: &Arc<Registry>,
    remotes: &Remotes,
    stopping: &Arc<AtomicBool>,
) -> SetupCheck {
    let (tls, access) = (security.tls.clone(), security.access.clone());
    let (registry, pending, stopping) =
        (registry.clone(), remotes.pending.clone(), stopping.clone());
    Box::new(move || {
        let lacks_certificate = tls.as_ref().is_some_and(|tls| tls.awaits_authority());
        let is_stopping = stopping.load(Ordering::Relaxed);
        is_stopping
            .then(|| "stopping".to_owned())
            .or_else(|| pending.borrow().clone())
            .or_else(|| registry.alarm())
            .or_else(|| access.token_obstacle())
            .or_else(|| lacks_certificate.then(|| "no TLS certificate yet".to_owned()))
    })
}

pub(super) fn start(
    config: &Config,
    raft: &Arc<RaftNode>,
    stores: &Stores,
    upper: &Upper,
    refill: Refill,
    setup: SetupCheck,
    work: &Shutdown,
) -> Arc<Monitor> {
    let monitor = Arc::new(Monitor {
        raft: raft.clone(),
        registry: upper.registry.clone(),
        replication: upper.replication.clone(),
        blobs: stores.blobs.clone(),
        bucket: upper
            .bucket
            .as_ref()
            .map(|(_, restorer)| restorer.bucket.clone()),
        outcomes: crate::http::Outcomes::default(),
        refill,
        setup,
        is_read_only: config.raw.registry.read_only,
        is_bucket_tested: AtomicBool::new(config.is_secluded),
        departure: Default::default(),
        work: work.clone(),
    });
    monitor.start();
    monitor
}
