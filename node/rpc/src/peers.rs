//! Implements `admin::Peers` with gRPC requests to the other members.

use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use metadata::ids::{LogIndex, NodeId};
use proto::admin::access_client::AccessClient;
use proto::admin::{AwaitRevisionRequest, GetAuthRequest};

use crate::Members;

/// How long to wait for a node to confirm that it has applied a change.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

#[async_trait]
impl admin::Peers for Members {
    async fn await_revision(&self, revision: LogIndex) -> Vec<NodeId> {
        let request = AwaitRevisionRequest {
            revision: revision.0,
        };
        let call =
            |channel| async move { AccessClient::new(channel).await_revision(request).await };
        let replies = join_all(self.fan_out(self.others(), CONFIRM_TIMEOUT, call)).await;
        let unconfirmed = replies.into_iter().filter(|(_, reply)| reply.is_err());
        unconfirmed.map(|(node, _)| node).collect()
    }

    async fn login_sources(&self) -> Vec<(NodeId, Option<Vec<String>>)> {
        let request = GetAuthRequest::default();
        let call = |channel| async move { AccessClient::new(channel).get_auth(request).await };
        let replies = join_all(self.fan_out(self.others(), CONFIRM_TIMEOUT, call)).await;
        replies
            .into_iter()
            .map(|(node, status)| (node, status.ok().map(|status| status.sources)))
            .collect()
    }
}
