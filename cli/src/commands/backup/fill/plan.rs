//! Lists the blobs that `backup fill` should copy. The list can have millions of entries, so it is read page by page.

use std::collections::BTreeMap;

use futures::{Stream, TryStreamExt as _, stream};
use proto::admin::backup_client::BackupClient;
use proto::admin::{FillPage, ListLostRequest, PlanFillRequest, PlannedBlob};
use tonic::Code;
use tonic::transport::Channel;

use super::room::Needs;
use crate::client::{self, CommandError, Endpoints};

#[derive(Clone)]
pub(super) struct Plan<'a> {
    endpoints: &'a Endpoints,
    client: BackupClient<Channel>,
    repositories: &'a [String],
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        endpoints: &'a Endpoints,
        client: BackupClient<Channel>,
        repositories: &'a [String],
    ) -> Plan<'a> {
        Plan {
            endpoints,
            client,
            repositories,
        }
    }

    async fn page(&self, after: String) -> Result<FillPage, CommandError> {
        let request = client::request(PlanFillRequest {
            after: after.clone(),
            repositories: self.repositories.to_vec(),
        });
        match self.client.clone().plan_fill(request).await {
            Err(status) if status.code() == Code::Unimplemented => self.unplaced_page(after).await,
            reply => Ok(reply?.into_inner()),
        }
    }

    /// Fetches a page of the list from a node older than 0.6.0. Such a node can list the lost blobs, but cannot assign
    /// them to nodes, so all blobs are sent to that node.
    async fn unplaced_page(&self, after: String) -> Result<FillPage, CommandError> {
        if !self.repositories.is_empty() {
            return Err(CommandError::Refused(
                "--repos needs a node of version 0.6.0 or later".to_owned(),
            ));
        }
        let request = client::request(ListLostRequest {
            after,
            with_images: false,
        });
        let mut heal = client::heal(self.endpoints).await?;
        let page = heal.list_lost(request).await?.into_inner();
        let blobs = page.blobs.into_iter().map(|blob| PlannedBlob {
            digest: blob.digest,
            size_bytes: blob.size_bytes,
            ..PlannedBlob::default()
        });
        Ok(FillPage {
            blobs: blobs.collect(),
            next: page.next,
            nodes: Vec::new(),
        })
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
