//! Lists the blobs that `backup fill` should copy. The list can have millions of entries, so it is read page by page.

use std::collections::BTreeMap;

use futures::{Stream, TryStreamExt as _, stream};
use proto::admin::backup_client::BackupClient;
use proto::admin::{FillPage, PlanFillRequest, PlannedBlob};
use tonic::transport::Channel;

use super::room::Needs;
use crate::client::{self, CommandError};

#[derive(Clone)]
pub(super) struct Plan<'a> {
    client: BackupClient<Channel>,
    repositories: &'a [String],
}

impl<'a> Plan<'a> {
    pub(super) fn new(client: BackupClient<Channel>, repositories: &'a [String]) -> Plan<'a> {
        Plan {
            client,
            repositories,
        }
    }

    async fn page(&self, after: String) -> Result<FillPage, CommandError> {
        let request = client::request(PlanFillRequest {
            after,
            repositories: self.repositories.to_vec(),
        });
        Ok(self.client.clone().plan_fill(request).await?.into_inner())
    }

    fn pages(self) -> impl Stream<Item = Result<FillPage, CommandError>> {
        stream::try_unfold((self, Some(String::new())), async |(plan, after)| {
            let Some(after) = after else {
                return Ok(None);
            };
            let page = plan.page(after).await?;
            let next = Some(page.next.clone()).filter(|next| !next.is_empty());
            Ok(Some((page, (plan, next))))
        })
    }

    pub(super) fn blobs(self) -> impl Stream<Item = Result<PlannedBlob, CommandError>> {
        self.pages()
            .map_ok(|page| stream::iter(page.blobs.into_iter().map(Ok)))
            .try_flatten()
    }

    /// Reads the whole list. Returns the disk space that the listed blobs need, and the address of each node that may
    /// receive a blob.
    pub(super) async fn needs(&self) -> Result<(Needs, BTreeMap<u64, String>), CommandError> {
        let (mut needs, mut addresses) = (Needs::default(), BTreeMap::new());
        let mut pages = Box::pin(self.clone().pages());
        while let Some(page) = pages.try_next().await? {
            page.blobs.iter().for_each(|blob| needs.add(blob));
            let nodes = page.nodes.into_iter().filter(|node| needs.may_use(node.id));
            addresses.extend(nodes.map(|node| (node.id, node.grpc_address)));
        }
        Ok((needs, addresses))
    }
}
