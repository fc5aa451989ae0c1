//! Downloads blobs from the nodes that store them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use oci::Digest;
use proto::admin::LocateBlobsRequest;
use proto::admin::backup_client::BackupClient;
use proto::blob::FetchBlobRequest;
use proto::blob::blob_service_client::BlobServiceClient;
use proto::blob::fetch_blob_reply::Part;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Code;
use tonic::transport::Channel;

use crate::client::{self, CommandError, Endpoints};

/// How long a download may receive no data before it fails.
const STALL_TIME: Duration = Duration::from_secs(30);
/// The maximum number of times to try all nodes that store a blob. Retrying gives restarting nodes time to come back.
const ROUNDS: u64 = 5;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// How long a node must be unreachable before downloads stop waiting for it. This equals the total retry delay for one
/// blob.
const OUTAGE_TIME: Duration = Duration::from_secs(15);
/// The delay between attempts to reconnect to a node that has been unreachable for `OUTAGE_TIME`.
const OUTAGE_PAUSE: Duration = Duration::from_secs(60);

/// The nodes that currently store a blob.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Located {
    /// False if the cluster has no record of the blob, for example because it was deleted.
    pub(crate) is_known: bool,
    /// The gRPC addresses of the nodes that store the blob, in the order in which to try them.
    pub(crate) addresses: Vec<String>,
    /// The bytes of a small blob, if the node has sent them with the location.
    data: Option<Bytes>,
}

/// A client that locates blobs and downloads them from the nodes that store them.
pub(crate) struct Holders {
    endpoints: Endpoints,
    client: BackupClient<Channel>,
    /// The node ID for each address that `locate` has returned.
    ids: Mutex<BTreeMap<String, u64>>,
    links: Mutex<BTreeMap<String, Arc<Mutex<Link>>>>,
}

/// The connection to one node, shared by all downloads from that node.
#[derive(Default)]
struct Link {
    client: Option<BlobServiceClient<Channel>>,
    outage: Option<Outage>,
}

struct Outage {
    since: Instant,
    last_attempt: Instant,
    reason: String,
}

impl Link {
    fn note_failure(&mut self, began: Instant, reason: String) -> Failure {
        self.client = None;
        self.outage = Some(Outage {
            since: self.outage.as_ref().map_or(began, |outage| outage.since),
            last_attempt: Instant::now(),
            reason: reason.clone(),
        });
        Failure::Node(reason)
    }

    fn is_lost(&self) -> bool {
        let outage = self.outage.as_ref();
        outage.is_some_and(|outage| outage.last_attempt - outage.since >= OUTAGE_TIME)
    }

    /// Returns the error of the last connection attempt if it is too early to retry, and `None` otherwise.
    fn recent_failure(&self) -> Option<String> {
        let pause = if self.is_lost() {
            OUTAGE_PAUSE
        } else {
            ROUND_PAUSE
        };
        let outage = self.outage.as_ref().filter(|_| self.client.is_none())?;
        (outage.last_attempt.elapsed() < pause).then(|| outage.reason.clone())
    }
}

/// The outcome of downloading a blob.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fetched {
    /// The blob was downloaded.
    Copied,
    /// No node has a copy.
    Lost,
    /// Some nodes should have a copy, but the download failed from all of them. Contains their errors.
    Withheld(String),
}

/// The reason why downloading a blob from one node failed.
pub(crate) enum Failure {
    /// The source node failed. The download may succeed from another node.
    Node(String),
    /// Writing the blob to its destination failed, so trying another node would not help.
    Place(CommandError),
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Failure {
        Failure::Place(error)
    }
}

impl Holders {
    /// Creates a downloader that uses `client` to find out which nodes store each blob.
    pub(crate) fn new(endpoints: &Endpoints, client: BackupClient<Channel>) -> Holders {
        Holders {
            endpoints: endpoints.clone(),
            client,
            ids: Mutex::default(),
            links: Mutex::default(),
        }
    }

    /// Returns the location of each blob, in the order of `digests`.
    pub(crate) async fn locate(&self, digests: &[Digest]) -> Result<Vec<Located>, CommandError> {
        self.look_up(digests, false).await
    }

    /// Like [`Holders::locate`], for blobs that will be copied. Small ones then need no call of their own.
    pub(crate) async fn locate_to_copy(
        &self,
        digests: &[Digest],
    ) -> Result<Vec<Located>, CommandError> {
        self.look_up(digests, true).await
    }

    async fn look_up(
        &self,
        digests: &[Digest],
        with_data: bool,
    ) -> Result<Vec<Located>, CommandError> {
        let digests = digests
            .iter()
            .map(|digest| digest.to_key().into())
            .collect();
        let request = client::request(LocateBlobsRequest { digests, with_data });
        let reply = self
            .client
            .clone()
            .locate_blobs(request)
            .await?
            .into_inner();
        let nodes = reply.nodes.into_iter();
        let addresses: BTreeMap<u64, String> =
            nodes.map(|node| (node.id, node.grpc_address)).collect();
        self.ids
            .lock()
            .await
            .extend(addresses.iter().map(|(id, address)| (address.clone(), *id)));
        let located = reply.blobs.into_iter().map(|blob| Located {
            is_known: blob.known,
            data: blob.data,
            addresses: blob
                .holders
                .iter()
                .filter_map(|node| addresses.get(node).cloned())
                .collect(),
        });
        Ok(located.collect())
    }

    /// Downloads a blob into `receiver`, trying each node that stores it and retrying after failures.
    pub(crate) async fn copy(
        &self,
        digest: &Digest,
        mut located: Located,
        receiver: &mut impl Receiver,
    ) -> Result<Fetched, CommandError> {
        if let Some(data) = located.data.take() {
            match receiver.receive(Download::Whole(Some(data))).await {
                Ok(()) => return Ok(Fetched::Copied),
                Err(Failure::Place(error)) => return Err(error),
                Err(Failure::Node(_)) => {}
            }
        }
        let mut said = Vec::new();
        for round in 1..=ROUNDS {
            if !located.is_known {
                return Err(CommandError::Refused(format!(
                    "{digest} was deleted before it was copied, because the lease that protected \
                     it from garbage collection expired; run the command again"
                )));
            }
            if located.addresses.is_empty() {
                return Ok(Fetched::Lost);
            }
            said.clear();
            let mut are_all_lost = true;
            for address in &located.addresses {
                let received = async {
                    receiver
                        .receive(self.fetch(address, digest, receiver.offset()).await?)
                        .await
                };
                match received.await {
                    Ok(()) => return Ok(Fetched::Copied),
                    Err(Failure::Place(error)) => return Err(error),
                    Err(Failure::Node(reason)) => said.push(format!("{address}: {reason}")),
                }
                are_all_lost &= self.link(address).await.lock().await.is_lost();
            }
            if are_all_lost {
                break;
            }
            tokio::time::sleep(ROUND_PAUSE * u32::try_from(round).unwrap_or(u32::MAX)).await;
            // Look the blob up again, because it may have been repaired or moved in the meantime.
            located = match self.locate(&[*digest]).await {
                Ok(mut now) => now.pop().unwrap_or_default(),
                Err(error) if error.may_pass() => located,
                Err(error) => return Err(error),
            };
        }
        Ok(Fetched::Withheld(said.join("; ")))
    }

    async fn fetch(
        &self,
        address: &str,
        digest: &Digest,
        offset_bytes: u64,
    ) -> Result<Download, Failure> {
        let mut node = self.node(address).await?;
        let request = FetchBlobRequest {
            digest: digest.to_key().into(),
            offset_bytes,
            ..FetchBlobRequest::default()
        };
        let began = Instant::now();
        let asked = timeout(STALL_TIME, node.fetch_blob(request)).await;
        let link = self.link(address).await;
        let mut link = link.lock().await;
        match asked {
            Err(_) => Err(link.note_failure(began, "no response".to_owned())),
            // A status with a source error means that the connection broke. An error sent by the node itself, for
            // example because it is busy, has no source.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                Err(link.note_failure(began, status.message().to_owned()))
            }
            Ok(asked) => {
                link.outage = None;
                Ok(Download::Stream(Box::new(
                    asked.map_err(of_node)?.into_inner(),
                )))
            }
        }
    }

    async fn link(&self, address: &str) -> Arc<Mutex<Link>> {
        let mut links = self.links.lock().await;
        links.entry(address.to_owned()).or_default().clone()
    }

    async fn node(&self, address: &str) -> Result<BlobServiceClient<Channel>, Failure> {
        let link = self.link(address).await;
        let mut link = link.lock().await;
        if let Some(reason) = link.recent_failure() {
            return Err(Failure::Node(reason));
        } else if let Some(client) = &link.client {
            return Ok(client.clone());
        }
        let id = self.ids.lock().await.get(address).copied();
        let node = id.map_or_else(
            || self.endpoints.at(address),
            |id| self.endpoints.of_node(id, address),
        );
        let began = Instant::now();
        match client::blobs(&node).await {
            Ok(client) => Ok(link.client.insert(client).clone()),
            Err(error) => Err(link.note_failure(began, error.to_string())),
        }
    }
}

/// The destination of a downloaded blob.
pub(crate) trait Receiver {
    /// Returns the byte offset at which the next download attempt should start.
    fn offset(&self) -> u64;

    /// Stores the data of one download attempt and verifies the blob's digest.
    fn receive(&mut self, download: Download) -> impl Future<Output = Result<(), Failure>>;
}

/// The stream of a blob's bytes from one node.
pub(crate) enum Download {
    Stream(Box<tonic::Streaming<proto::blob::FetchBlobReply>>),
    Whole(Option<Bytes>),
}

impl Download {
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let reply = match self {
            Download::Stream(stream) => timeout(STALL_TIME, stream.message()).await,
            Download::Whole(data) => return Ok(data.take()),
        };
        let reply = reply.map_err(|_| Failure::Node("transfer stalled".to_owned()))?;
        Ok(match reply.map_err(of_node)?.map(|reply| reply.part) {
            None => None,
            Some(Some(Part::Data(bytes))) => Some(bytes),
            Some(Some(Part::SizeBytes(_)) | None) => Some(Bytes::new()),
        })
    }
}

fn of_node(status: tonic::Status) -> Failure {
    Failure::Node(match status.code() {
        Code::NotFound => "the node has no copy of the blob".to_owned(),
        Code::DataLoss => "the node's copy is damaged".to_owned(),
        _ => status.message().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_is_given_up_after_one_blobs_rounds_and_tried_again_later() {
        let mut link = Link::default();
        for (seconds, is_lost) in [(0, false), (14, false), (1, true)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(link.recent_failure(), None);
            link.note_failure(Instant::now(), "refused".to_owned());
            assert_eq!(
                (link.is_lost(), link.recent_failure().is_some()),
                (is_lost, true)
            );
        }
        tokio::time::advance(OUTAGE_PAUSE / 2).await;
        assert!(link.recent_failure().is_some());
        tokio::time::advance(OUTAGE_PAUSE / 2).await;
        assert_eq!(link.recent_failure(), None);
    }
}
