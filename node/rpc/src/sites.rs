//! The gRPC adapter for image sets, mirrors and routes.

use std::sync::Arc;

use admin::Governance;
use proto::admin as wire;
use proto::admin::sites_server::Sites;
use proto::servers::{self, Handlers};
use tonic::Request;

use crate::caller::open;
use crate::reply::{Reply, reply};

pub(super) struct SitesService(Governance);

pub(super) fn service(governance: Governance) -> Handlers {
    servers::sites(Arc::new(SitesService(governance)))
}

#[tonic::async_trait]
impl Sites for SitesService {
    async fn apply_image_set(
        &self,
        request: Request<wire::ApplyImageSetRequest>,
    ) -> Reply<wire::ApplyReply> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.apply_image_set(&who, &wanted).await)
    }

    async fn list_image_sets(
        &self,
        request: Request<wire::ListImageSetsRequest>,
    ) -> Reply<wire::ImageSetStatuses> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(
            governance
                .image_sets(&who, wanted)
                .await
                .map(|sets| wire::ImageSetStatuses { sets }),
        )
    }

    async fn list_mirrors(
        &self,
        request: Request<wire::ListMirrorsRequest>,
    ) -> Reply<wire::Mirrors> {
        let (governance, who, _) = open(&self.0, request)?;
        reply(governance.mirrors(&who).await)
    }

    async fn explain_route(
        &self,
        request: Request<wire::ExplainRouteRequest>,
    ) -> Reply<wire::RouteExplanation> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.explain_route(&who, &wanted.address).await)
    }
}
