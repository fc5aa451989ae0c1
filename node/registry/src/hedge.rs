//! Hedged reads: if the local disk is slow to return a part of a blob, the read continues from another holder.

use std::pin::pin;
use std::time::Duration;

use metadata::ids::NodeId;
use replication::FetchReader;
use tokio::time::{sleep, timeout};

use crate::blobs::BlobInfo;
use crate::error::not_copied;
use crate::{Registry, Result};

/// If a local read of at most 1 MiB takes longer than this, the data is also requested from another holder.
const HEDGE_AFTER: Duration = Duration::from_secs(2);
/// If the local disk is known to hang, the data is requested from another holder after this shorter delay. The delay is
/// not zero, because a frozen file system still serves reads.
const STALLED_HEDGE_AFTER: Duration = Duration::from_millis(100);
/// The minimum time that a read keeps waiting for the local disk after the other holders have failed.
const LAST_CHANCE: Duration = Duration::from_secs(10);

/// The side that won a hedged read.
pub(crate) enum Hedged<T> {
    Local(T),
    Remote(Box<FetchReader>),
}

impl Registry {
    /// Waits for the `local` read, or for another holder if that one responds first. Fails if no other holder can
    /// deliver the blob and the local disk hangs.
    pub(crate) async fn hedge<T>(
        &self,
        info: &BlobInfo,
        holders: &[NodeId],
        local: impl Future<Output = T>,
    ) -> Result<Hedged<T>> {
        let mut local = pin!(local);
        if let Ok(read) = timeout(STALLED_HEDGE_AFTER, &mut local).await {
            return Ok(Hedged::Local(read));
        }
        tokio::select! {
            biased;
            read = local => Ok(Hedged::Local(read)),
            remote = Box::pin(self.open_instead(info, holders)) => Ok(Hedged::Remote(Box::new(remote?))),
        }
    }

    async fn open_instead(&self, info: &BlobInfo, holders: &[NodeId]) -> Result<FetchReader> {
        if self.blobs.stalled_directory().is_none() {
            sleep(HEDGE_AFTER).await;
        }
        let opened = self
            .replication
            .open_direct(&info.digest, info.size_bytes, holders.to_vec())
            .await;
        if opened.is_err() {
            sleep(LAST_CHANCE).await;
            self.replication.disk_stalls().await;
        }
        opened.map_err(not_copied)
    }
}
