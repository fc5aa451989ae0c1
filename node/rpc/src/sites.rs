//! The gRPC adapter for what brings images near their users.

use admin::Governance;
use proto::admin as wire;
use proto::admin::sites_server::{Sites, SitesServer};
use tonic::Request;

use crate::caller::open;
use crate::reply::{Reply, reply};

pub(super) struct SitesService(Governance);

pub(super) fn service(governance: Governance) -> SitesServer<SitesService> {
    SitesServer::new(SitesService(governance))
}

#[tonic::async_trait]
impl Sites for SitesService {
    async fn explain_route(
        &self,
        request: Request<wire::ExplainRouteRequest>,
    ) -> Reply<wire::RouteExplanation> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.explain_route(&who, &wanted.address).await)
    }
}
