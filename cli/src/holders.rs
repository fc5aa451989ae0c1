//! Getting blobs from the nodes that hold them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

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

/// How long a node may send nothing.
const STALL_TIME: Duration = Duration::from_secs(30);
/// How often all holders of a blob are asked: some may restart.
const ROUNDS: u64 = 5;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// A node that has been unreachable for as long as the rounds of one blob take is not waited for again.
const OUTAGE_TIME: Duration = Duration::from_secs(15);
/// Between two attempts to reach such a node.
const OUTAGE_PAUSE: Duration = Duration::from_secs(60);

/// Where a blob is now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Located {
    /// False when the cluster does not know it (any more).
    pub(crate) is_known: bool,
    /// Addresses; the most promising first.
    pub(crate) addresses: Vec<String>,
}

/// The nodes of a cluster.
pub(crate) struct Holders {
    endpoints: Endpoints,
    client: BackupClient<Channel>,
    /// The node ID at each address that was located.
    ids: Mutex<BTreeMap<String, u64>>,
    links: Mutex<BTreeMap<String, Arc<Mutex<Link>>>>,
}

/// One connection to a node, however many blobs come from it.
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

    /// Why the last attempt failed, while it is too early for another.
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

/// What came of fetching a blob.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fetched {
    /// It has arrived.
    Copied,
    /// No node has a copy.
    Lost,
    /// Nodes should have one, and none of them delivers it; why.
    Withheld(String),
}

/// Why one holder did not help.
pub(crate) enum Failure {
    /// Another one may.
    Node(String),
    /// The destination failed.
    Place(CommandError),
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Failure {
        Failure::Place(error)
    }
}

impl Holders {
    /// Those that the asked node knows.
    pub(crate) fn new(endpoints: &Endpoints, client: BackupClient<Channel>) -> Holders {
        Holders {
            endpoints: endpoints.clone(),
            client,
            ids: Mutex::default(),
            links: Mutex::default(),
        }
    }

    /// Where the blobs are, in their order.
    pub(crate) async fn locate(&self, digests: &[Digest]) -> Result<Vec<Located>, CommandError> {
        let digests = digests
            .iter()
            .map(|digest| digest.to_key().into())
            .collect();
        let request = client::request(LocateBlobsRequest { digests });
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
            addresses: blob
                .holders
                .iter()
                .filter_map(|node| addresses.get(node).cloned())
                .collect(),
        });
        Ok(located.collect())
    }

    /// Has `receiver` take a blob from whichever node has it.
    pub(crate) async fn copy(
        &self,
        digest: &Digest,
        mut located: Located,
        receiver: &mut impl Receiver,
    ) -> Result<Fetched, CommandError> {
        let mut said = Vec::new();
        for round in 1..=ROUNDS {
            if !located.is_known {
                return Err(CommandError::Refused(format!(
                    "{digest} was deleted before it was copied: the hold on garbage collection expired; retry"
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
            // It may have been repaired, or moved.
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
            // The status of a broken connection has its cause, and that of a busy node has none.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                Err(link.note_failure(began, status.message().to_owned()))
            }
            Ok(asked) => {
                link.outage = None;
                Ok(Download(asked.map_err(of_node)?.into_inner()))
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

/// Where a blob goes.
pub(crate) trait Receiver {
    /// Where the next attempt starts.
    fn offset(&self) -> u64;

    /// One attempt, which checks the digest.
    fn receive(&mut self, download: Download) -> impl Future<Output = Result<(), Failure>>;
}

/// A blob as one node sends it.
pub(crate) struct Download(tonic::Streaming<proto::blob::FetchBlobReply>);

impl Download {
    pub(crate) async fn next(&mut self) -> Result<Option<bytes::Bytes>, Failure> {
        let reply = timeout(STALL_TIME, self.0.message()).await;
        let reply = reply.map_err(|_| Failure::Node("transfer stalled".to_owned()))?;
        Ok(match reply.map_err(of_node)?.map(|reply| reply.part) {
            None => None,
            Some(Some(Part::Data(bytes))) => Some(bytes),
            Some(Some(Part::SizeBytes(_)) | None) => Some(bytes::Bytes::new()),
        })
    }
}

fn of_node(status: tonic::Status) -> Failure {
    Failure::Node(match status.code() {
        Code::NotFound => "it has no copy".to_owned(),
        Code::DataLoss => "its copy is damaged".to_owned(),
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
