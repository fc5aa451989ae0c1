//! The schema of everything that leaves a process: log entries, stored records, messages between nodes,
//! and what `clusterctl` speaks.
//!
//! **Promises**: one module per schema (`proto::log` is package `argosy.log.v1`, and so on), generated when
//! this crate is built; `bytes` fields are [`bytes::Bytes`], so decoding a large manifest copies nothing.
//! Field numbers are never reused; a change of a schema that stores bytes touches a golden test of `metadata`.
//!
//! **Must not know** any other crate of the workspace: conversions to domain types live with those types.
//!
//! With feature `grpc` the clients and servers of the services are there as well.

/// Machine-readable codes for admin API errors that share a gRPC status code.
pub mod error_code {
    /// The key in the metadata of a gRPC status. A node that forwards a request returns the leader's metadata.
    pub const KEY: &str = "argosy-error-code";
    /// The request names a node that was removed from the cluster. Sent with `FAILED_PRECONDITION`.
    pub const NODE_REMOVED: &str = "NODE_REMOVED";
    /// The operation waits for work that is still running, such as a scan, and has changed nothing. Sent with `ABORTED`.
    pub const PENDING: &str = "PENDING";
    /// The change would cause harm that the caller has not accepted, so nothing was changed.
    pub const HARM: &str = "harm";
}

/// Wraps the code generated for package `argosy.<topic>.v1`. The nesting follows the package, because
/// generated code names other packages by relative paths.
macro_rules! schema {
    ($(#[$meta:meta])* $topic:ident, $file:literal) => {
        $(#[$meta])*
        pub mod $topic {
            /// Version 1 of the schema.
            #[allow(missing_docs, unreachable_pub, rust_2018_idioms, clippy::all)]
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/", $file));
            }
            pub use v1::*;
        }
    };
}

schema! {
    /// Entries of the Raft log and the outcomes of commands.
    log, "argosy.log.v1.rs"
}
schema! {
    /// Values in the key space of the replicated state.
    record, "argosy.record.v1.rs"
}
schema! {
    /// Bodies of replicated resources.
    resource, "argosy.resource.v1.rs"
}
schema! {
    /// Messages of consensus between nodes.
    raft, "argosy.raft.v1.rs"
}
schema! {
    /// Movement of blobs between nodes.
    blob, "argosy.blob.v1.rs"
}
schema! {
    /// Further connections for one long transfer.
    stripe, "argosy.stripe.v1.rs"
}
schema! {
    /// Cache misses that nodes forward to each other.
    mirror, "argosy.mirror.v1.rs"
}
schema! {
    /// What a node asks that does not belong to the cluster yet.
    join, "argosy.join.v1.rs"
}
schema! {
    /// What `clusterctl` speaks.
    admin, "argosy.admin.v1.rs"
}

pub mod calls;
mod edges;
pub mod operations;
mod plan;
#[cfg(feature = "grpc")]
pub mod servers;
pub mod status;

pub use edges::SILENT_EDGE_CONNECT_TIMEOUT;

/// Where the registry's port serves calls of `clusterctl` as gRPC-Web.
pub const GRPC_WEB_PREFIX: &str = "/api/grpc";

/// The header of a gRPC-Web call that holds the ID of the node to which the call must be relayed.
pub const RELAY_HEADER: &str = "argosy-relay-to";

/// Why a login is refused a command.
pub const OPERATORS_ONLY: &str =
    "this command needs an operator's credentials, such as --identity; a login is not enough";

/// The reason of a `TagDecision` about a tag that retention does not apply to.
pub const UNCOVERED: &str = "no rule covers it";

/// The path of a call that is named like `Content/DeleteTag`.
pub fn admin_path(call: &str) -> String {
    format!("/argosy.admin.v1.{call}")
}

impl admin::EdgeCache {
    /// `None` before the first read.
    pub fn hit_percent(&self) -> Option<u64> {
        (self.hits * 100).checked_div(self.hits + self.misses)
    }
}
