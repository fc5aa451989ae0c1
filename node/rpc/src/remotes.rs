//! The gRPC adapter for upstreams and sync rules.

use admin::Remotes;
use proto::admin as wire;
use proto::admin::remotes_server::{self, RemotesServer};
use proto::servers;
use tonic::Request;

use super::caller::open;
use super::reply::{OPERATOR, Reply, changed, reply};

pub(super) struct RemotesService(Remotes);

pub(super) fn service(remotes: Remotes) -> servers::Server<RemotesServer<RemotesService>> {
    servers::remotes(RemotesService(remotes))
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
        _: Request<wire::ListRemotesRequest>,
    ) -> Reply<wire::ListUpstreamsReply> {
        reply(
            self.0
                .upstreams(OPERATOR)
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
        reply(
            self.0
                .run_sync(OPERATOR, &request.get_ref().name)
                .await
                .map(|run| wire::RunSyncReply { run }),
        )
    }

    async fn verify_sync(
        &self,
        request: Request<wire::RemoteName>,
    ) -> Reply<proto::resource::SyncRun> {
        reply(self.0.verify_sync(OPERATOR, &request.get_ref().name).await)
    }

    async fn list_skipped(
        &self,
        _: Request<wire::ListRemotesRequest>,
    ) -> Reply<wire::ListSkippedReply> {
        reply(
            self.0
                .skipped(OPERATOR)
                .await
                .map(|sources| wire::ListSkippedReply { sources }),
        )
    }

    async fn report_skipped(
        &self,
        request: Request<wire::SkippedImages>,
    ) -> Reply<wire::AccessChange> {
        changed(self.0.report_skipped(OPERATOR, request.into_inner()).await)
    }

    async fn dismiss_skipped(
        &self,
        request: Request<wire::RemoteName>,
    ) -> Reply<wire::AccessChange> {
        changed(
            self.0
                .dismiss_skipped(OPERATOR, &request.get_ref().name)
                .await,
        )
    }

    async fn list_syncs(
        &self,
        _: Request<wire::ListRemotesRequest>,
    ) -> Reply<wire::ListSyncsReply> {
        reply(
            self.0
                .syncs(OPERATOR)
                .await
                .map(|rules| wire::ListSyncsReply { rules }),
        )
    }
}
