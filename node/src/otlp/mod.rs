//! Exports traces and metrics over OTLP. The exporters have their own threads and bounded queues, so a slow or
//! unreachable collector never delays a request.

mod bridge;

use std::path::Path;
use std::time::Duration;

use opentelemetry::metrics::MeterProvider as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry::{Key, KeyValue};
use opentelemetry_otlp::{
    ExporterBuildError, MetricExporter, Protocol, SpanExporter, WithExportConfig, WithHttpConfig,
    WithTonicConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::metrics::SdkMeterProvider;
use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector as _};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tonic::transport::ClientTlsConfig;

pub(crate) use self::bridge::export_metrics;
use crate::config::{Config, TelemetrySection};

const SERVICE: &str = "argosy";
const EXPORT_TIMEOUT_MS: u64 = 10_000;
/// How long a stopping node waits for its last spans and metrics to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// An error from setting up the OTLP export.
#[derive(Debug, thiserror::Error)]
pub enum OtlpError {
    /// An environment variable has an unsupported value.
    #[error("{name}={value} is not supported; use {supported}")]
    Unsupported {
        /// The name of the environment variable.
        name: String,
        /// The unsupported value.
        value: String,
        /// A description of the supported values.
        supported: &'static str,
    },
    /// The collector's CA cannot be read.
    #[error("OTEL_EXPORTER_OTLP_CERTIFICATE: {0}")]
    Certificate(#[from] trust::TrustError),
    /// The HTTP client cannot be built.
    #[error("failed to set up OTLP: {0}")]
    Client(#[from] reqwest::Error),
    /// An `OTEL_*` variable is malformed.
    #[error("failed to set up OTLP: {0}")]
    Exporter(#[from] ExporterBuildError),
}

/// The running exporters.
pub struct Exporters {
    traces: Option<SdkTracerProvider>,
    metrics: Option<SdkMeterProvider>,
}

impl Exporters {
    /// Starts the exporters that the configuration or the `OTEL_*` variables enable. This call blocks. gRPC connections
    /// run on `runtime`.
    pub fn start(
        config: &Config,
        runtime: &tokio::runtime::Handle,
    ) -> Result<Exporters, OtlpError> {
        let section = &config.raw.telemetry;
        let traces = Target::of(section, "TRACES")?.map(|target| {
            let exporter = if target.is_grpc {
                let _entered = runtime.enter();
                target.grpc(SpanExporter::builder().with_tonic())?.build()?
            } else {
                target.http(SpanExporter::builder().with_http())?.build()?
            };
            let mut builder = SdkTracerProvider::builder().with_resource(resource(config));
            if variable("OTEL_TRACES_SAMPLER").is_none() {
                let ratio = Sampler::TraceIdRatioBased(section.trace_sample_ratio);
                builder = builder.with_sampler(Sampler::ParentBased(Box::new(ratio)));
            }
            let provider = builder.with_batch_exporter(exporter).build();
            runtime::trace::export_to(provider.tracer(SERVICE));
            Ok::<_, OtlpError>(provider)
        });
        let metrics = Target::of(section, "METRICS")?.map(|target| {
            let exporter = if target.is_grpc {
                let _entered = runtime.enter();
                target
                    .grpc(MetricExporter::builder().with_tonic())?
                    .build()?
            } else {
                target
                    .http(MetricExporter::builder().with_http())?
                    .build()?
            };
            let builder = SdkMeterProvider::builder().with_resource(resource(config));
            let provider = builder.with_periodic_exporter(exporter).build();
            runtime::metrics::export_to(provider.meter(SERVICE));
            Ok::<_, OtlpError>(provider)
        });
        Ok(Exporters {
            traces: traces.transpose()?,
            metrics: metrics.transpose()?,
        })
    }

    /// Sends the remaining spans and metrics, and stops the exporters. Blocks for at most `FLUSH_TIMEOUT`.
    pub fn stop(self) {
        // Shut down on a separate thread, because the metrics SDK ignores the timeout that it is given.
        let (done, flushed) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let traces = self.traces.map(|provider| provider.shutdown());
            let metrics = self.metrics.map(|provider| provider.shutdown());
            let _ = done.send(
                traces
                    .into_iter()
                    .chain(metrics)
                    .all(|outcome| outcome.is_ok()),
            );
        });
        if flushed.recv_timeout(FLUSH_TIMEOUT) != Ok(true) {
            tracing::warn!("failed to send the last telemetry");
        }
    }
}

/// Reads an environment variable. An empty value counts as unset, as the OpenTelemetry specification requires.
fn variable(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .map(|value| value.trim().to_owned())
        .filter(|value| !value.is_empty())
}

/// Builds the resource attributes that identify this node. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` override
/// the defaults.
fn resource(config: &Config) -> Resource {
    let node = &config.raw.node;
    let given = EnvResourceDetector::new().detect();
    let defaults = [
        ("service.name", SERVICE.to_owned()),
        ("service.version", env!("CARGO_PKG_VERSION").to_owned()),
        ("service.instance.id", node.id.to_string()),
        ("cloud.region", node.region.clone()),
        ("cloud.availability_zone", node.zone.clone()),
    ];
    let missing = defaults
        .into_iter()
        .filter(|(key, value)| !value.is_empty() && given.get(&Key::new(*key)).is_none());
    let named = variable("OTEL_SERVICE_NAME").map(|name| ("service.name", name));
    let attributes = missing
        .chain(named)
        .map(|(key, value)| KeyValue::new(key, value));
    Resource::builder().with_attributes(attributes).build()
}

/// The export destination for either traces or metrics.
struct Target {
    /// The kind of telemetry as it is spelt in `OTEL_*` variable names: `TRACES` or `METRICS`.
    signal: &'static str,
    /// The endpoint from the configuration. If it is `None`, the exporter reads the `OTEL_*` variables itself.
    endpoint: Option<String>,
    is_grpc: bool,
}

impl Target {
    /// Returns the destination for `signal`, or `None` if its export is disabled.
    fn of(section: &TelemetrySection, signal: &'static str) -> Result<Option<Target>, OtlpError> {
        let endpoint = Some(section.otlp_endpoint.trim_end_matches('/').to_owned());
        let mut target = Target {
            signal,
            endpoint: endpoint.filter(|url| !url.is_empty()),
            is_grpc: false,
        };
        let name = format!("OTEL_{signal}_EXPORTER");
        let is_on = match variable(&name).map(|value| value.to_lowercase()) {
            _ if variable("OTEL_SDK_DISABLED")
                .is_some_and(|value| value.eq_ignore_ascii_case("true")) =>
            {
                false
            }
            None => target.endpoint.is_some() || target.setting("ENDPOINT").is_some(),
            Some(value) if value == "otlp" => true,
            Some(value) if value == "none" => false,
            // Only warn, because the variable may be meant for another program in the same pod.
            Some(value) => {
                tracing::warn!("{name}={value} is ignored; only otlp and none are supported");
                false
            }
        };
        if !is_on {
            return Ok(None);
        }
        let protocol = Some(section.otlp_protocol.clone()).filter(|protocol| !protocol.is_empty());
        target.is_grpc = match protocol
            .or_else(|| target.setting("PROTOCOL"))
            .map(|value| value.to_lowercase())
        {
            Some(value) if value != "grpc" && value != "http/protobuf" => {
                let name = "OTEL_EXPORTER_OTLP_PROTOCOL".to_owned();
                return Err(OtlpError::Unsupported {
                    name,
                    value,
                    supported: "http/protobuf or grpc",
                });
            }
            protocol => protocol.is_some_and(|value| value == "grpc"),
        };
        Ok(Some(target))
    }

    fn setting(&self, name: &str) -> Option<String> {
        variable(&format!("OTEL_EXPORTER_OTLP_{}_{name}", self.signal))
            .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
    }

    fn authorities(&self) -> Result<Vec<trust::web::CertificateDer<'static>>, OtlpError> {
        let read = self
            .setting("CERTIFICATE")
            .map(|path| trust::pem::read_certificates(Path::new(&path)));
        Ok(read.transpose()?.unwrap_or_default())
    }

    fn http<B: WithExportConfig + WithHttpConfig>(&self, mut builder: B) -> Result<B, OtlpError> {
        let timeout_ms = self.setting("TIMEOUT").and_then(|ms| ms.parse().ok());
        let client = reqwest::blocking::Client::builder()
            .timeout(Duration::from_millis(
                timeout_ms.unwrap_or(EXPORT_TIMEOUT_MS),
            ))
            .redirect(reqwest::redirect::Policy::none())
            .proxy(trust::web::proxy())
            .tls_certs_only(trust::web::certificates(&self.authorities()?));
        if let Some(base) = &self.endpoint {
            builder = builder.with_endpoint(format!("{base}/v1/{}", self.signal.to_lowercase()));
        }
        Ok(builder
            .with_protocol(Protocol::HttpBinary)
            .with_http_client(client.build()?))
    }

    fn grpc<B: WithExportConfig + WithTonicConfig>(&self, mut builder: B) -> Result<B, OtlpError> {
        if let Some(endpoint) = &self.endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        let endpoint = self.endpoint.clone().or_else(|| self.setting("ENDPOINT"));
        if endpoint.is_some_and(|endpoint| !endpoint.starts_with("http://")) {
            let anchors = trust::web::anchors(&self.authorities()?);
            builder = builder.with_tls_config(ClientTlsConfig::new().trust_anchors(anchors));
        }
        Ok(builder.with_protocol(Protocol::Grpc))
    }
}
