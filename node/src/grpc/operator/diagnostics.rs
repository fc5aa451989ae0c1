//! The gRPC service for this node's local diagnostics: settings, metrics, warnings, recent requests and disk usage.

use std::sync::Arc;

use admin::cluster::requests::RecentRequests;
use proto::admin::diagnostics_server::Diagnostics;
use proto::admin::{
    DiagnosticsReport, DiagnosticsRequest, ListRequestsRequest, LocalUsage, LocalUsageRequest,
    RequestList,
};
use proto::servers::{self, Handlers};
use rpc::Reply;
use tonic::{Request, Response, Status};

use crate::config::harmless::Harmless;
use crate::metrics::Collector;

#[derive(Clone)]
pub(crate) struct Reporter {
    pub(crate) harmless: Harmless,
    pub(crate) collector: Collector,
    pub(crate) requests: RecentRequests,
}

impl Reporter {
    pub(super) fn own_requests(&self, wanted: &ListRequestsRequest) -> RequestList {
        self.requests.reply(wanted)
    }
}

pub(crate) fn report(harmless: &Harmless, metrics: String) -> DiagnosticsReport {
    let warnings = crate::telemetry::recent_warnings();
    DiagnosticsReport {
        settings: harmless.settings.clone(),
        metrics,
        warnings: warnings.iter().map(|line| harmless.scrub(line)).collect(),
    }
}

pub(super) fn service(reporter: Reporter) -> Handlers {
    servers::diagnostics(Arc::new(reporter))
}

#[tonic::async_trait]
impl Diagnostics for Reporter {
    async fn report(&self, _: Request<DiagnosticsRequest>) -> Reply<DiagnosticsReport> {
        let metrics = self.collector.text().await;
        let metrics =
            metrics.unwrap_or_else(|error| format!("# failed to collect metrics: {error}\n"));
        Ok(Response::new(report(&self.harmless, metrics)))
    }

    async fn list_requests(&self, request: Request<ListRequestsRequest>) -> Reply<RequestList> {
        Ok(Response::new(self.own_requests(request.get_ref())))
    }

    async fn usage(&self, _: Request<LocalUsageRequest>) -> Reply<LocalUsage> {
        let usage = self.collector.disks.usage().await;
        let usage = usage.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(usage))
    }
}
