//! `argosy salvage`: sends the blobs that a cluster has lost from a data directory to one of its nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use input::plural;
use oci::Digest;
use proto::admin::admin_client::AdminClient;
use proto::admin::backup_client::BackupClient;
use proto::admin::heal_client::HealClient;
use proto::admin::restore_blob_request::Part;
use proto::admin::{
    BlobEntry, CountOutsideRequest, ListLostRequest, LostBlob, RestoreBlobRequest, StatusRequest,
};
use storage::blob::CHUNK_BYTES;
use storage::blob::salvage::{SalvageSource, Salvaged};
use storage::error::BlobError;
use tokio_util::io::ReaderStream;
use tonic::transport::Channel;
use tonic::{Code, Status};
use trust::{ANY_NODE, Bearer, Dialer, link};

use crate::assemble::StartupError;
use crate::config::Config;
use crate::services::credentials;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PARALLEL: usize = 8;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Why a salvage ended early. It may be repeated.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// The secret or a certificate cannot be read.
    #[error(transparent)]
    Credentials(#[from] StartupError),
    /// The directory cannot be read.
    #[error(transparent)]
    Source(#[from] BlobError),
    /// The node is unreachable, or cannot store blobs.
    #[error("{address}: {reason}")]
    Target {
        /// Its gRPC address.
        address: String,
        /// What went wrong.
        reason: String,
    },
}

/// What a salvage achieved.
#[derive(Debug, Default)]
pub struct Report {
    /// Blobs that the node stored.
    pub blobs: u64,
    /// Their size.
    pub bytes: u64,
    /// Lost blobs that the directory does not have.
    pub absent: u64,
    /// Blobs that it has but that were not stored.
    pub failed: u64,
    /// The directory's local index could not be read, so its small blobs count as absent.
    pub lacks_index: bool,
}

enum Outcome {
    Stored(u64),
    NotNeeded,
    Absent,
    Failed,
}

/// Sends what the node at `address` lists as lost from the data directory of `config`. Problems with single blobs go to
/// `warn`.
///
/// # Errors
/// [`SalvageError`].
pub async fn run(
    config: &Config,
    address: &str,
    warn: impl Fn(String),
) -> Result<Report, SalvageError> {
    let source = Arc::new(SalvageSource::open(&config.raw.node.data_dir)?);
    let mut report = Report::default();
    if let Some(error) = source.index_error() {
        warn(format!(
            "skipping small blobs, because the local index is unreadable: {error}"
        ));
        report.lacks_index = true;
    }
    let target = |reason: String| SalvageError::Target {
        address: address.to_owned(),
        reason,
    };
    let refused = |status: Status| {
        let cause = std::error::Error::source(&status).map(trust::no_connection);
        target(cause.unwrap_or_else(|| status.message().to_owned()))
    };
    let dialer = Dialer::new(&credentials::of_operator(config)?);
    let endpoint = dialer.endpoint(address, ANY_NODE);
    let endpoint = endpoint
        .map_err(|error| target(format!("not host:port ({error})")))?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(link::BULK_PING_TIMEOUT);
    let channel = link::connect_lazy(&endpoint);
    let mut request = ListLostRequest::default();
    loop {
        let page = HealClient::new(channel.clone())
            .list_lost(request.clone())
            .await;
        let page = page.map_err(refused)?.into_inner();
        let sends = page
            .blobs
            .iter()
            .map(|blob| send(&source, &channel, blob, &warn));
        let mut sends = stream::iter(sends).buffer_unordered(PARALLEL);
        while let Some(outcome) = sends.try_next().await.map_err(refused)? {
            match outcome {
                Outcome::Stored(size_bytes) => {
                    report.blobs += 1;
                    report.bytes += size_bytes;
                }
                Outcome::NotNeeded => {}
                Outcome::Absent => report.absent += 1,
                Outcome::Failed => report.failed += 1,
            }
        }
        if page.next.is_empty() {
            return match unlisted(channel.clone(), &dialer).await.map_err(refused)? {
                0 => Ok(report),
                blobs => Err(target(format!(
                    "{} only on unreachable nodes; repeat this once those are marked down",
                    plural(blobs, "blob is", "blobs are")
                ))),
            };
        }
        request.after.clone_from(&page.next);
    }
}

/// Counts the unreadable blobs that are not listed as lost, because their holders are not marked down yet.
async fn unlisted(channel: Channel, dialer: &Dialer) -> Result<u64, Status> {
    let status = AdminClient::new(channel.clone())
        .status(StatusRequest {})
        .await?
        .into_inner();
    let mut nodes = vec![status.node_id];
    for member in status
        .members
        .iter()
        .filter(|member| member.id != status.node_id)
    {
        if let Ok(endpoint) = dialer.endpoint(&member.grpc_address, Bearer::Node(member.id).name())
            && endpoint
                .connect_timeout(CONNECT_TIMEOUT)
                .connect()
                .await
                .is_ok()
        {
            nodes.push(member.id);
        }
    }
    if nodes.len() == status.members.len() {
        return Ok(0);
    }
    let outside = HealClient::new(channel)
        .count_outside(CountOutsideRequest { nodes })
        .await?
        .into_inner()
        .blobs;
    let totals = status.totals.unwrap_or_default();
    Ok(outside.saturating_sub(totals.lost_blobs + totals.unavailable_blobs))
}

async fn send(
    source: &SalvageSource,
    channel: &Channel,
    blob: &LostBlob,
    warn: &impl Fn(String),
) -> Result<Outcome, Status> {
    let digest =
        Digest::parse(&blob.digest).map_err(|error| Status::internal(error.to_string()))?;
    let failed = |reason: &str| {
        warn(format!("blob {digest}: {reason}"));
        Ok(Outcome::Failed)
    };
    let data: BoxStream<'static, bytes::Bytes> = match source.find(&digest, blob.size_bytes) {
        Ok(Some(Salvaged::Inline(body))) => stream::iter([body]).boxed(),
        // A read error ends the stream early, which the node refuses.
        Ok(Some(Salvaged::File(file))) => {
            let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES);
            chunks
                .filter_map(|chunk| futures::future::ready(chunk.ok()))
                .boxed()
        }
        Ok(None) => return Ok(Outcome::Absent),
        Err(error) => return failed(&error.to_string()),
    };
    let start = Part::Start(BlobEntry {
        digest: digest.to_key().into(),
        size_bytes: blob.size_bytes,
    });
    let parts = stream::iter([start]).chain(data.map(Part::Data));
    let requests = parts.map(|part| RestoreBlobRequest { part: Some(part) });
    match BackupClient::new(channel.clone())
        .restore_blob(requests)
        .await
    {
        Ok(reply) if reply.get_ref().stored => Ok(Outcome::Stored(blob.size_bytes)),
        Ok(_) => Ok(Outcome::NotNeeded),
        // Corrupt, unreadable, or not allowed on that node: the other blobs may still succeed.
        Err(status)
            if matches!(
                status.code(),
                Code::DataLoss | Code::Aborted | Code::FailedPrecondition
            ) =>
        {
            failed(status.message())
        }
        Err(status) => Err(status),
    }
}
