//! The configuration of logs, metrics and traces.

use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::{log_filter, values};

/// The `[telemetry]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetrySection {
    /// The log format: `human` or `json`.
    #[serde(deserialize_with = "values::choice")]
    pub format: LogFormat,
    /// The log level (`error`, `warn`, `info`, `debug` or `trace`), or a filter such as `info,consensus=debug`.
    pub level: String,
    /// Which requests the access log shows.
    #[serde(deserialize_with = "values::choice")]
    pub access_log: AccessLog,
    /// A separate listen address for `/metrics`. If it is empty, metrics are served on `http.listen`.
    #[serde(deserialize_with = "values::listen")]
    pub metrics_listen: String,
    /// The base URL of an OTLP collector. If it is empty, the `OTEL_*` environment variables apply.
    pub otlp_endpoint: String,
    /// The OTLP protocol: `http/protobuf` or `grpc`. If it is empty, the `OTEL_*` environment variables apply.
    pub otlp_protocol: String,
    /// The share of new traces that are recorded, unless `OTEL_TRACES_SAMPLER` is set.
    pub trace_sample_ratio: f64,
}

impl Default for TelemetrySection {
    fn default() -> Self {
        TelemetrySection {
            format: LogFormat::Human,
            level: "info".into(),
            access_log: AccessLog::Auto,
            metrics_listen: String::new(),
            otlp_endpoint: String::new(),
            otlp_protocol: String::new(),
            trace_sample_ratio: 1.0,
        }
    }
}

impl TelemetrySection {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        if let Err(message) = log_filter::normalized(&self.level) {
            return invalid("telemetry", "level", message);
        }
        if !self.otlp_endpoint.is_empty()
            && !values::is_url(&self.otlp_endpoint, &["http", "https"])
        {
            return invalid(
                "telemetry",
                "otlp_endpoint",
                "must be a URL such as http://collector:4318",
            );
        }
        if !matches!(
            self.otlp_protocol.to_lowercase().as_str(),
            "" | "grpc" | "http/protobuf"
        ) {
            return invalid(
                "telemetry",
                "otlp_protocol",
                "must be \"http/protobuf\" or \"grpc\"",
            );
        }
        if !(0.0..=1.0).contains(&self.trace_sample_ratio) {
            return invalid("telemetry", "trace_sample_ratio", "must be from 0 to 1");
        }
        Ok(())
    }
}

/// Which requests the access log shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessLog {
    /// No requests are logged.
    Off,
    /// Refused, failed, slow and redirected requests are logged. While authentication is on, manifest requests and
    /// logins are logged too.
    Auto,
    /// Every request under `/v2/` is logged.
    All,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}
