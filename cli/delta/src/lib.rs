//! Layer patches. Given a base layer and a patch, this crate rebuilds a gzip or tar layer bit for bit. See
//! `node/docs/patch-format.md`.
//!
//! All calls are blocking. The caller supplies the streams and the scratch space, and verifies the digest of the
//! result.
//!
//! This crate must not depend on files, snapshots or the network.

#![allow(
    clippy::cast_possible_truncation,
    reason = "offsets are bounded by a segment or a window, and bit packing truncates"
)]

mod align;
mod anchors;
mod base;
mod bits;
mod chain;
mod coder;
mod deflate;
mod edits;
mod error;
mod huffman;
mod inflate;
mod patch;
mod predict;
mod recipe;
mod segment;
#[cfg(test)]
mod tests;

pub use anchors::Sketch;
pub use base::Base;
pub use error::DeltaError;
pub use patch::{apply, make};
