//! The gRPC adapter for what only this node knows.

use proto::admin::diagnostics_server::{Diagnostics, DiagnosticsServer};
use proto::admin::{DiagnosticsReport, DiagnosticsRequest, LocalUsage, LocalUsageRequest};
use rpc::Reply;
use tonic::{Request, Response, Status};

use crate::metrics::Collector;

#[derive(Clone)]
pub(crate) struct Reporter {
    pub(crate) settings: String,
    pub(crate) collector: Collector,
}

pub(super) fn service(reporter: Reporter) -> DiagnosticsServer<Reporter> {
    DiagnosticsServer::new(reporter)
}

#[tonic::async_trait]
impl Diagnostics for Reporter {
    async fn report(&self, _: Request<DiagnosticsRequest>) -> Reply<DiagnosticsReport> {
        let metrics = self.collector.text().await;
        Ok(Response::new(DiagnosticsReport {
            settings: self.settings.clone(),
            metrics: metrics
                .unwrap_or_else(|error| format!("# failed to collect metrics: {error}\n")),
            warnings: crate::telemetry::recent_warnings(),
        }))
    }

    async fn usage(&self, _: Request<LocalUsageRequest>) -> Reply<LocalUsage> {
        let usage = self.collector.disks.usage().await;
        let usage = usage.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(usage))
    }
}
