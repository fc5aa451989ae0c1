//! The gRPC calls that nodes send to each other to implement `gc run --now`.

use std::collections::BTreeSet;
use std::time::Duration;

use admin::gc::replies::round_reply;
use futures::FutureExt as _;
use futures::future::try_join_all;
use metadata::ids::{LogIndex, NodeId};
use metadata::{edges, log, query};
use oci::{Digest, RepositoryName};
use proto::admin as wire;
use proto::admin::gc_client::GcClient;
use registry::gc::{BlobUse, GcError, Unfinished};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::{GcFront, ROUND_TIME, digest, failed, repository};
use crate::heal::milliseconds;

const USES_TIMEOUT: Duration = Duration::from_secs(15);
const REPOSITORIES_MAX: usize = 1000;

fn largest(unfinished: Unfinished) -> Vec<wire::UnfinishedPushes> {
    let all = unfinished.0.into_iter();
    let mut all = Vec::from_iter(all.map(|(name, (bytes, time))| wire::UnfinishedPushes {
        repository: name.to_string(),
        bytes,
        kept_for_ms: milliseconds(time),
    }));
    all.sort_by_key(|one| std::cmp::Reverse(one.bytes));
    all.truncate(REPOSITORIES_MAX);
    all
}

impl GcFront {
    /// Runs `call` on all members, including this node, except those that are down or in `skipped`. Fails if any call
    /// fails.
    async fn on_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        skipped: &BTreeSet<NodeId>,
        timeout: Duration,
        call: impl Fn(Channel) -> F + Copy,
    ) -> Result<Vec<T>, GcError> {
        let raft = &self.members.raft;
        let nodes = log::read(&**raft, query::nodes).map_err(GcError::Unreadable)?;
        let is_up = |member: &NodeId| {
            !skipped.contains(member)
                && nodes
                    .iter()
                    .any(|node| node.node == *member && !node.state.is_down)
        };
        let members = raft.status().members.into_iter().map(|member| member.node);
        let replies = self
            .members
            .fan_out(members.filter(is_up).collect(), timeout, call);
        let replies = replies.map(|reply| async {
            let (node, reply) = reply.await;
            reply.map_err(|error| {
                tracing::warn!(%node, %error, "failed to run immediate garbage collection on a node");
                if error.code() == tonic::Code::Internal {
                    GcError::NodeFailed(node, error.message().to_owned())
                } else {
                    GcError::NodeUnreachable(node)
                }
            })
        });
        try_join_all(replies).await
    }

    async fn uses_on_all(
        &self,
        skipped: &BTreeSet<NodeId>,
        links: Vec<(RepositoryName, Digest)>,
    ) -> Result<Vec<Vec<BlobUse>>, GcError> {
        let request = &wire::ListUsesRequest {
            links: links
                .iter()
                .map(|(name, digest)| format!("{name}@{digest}"))
                .collect(),
        };
        let replies = self
            .on_all(skipped, USES_TIMEOUT, |channel| async move {
                GcClient::new(channel).list_uses(request.clone()).await
            })
            .await?;
        let read = |one: wire::BlobUse| BlobUse {
            claim_age: one.claim_age_ms.map(Duration::from_millis),
            claimed_at: LogIndex(one.claimed_index),
            settled_at: LogIndex(one.settled_index),
            upload_age: one.upload_age_ms.map(Duration::from_millis),
        };
        Ok(replies
            .into_iter()
            .map(|reply| reply.uses.into_iter().map(read).collect())
            .collect())
    }

    pub(super) async fn own_uses(
        &self,
        request: wire::ListUsesRequest,
    ) -> Result<wire::ListUsesReply, Status> {
        let mut links = Vec::new();
        for link in &request.links {
            let (name, blob) = link.split_once('@').unwrap_or_default();
            links.push((repository(name)?, digest(blob)?));
        }
        let uses = self
            .registry
            .blob_uses(&links)
            .await
            .map_err(failed)?
            .into_iter()
            .map(|one| wire::BlobUse {
                claim_age_ms: one.claim_age.map(milliseconds),
                claimed_index: one.claimed_at.0,
                settled_index: one.settled_at.0,
                upload_age_ms: one.upload_age.map(milliseconds),
            });
        Ok(wire::ListUsesReply {
            uses: uses.collect(),
        })
    }

    pub(super) async fn free_own_space(
        &self,
        request: wire::FreeSpaceRequest,
    ) -> Result<wire::FreeSpaceReply, GcError> {
        let uploads = self.registry.cancel_uploads(request.abandon_pushes).await?;
        self.registry.free_space().await?;
        Ok(wire::FreeSpaceReply {
            uploads: largest(uploads),
        })
    }

    pub(super) async fn collect_now(
        &self,
        abandon_pushes: bool,
    ) -> Result<wire::GcRunNowReply, GcError> {
        // Skip the edge nodes that are recorded as absent. An edge that responds but is not ready also counts as
        // absent, because it cannot report which blobs it uses.
        let absences =
            log::read(&*self.members.raft, edges::absences).map_err(GcError::Unreadable)?;
        let skipped = &BTreeSet::from_iter(absences.iter().map(|one| NodeId(one.node_id)));
        let mut done = self
            .registry
            .collect_now(
                &|links| self.uses_on_all(skipped, links).boxed(),
                abandon_pushes,
            )
            .await?;
        let replies = self
            .on_all(skipped, ROUND_TIME, |channel| async move {
                GcClient::new(channel)
                    .free_space(wire::FreeSpaceRequest { abandon_pushes })
                    .await
            })
            .await?;
        for one in replies.iter().flat_map(|reply| &reply.uploads) {
            if let Ok(name) = RepositoryName::parse(&one.repository) {
                let time_left = Duration::from_millis(one.kept_for_ms);
                done.unfinished.add(&name, one.bytes, time_left);
            }
        }
        Ok(wire::GcRunNowReply {
            round: Some(round_reply(done.round)),
            kept_for_pushes: done.kept_links,
            unfinished: largest(done.unfinished),
            skipped_edges: skipped.iter().map(|node| node.0).collect(),
        })
    }
}
