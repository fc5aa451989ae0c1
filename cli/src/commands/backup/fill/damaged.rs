//! Finds the nodes whose copy of a blob is corrupt and is the last copy in the cluster. The other nodes do not know of
//! the damage, so only the affected node lists the blob as lost and accepts a replacement.

use std::collections::BTreeMap;
use std::future::ready;

use futures::{Stream, TryStreamExt as _};
use proto::admin::PlannedBlob;
use proto::admin::backup_client::BackupClient;
use tonic::transport::Channel;

use super::super::place::Place;
use super::plan::Plan;
use super::targets::Targets;
use crate::client::{self, CommandError, Endpoints};

pub(super) struct DamagedNode {
    client: BackupClient<Channel>,
    /// A sender that uploads every blob to this node, and never to another node.
    target: Targets,
}

impl DamagedNode {
    /// Connects to every node that reports damaged blobs, except the node that `endpoints` already connects to.
    pub(super) async fn find_all(
        endpoints: &Endpoints,
        place: &Place,
    ) -> Result<Vec<DamagedNode>, CommandError> {
        let (first, rows) = crate::overview::look(endpoints).await?;
        let mut nodes = Vec::new();
        for row in rows.iter().filter(|row| row.member.id != first.node_id) {
            if row.reply.as_ref().is_some_and(|one| one.damaged_blobs > 0) {
                let endpoints = endpoints.of(&row.member);
                let client = client::backup(&endpoints).await?;
                let target = Targets::connect(&endpoints, client.clone(), place, BTreeMap::new());
                nodes.push(DamagedNode {
                    target: target.await,
                    client,
                });
            }
        }
        Ok(nodes)
    }

    /// Lists the blobs that must be sent to this node itself, each with the sender to use.
    pub(super) fn repairs<'a>(
        &'a self,
        repositories: &'a [String],
    ) -> impl Stream<Item = Result<(&'a Targets, PlannedBlob), CommandError>> {
        Plan::new(self.client.clone(), repositories)
            .blobs()
            .try_filter(|blob| ready(blob.nodes.is_empty()))
            .map_ok(|blob| (&self.target, blob))
    }
}
