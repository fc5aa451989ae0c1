//! Fan-out to the other members.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use consensus::RaftNode;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::MetadataLog as _;
use proto::admin::AwaitRevisionRequest;
use proto::admin::access_client::AccessClient;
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

    async fn confirm(&self, node: NodeId, address: &str, revision: LogIndex) -> Option<()> {
        let endpoint = self
            .dialer
            .endpoint(address, Bearer::Node(node.0).name())
            .ok()?;
        let mut client = AccessClient::new(endpoint.connect().await.ok()?);
        let request = AwaitRevisionRequest {
            revision: revision.0,
        };
        client.await_revision(request).await.ok().map(drop)
    }
}

#[async_trait]
impl admin::Peers for GrpcPeers {
    async fn await_revision(&self, revision: LogIndex) -> Vec<NodeId> {
        let members = self.raft.status().members.into_iter();
        let others = members.filter(|member| member.node != self.raft.node_id());
        let unconfirmed = others.map(|member| async move {
            let confirm = Box::pin(self.confirm(member.node, &member.grpc_address, revision));
            let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, confirm).await;
            confirmed.ok().flatten().is_none().then_some(member.node)
        });
        futures::future::join_all(unconfirmed)
            .await
            .into_iter()
            .flatten()
            .collect()
    }
}
