//! The configuration of size limits and timeouts for HTTP requests.

use serde::{Deserialize, Serialize};

use super::values;

/// The `[limits]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsSection {
    /// The maximum size of a manifest, which can be set to at most 8 MiB. Larger manifests are refused with 413.
    #[serde(deserialize_with = "values::bytes")]
    pub manifest_max_bytes: u64,
    /// The maximum size of a blob, or 0 for no limit. An upload that exceeds it fails with 413.
    #[serde(deserialize_with = "values::bytes")]
    pub blob_max_bytes: u64,
    /// The maximum number of entries on one page of a list. If a client requests more entries, the page is cut to this
    /// limit.
    pub page_max: usize,
    /// The size of the in-memory cache of list responses, or 0 to disable it. A cached page is used until its list
    /// changes.
    #[serde(deserialize_with = "values::bytes")]
    pub list_cache_bytes: usize,
    /// The total memory that requests may use for buffers. When it is exhausted, requests wait and eventually get 429.
    #[serde(deserialize_with = "values::bytes")]
    pub request_memory_bytes: usize,
    /// The maximum number of open uploads that store data on this node. Further uploads get 429.
    pub uploads_max: usize,
    /// The maximum number of HTTP connections. Further connections get 503. The limit is reduced if the process may
    /// open only a few file descriptors.
    pub connections_max: usize,
    /// The maximum total size of a request's header names and values. Requests that exceed it get 431.
    #[serde(deserialize_with = "values::bytes")]
    pub header_max_bytes: usize,
    /// The timeout for receiving a request's headers.
    #[serde(deserialize_with = "values::millis")]
    pub header_timeout_ms: u64,
    /// How long a request waits for consensus before it fails with 503.
    #[serde(deserialize_with = "values::millis")]
    pub request_deadline_ms: u64,
    /// How long a request body may deliver no data before the request is aborted.
    #[serde(deserialize_with = "values::millis")]
    pub body_idle_ms: u64,
    /// How long a stopping node keeps accepting requests after it reports that it is not ready, so that load balancers
    /// can notice.
    #[serde(deserialize_with = "values::millis")]
    pub stop_notice_ms: u64,
    /// How long a stopping node waits for requests and uploads in flight, after `stop_notice_ms` has passed.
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
