//! Sends each blob to one node. The nodes that the cluster proposed for the blob are tried in order, until one accepts
//! it.

use std::collections::BTreeMap;
use std::time::Duration;

use oci::Digest;
use parking_lot::Mutex;
use proto::admin::backup_client::BackupClient;
use proto::admin::{PlannedBlob, PrepareRestoreRequest};
use tokio::sync::RwLock;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::super::layout::Entry;
use super::super::place::Place;
use super::super::send::{Sender, Sent};
use crate::client::{self, CommandError, Endpoints};
use crate::output;
use crate::progress::Progress;

/// How long a node is tried last after it has failed to store a blob. Without this, the retries against the failing
/// node would delay every blob.
const SHUNNED_FOR: Duration = Duration::from_secs(60);

struct Target {
    sender: Sender,
    /// The node's free space, if it reports any.
    room_bytes: Option<u64>,
    failed: Mutex<Option<Instant>>,
}

impl Target {
    fn is_shunned(&self) -> bool {
        let failed = *self.failed.lock();
        failed.is_some_and(|at| at.elapsed() < SHUNNED_FOR)
    }
}

pub(super) struct Targets {
    by_id: BTreeMap<u64, Target>,
    /// The node that the command is connected to. It receives a blob if none of the blob's planned nodes can be reached.
    fallback: Sender,
    /// Every transfer holds a read lock, so that a retry can take the write lock to run alone.
    transfers: RwLock<()>,
}

impl Targets {
    /// Connects to the nodes at these addresses. A node that cannot be reached from this machine is left out.
    pub(super) async fn connect(
        endpoints: &Endpoints,
        client: BackupClient<Channel>,
        place: &Place,
        addresses: BTreeMap<u64, String>,
    ) -> Targets {
        let sender = |client| Sender {
            client,
            place: place.clone(),
        };
        let connect = async |id, address: &str| {
            let mut client = client::backup(&endpoints.of_node(id, address)).await?;
            let request = client::request(PrepareRestoreRequest::default());
            let room_bytes = client
                .prepare_restore(request)
                .await?
                .into_inner()
                .room_bytes;
            Ok::<_, CommandError>(Target {
                sender: sender(client),
                room_bytes,
                failed: Mutex::default(),
            })
        };
        let attempts = addresses.iter().map(|(id, address)| connect(*id, address));
        let mut by_id = BTreeMap::new();
        for (id, outcome) in addresses
            .keys()
            .zip(futures::future::join_all(attempts).await)
        {
            match outcome {
                Ok(target) => drop(by_id.insert(*id, target)),
                Err(error) => {
                    let text = format!("failed to reach node {id}, so it is skipped: {error}");
                    output::remark("warning", &text)
                }
            }
        }
        Targets {
            by_id,
            fallback: sender(client),
            transfers: RwLock::default(),
        }
    }

    /// Returns the free bytes of each node that responds.
    pub(super) fn rooms(&self) -> BTreeMap<u64, u64> {
        let targets = self.by_id.iter();
        targets
            .map(|(id, target)| (*id, target.room_bytes.unwrap_or(u64::MAX)))
            .collect()
    }

    /// Sends one blob. If that fails on every node, waits for the other transfers to end and retries once, alone. A node keeps each
    /// blob on its disk until it has uploaded the blob to the bucket, and the disk may be too small for several blobs at once.
    pub(super) async fn send(
        &self,
        blob: PlannedBlob,
        progress: &Progress,
    ) -> Result<(Entry, Sent), CommandError> {
        let shared = self.transfers.read().await;
        if let Ok(sent) = self.offer(&blob, progress).await {
            return Ok(sent);
        }
        drop(shared);
        let _alone = self.transfers.write().await;
        self.offer(&blob, progress).await
    }

    /// Offers a blob to its planned nodes in turn. Fails with the first node's error if every node fails.
    async fn offer(
        &self,
        blob: &PlannedBlob,
        progress: &Progress,
    ) -> Result<(Entry, Sent), CommandError> {
        let digest = Digest::parse(&blob.digest);
        let entry = Entry {
            digest: digest.map_err(|error| CommandError::Refused(error.to_string()))?,
            size_bytes: blob.size_bytes,
        };
        let mut targets = Vec::from_iter(blob.nodes.iter().filter_map(|id| self.by_id.get(id)));
        targets.sort_by_cached_key(|target| target.is_shunned());
        let mut first_error = None;
        for target in targets {
            match target.sender.blob(&entry, progress).await {
                Ok(sent) => return Ok((entry, sent)),
                Err(error) => {
                    *target.failed.lock() = Some(Instant::now());
                    first_error.get_or_insert(error);
                }
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok((entry, self.fallback.blob(&entry, progress).await?)),
        }
    }
}
