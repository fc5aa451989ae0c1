//! The gRPC client and server that forward a miss in the pull-through cache to the node responsible for fetching it
//! from the upstream.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use metadata::ids::NodeId;
use mirror::cache::{Cache, Peers};
use parking_lot::Mutex;
use proto::mirror::mirror_client::MirrorClient;
use proto::mirror::mirror_server::{Mirror, MirrorServer};
use proto::mirror::{BlobFrame, FetchRequest, FetchedManifest};
use replication::client::Directory;
use replication::peers::{BlobPeers, Flow};
use rpc::Reply;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use trust::Dialer;

pub(super) struct MirrorService(Arc<Cache>);

pub(super) fn service(cache: Arc<Cache>) -> MirrorServer<MirrorService> {
    MirrorServer::new(MirrorService(cache))
}

fn unknown() -> Status {
    Status::failed_precondition("the requested upstream registry is not configured on this node")
}

#[tonic::async_trait]
impl Mirror for MirrorService {
    type FetchBlobStream = BoxStream<'static, Result<BlobFrame, Status>>;

    async fn fetch_manifest(&self, request: Request<FetchRequest>) -> Reply<FetchedManifest> {
        self.0
            .serve_manifest(request.get_ref())
            .await
            .map(Response::new)
            .ok_or_else(unknown)
    }

    async fn fetch_blob(&self, request: Request<FetchRequest>) -> Reply<Self::FetchBlobStream> {
        let frames = self
            .0
            .serve_blob(request.get_ref())
            .await
            .ok_or_else(unknown)?;
        Ok(Response::new(frames.map(Ok).boxed()))
    }
}

/// The peer address and the version of the credentials with which a channel was created.
type Made = (String, u64);

pub(crate) struct MirrorPeers {
    health: Arc<dyn BlobPeers>,
    directory: Directory,
    dialer: Dialer,
    channels: Mutex<HashMap<NodeId, (Made, Channel)>>,
}

impl MirrorPeers {
    pub(crate) fn new(
        health: Arc<dyn BlobPeers>,
        directory: Directory,
        dialer: Dialer,
    ) -> MirrorPeers {
        MirrorPeers {
            health,
            directory,
            dialer,
            channels: Mutex::default(),
        }
    }

    fn client(&self, node: NodeId) -> Option<MirrorClient<Channel>> {
        let made = ((self.directory.address)(node)?, self.dialer.edition());
        let mut channels = self.channels.lock();
        if channels.get(&node).is_none_or(|(known, _)| *known != made) {
            let channel = replication::channel(&self.dialer, node, &made.0, Flow::Paced).ok()?;
            channels.insert(node, (made, channel));
        }
        // No size limit is needed here, because the node that fetched the manifest has enforced
        // `limits.manifest_max_bytes`.
        Some(
            MirrorClient::new(channels.get(&node)?.1.clone()).max_decoding_message_size(usize::MAX),
        )
    }
}

#[async_trait::async_trait]
impl Peers for MirrorPeers {
    fn reachable(&self) -> Vec<NodeId> {
        let mut nodes = self.health.reachable();
        // Skip nodes without a quorum, because they could not store the content that they fetch.
        nodes.retain(|node| !self.health.lacks_quorum(*node));
        nodes
    }

    async fn manifest(&self, node: NodeId, request: FetchRequest) -> Option<FetchedManifest> {
        Some(
            self.client(node)?
                .fetch_manifest(request)
                .await
                .ok()?
                .into_inner(),
        )
    }

    async fn blob(
        &self,
        node: NodeId,
        request: FetchRequest,
    ) -> Option<BoxStream<'static, BlobFrame>> {
        let frames = self
            .client(node)?
            .fetch_blob(request)
            .await
            .ok()?
            .into_inner();
        // A message without a frame makes the cache ask the next node.
        Some(frames.map(Result::unwrap_or_default).boxed())
    }
}
