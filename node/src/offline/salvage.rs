//! Implements `argosy salvage`, which looks for a cluster's lost blobs in a data directory and sends them to a running
//! node.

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
use crate::host::credentials;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PARALLEL: usize = 8;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// An error that ended a salvage early. The command is safe to retry.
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
        /// The gRPC address of the target node.
        address: String,
        /// A description of the failure.
        reason: String,
    },
}

/// The result of `argosy salvage`.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of blobs that the target node stored.
    pub blobs: u64,
    /// The total size of the stored blobs.
    pub bytes: u64,
    /// The number of lost blobs that were not found in the data directory.
    pub absent: u64,
    /// The number of blobs that were found in the data directory but could not be stored.
    pub failed: u64,
    /// True if the directory's blob index could not be read. Small blobs are stored in that index, so in that case they
    /// are counted in `absent`.
    pub lacks_index: bool,
}

enum Outcome {
    Stored(u64),
    NotNeeded,
    Absent,
    Failed,
}

/// Asks the node at `address` which blobs are lost, and sends it those that the configured data directory contains.
/// Failures of single blobs are passed to `warn`.
///
/// # Errors
///
/// Fails if the credentials or the directory cannot be read, or if the node is unreachable or cannot store blobs.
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
        .map_err(|error| target(format!("the address is not host:port ({error})")))?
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
                    "{} only on unreachable nodes; repeat this command once those nodes are \
                     marked down",
                    plural(blobs, "blob is", "blobs are")
                ))),
            };
        }
        request.after.clone_from(&page.next);
    }
}

/// Counts the blobs that exist only on unreachable nodes, but are not listed as lost because those nodes are not marked
/// down yet.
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
        // After a read error the stream is incomplete, so the target node refuses the blob.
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
        // This blob is corrupt, unreadable or not allowed on the target node. Continue, because other blobs may still
        // succeed.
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
