//! Spreads one gRPC body over several connections, since Linux keeps only about 4 MiB in flight on a socket (decision
//! 45).
//!
//! A call starts on its usual connection. If the link has both high latency and high throughput, the client opens
//! additional connections, called *stripes*, which carry the rest of the body. The receiving service sees exactly the
//! bytes that were sent, or an error, or a body that ends early.
//!
//! This crate must not depend on what the bodies contain.

mod budget;
mod client;
mod link;
mod merge;
mod server;
mod split;
#[cfg(test)]
mod tests;

pub use budget::Budget;
pub use client::Striped;
pub use link::Link;
pub use server::StripeServer;

/// Selects whether a call's request or its response may be spread over several connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The request body, sent from the client to the server.
    Request,
    /// The response body, sent from the server to the client.
    Response,
}

impl Direction {
    fn header(self) -> &'static str {
        match self {
            Direction::Request => "argosy-striped-request",
            Direction::Response => "argosy-striped-response",
        }
    }
}

fn broken() -> tonic::Status {
    tonic::Status::unavailable("a connection of the transfer broke")
}
