//! Writes and reads air-gap snapshots, and reads the image archives of other tools. All calls are blocking. See
//! `node/docs/snapshot-format.md`.
//!
//! Archives are never extracted: the files that the inventory lists are read in place.
//!
//! This crate must not depend on the cluster or the network.

mod content;
mod encryption;
mod error;
pub mod foreign;
mod layout;
pub mod parts;
mod reader;
mod stream;
mod tarball;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

pub use content::{Archive, Reader};
pub use encryption::{Identities, Recipient};
pub use error::ArchiveError;
pub use reader::open_snapshot;
pub use stream::scratch_directory;
pub use writer::{Destination, Writer, Written};

type Result<T> = std::result::Result<T, ArchiveError>;
