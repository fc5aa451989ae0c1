//! `[limits]`.

use serde::{Deserialize, Serialize};

use super::values;

/// `[limits]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsSection {
    /// Largest manifest; larger ones get 413. At most 8 MiB.
    #[serde(deserialize_with = "values::bytes")]
    pub manifest_max_bytes: u64,
    /// Largest blob; an upload that outgrows it ends with 413. 0: no limit.
    #[serde(deserialize_with = "values::bytes")]
    pub blob_max_bytes: u64,
    /// Largest page of a list; larger wishes are clamped.
    pub page_max: usize,
    /// Memory for pages of lists that nobody changed since they were made; 0: none is kept.
    #[serde(deserialize_with = "values::bytes")]
    pub list_cache_bytes: usize,
    /// Memory for everything buffered on behalf of requests; beyond it they wait, then get 429.
    #[serde(deserialize_with = "values::bytes")]
    pub request_memory_bytes: usize,
    /// Open upload sessions with bytes on this node; more get 429.
    pub uploads_max: usize,
    /// HTTP connections; more get 503. Fewer when the limit of file descriptors is low.
    pub connections_max: usize,
    /// Names and values of the headers of a request, in bytes; more get 431.
    #[serde(deserialize_with = "values::bytes")]
    pub header_max_bytes: usize,
    /// A request's head must arrive within this time.
    #[serde(deserialize_with = "values::millis")]
    pub header_timeout_ms: u64,
    /// How long a request waits for consensus before 503.
    #[serde(deserialize_with = "values::millis")]
    pub request_deadline_ms: u64,
    /// A body that brings no byte for this long is cut off.
    #[serde(deserialize_with = "values::millis")]
    pub body_idle_ms: u64,
    /// A stopping node is not ready, but still accepts, for this long: load balancers need to notice.
    #[serde(deserialize_with = "values::millis")]
    pub stop_notice_ms: u64,
    /// How long a stopping node then waits for requests and uploads in flight.
    #[serde(deserialize_with = "values::millis")]
    pub drain_ms: u64,
}

impl Default for LimitsSection {
    fn default() -> Self {
        LimitsSection {
            manifest_max_bytes: 4 << 20,
            blob_max_bytes: 0,
            page_max: 1_000,
            list_cache_bytes: 8 << 20,
            request_memory_bytes: 256 << 20,
            uploads_max: 4_096,
            connections_max: 8_192,
            header_max_bytes: 64 * 1024,
            header_timeout_ms: 30_000,
            request_deadline_ms: 15_000,
            body_idle_ms: 120_000,
            stop_notice_ms: 1_000,
            drain_ms: 20_000,
        }
    }
}
