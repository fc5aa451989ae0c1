//! Fan-out to the other members.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use consensus::RaftNode;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::MetadataLog as _;
use proto::admin::access_client::AccessClient;
use proto::admin::{AwaitRevisionRequest, GetAuthRequest};
use tonic::transport::Channel;
use tonic::{Response, Status};
use trust::{Bearer, Dialer};

/// How long a change waits for one node.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct GrpcPeers {
    raft: Arc<RaftNode>,
    dialer: Dialer,
}

impl GrpcPeers {
    pub(crate) fn new(raft: Arc<RaftNode>, dialer: Dialer) -> GrpcPeers {
        GrpcPeers { raft, dialer }
    }

    /// Calls every other member; `None` for those that fail or take too long.
    async fn ask<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl Fn(AccessClient<Channel>) -> F,
    ) -> Vec<(NodeId, Option<T>)> {
        let (members, call) = (self.raft.status().members.into_iter(), &call);
        let others = members.filter(|member| member.node != self.raft.node_id());
        let replies = others.map(|member| async move {
            let reply = Box::pin(async {
                let endpoint = self
                    .dialer
                    .endpoint(&member.grpc_address, Bearer::Node(member.node.0).name());
                let client = AccessClient::new(endpoint.ok()?.connect().await.ok()?);
                Some(call(client).await.ok()?.into_inner())
            });
            (
                member.node,
                tokio::time::timeout(CONFIRM_TIMEOUT, reply)
                    .await
                    .ok()
                    .flatten(),
            )
        });
        futures::future::join_all(replies).await
    }
}

#[async_trait]
impl admin::Peers for GrpcPeers {
    async fn await_revision(&self, revision: LogIndex) -> Vec<NodeId> {
        let request = AwaitRevisionRequest {
            revision: revision.0,
        };
        let replies = self.ask(|mut client| async move { client.await_revision(request).await });
        let unconfirmed = replies
            .await
            .into_iter()
            .filter(|(_, reply)| reply.is_none());
        unconfirmed.map(|(node, _)| node).collect()
    }

    async fn login_sources(&self) -> Vec<(NodeId, Option<Vec<String>>)> {
        let replies =
            self.ask(|mut client| async move { client.get_auth(GetAuthRequest::default()).await });
        let replies = replies.await.into_iter();
        replies
            .map(|(node, status)| (node, status.map(|status| status.sources)))
            .collect()
    }
}
