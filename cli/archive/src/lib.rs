//! Archives on disk: writes and reads air-gap snapshots, and reads what other tools leave behind. All calls block.
//! See `node/docs/snapshot-format.md`.
//!
//! Nothing is ever extracted: files are read in place, by the names that an inventory gives.
//!
//! This crate must not know the cluster or the network.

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
