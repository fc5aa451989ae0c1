//! The gRPC adapter for this node's part of a debug bundle.

use proto::admin::diagnostics_server::{Diagnostics, DiagnosticsServer};
use proto::admin::{DiagnosticsReport, DiagnosticsRequest};
use rpc::Reply;
use tonic::{Request, Response};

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
}
