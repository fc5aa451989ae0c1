//! The gRPC adapter for upstreams and sync rules.

use std::sync::Arc;

use admin::Remotes;
use proto::admin as wire;
use proto::admin::remotes_server;
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{Reply, changed, reply};

pub(super) struct RemotesService(Remotes);

pub(super) fn service(remotes: Remotes) -> Handlers {
    servers::remotes(Arc::new(RemotesService(remotes)))
}

#[tonic::async_trait]
impl remotes_server::Remotes for RemotesService {
    async fn add_upstream(
        &self,
        request: Request<wire::AddUpstreamRequest>,
    ) -> Reply<wire::AccessChange> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        changed(remotes.add_upstream(&who, wanted).await)
    }

    async fn remove_upstream(
        &self,
        request: Request<wire::RemoteName>,
    ) -> Reply<wire::AccessChange> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        changed(remotes.remove_upstream(&who, &wanted.name).await)
    }

    async fn list_upstreams(
        &self,
        request: Request<wire::ListRemotesRequest>,
    ) -> Reply<wire::ListUpstreamsReply> {
        let (remotes, who, _) = open(&self.0, request)?;
        reply(
            remotes
                .upstreams(&who)
                .await
                .map(|upstreams| wire::ListUpstreamsReply { upstreams }),
        )
    }

    async fn add_sync(&self, request: Request<wire::AddSyncRequest>) -> Reply<wire::AccessChange> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        changed(remotes.add_sync(&who, wanted).await)
    }

    async fn remove_sync(&self, request: Request<wire::RemoteName>) -> Reply<wire::AccessChange> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        changed(remotes.remove_sync(&who, &wanted.name).await)
    }

    async fn run_sync(&self, request: Request<wire::RemoteName>) -> Reply<wire::RunSyncReply> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        reply(
            remotes
                .run_sync(&who, &wanted.name)
                .await
                .map(|run| wire::RunSyncReply { run }),
        )
    }

    async fn verify_sync(
        &self,
        request: Request<wire::RemoteName>,
    ) -> Reply<proto::resource::SyncRun> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        reply(remotes.verify_sync(&who, &wanted.name).await)
    }

    async fn list_skipped(
        &self,
        request: Request<wire::ListRemotesRequest>,
    ) -> Reply<wire::ListSkippedReply> {
        let (remotes, who, _) = open(&self.0, request)?;
        reply(
            remotes
                .skipped(&who)
                .await
                .map(|sources| wire::ListSkippedReply { sources }),
        )
    }

    async fn report_skipped(
        &self,
        request: Request<wire::SkippedImages>,
    ) -> Reply<wire::AccessChange> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        changed(remotes.report_skipped(&who, wanted).await)
    }

    async fn dismiss_skipped(
        &self,
        request: Request<wire::RemoteName>,
    ) -> Reply<wire::AccessChange> {
        let (remotes, who, wanted) = open(&self.0, request)?;
        changed(remotes.dismiss_skipped(&who, &wanted.name).await)
    }

    async fn list_syncs(
        &self,
        request: Request<wire::ListRemotesRequest>,
    ) -> Reply<wire::ListSyncsReply> {
        let (remotes, who, _) = open(&self.0, request)?;
        reply(
            remotes
                .syncs(&who)
                .await
                .map(|rules| wire::ListSyncsReply { rules }),
        )
    }
}
