//! The gRPC adapter for the cluster's health check and the list of recent requests.

use std::sync::Arc;

use admin::cluster::Cluster;
use proto::admin::health_server::Health;
use proto::admin::{HealthRequest, HealthVerdict, ListRequestsRequest, RequestList};
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::Caller;
use super::reply::{Reply, reply};

pub(super) struct HealthService(Cluster);

pub(super) fn service(cluster: Cluster) -> Handlers {
    servers::health(Arc::new(HealthService(cluster)))
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthRequest>) -> Reply<HealthVerdict> {
        reply(self.0.health(&Caller::of(&request)?.principal).await)
    }

    async fn list_requests(&self, request: Request<ListRequestsRequest>) -> Reply<RequestList> {
        let who = Caller::of(&request)?.principal;
        reply(self.0.requests(&who, request.get_ref()).await)
    }
}
