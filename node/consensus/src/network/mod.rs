//! Raft between nodes over gRPC.

pub(crate) mod client;
pub(crate) mod convert;
mod edges;
mod heartbeats;
mod pace;
pub(crate) mod peers;
mod pipeline;
mod reachability;
pub(crate) mod server;
mod snapshots;
pub(crate) mod standing_call;
pub(crate) mod streams;
