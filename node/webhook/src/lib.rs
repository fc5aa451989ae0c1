//! Webhooks: the leader sends the event table to HTTP endpoints, in order and at least once.
//!
//! The table is the queue, and each webhook's cursor is replicated, so the next leader continues where the last one stopped.
//! A slow endpoint delays only itself.
//!
//! This crate must not know HTTP servers, gRPC, Raft or the registry.

mod dispatch;
mod endpoint;
mod envelope;
mod hosts;
mod kinds;

pub use dispatch::Dispatcher;
pub use endpoint::{new_secret, signing_secret};
pub use hosts::AllowedHosts;
pub use kinds::{Progress, Webhooks, definition, secret_name, statuses, unknown_action};
