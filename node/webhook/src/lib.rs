//! Webhooks: the leader delivers the cluster's events to HTTP endpoints, in order and at least once.
//!
//! The replicated event table serves as the queue. Each webhook's cursor is replicated too, so a new leader continues
//! where the previous one stopped. A slow endpoint does not delay other webhooks.
//!
//! This crate must not depend on HTTP servers, gRPC, Raft or the registry.

mod actions;
mod backlog;
mod dispatch;
mod endpoint;
mod envelope;
mod hosts;
mod kinds;
mod slack;
mod test_delivery;

pub use actions::unmatched_actions;
pub use dispatch::Dispatcher;
pub use endpoint::{DeliveryError, new_secret, secret_name, signing_secret};
pub use hosts::AllowedHosts;
pub use kinds::{Progress, Webhooks, definition, has_default_actions, is_paused, statuses};
pub use test_delivery::TestDelivery;
