//! Spreads one gRPC body over several connections, since Linux keeps only about 4 MiB in flight on a socket (decision 45).
//!
//! A call starts on its own connection. If the link turns out long and fast, the client opens stripes, and the rest of the
//! body moves to them. The services at both ends see the same bytes, or an error, or a body that ends early.
//!
//! This crate must not know what the bodies contain.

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

/// The body of a call that may be striped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Request,
    /// From the server to the client.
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
