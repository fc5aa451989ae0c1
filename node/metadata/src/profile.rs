//! What a node says of itself when it registers, from its configuration.

use std::fmt;

/// Longest name of a region or zone.
pub const MAX_PLACE_BYTES: usize = 64;

/// The newest commands and records that this program knows. Raised with the first of them after a release.
pub const FEATURE_LEVEL: u32 = 8;

/// Where a node stands, and what it does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeProfile {
    /// Name of its region, such as `eu`; empty: none. Copies are kept in regions by rule.
    pub region: String,
    /// Name of its zone, such as `eu-1`: what fails together. Empty: the node is a zone of its own.
    pub zone: String,
    /// What it does with blobs.
    pub blobs: BlobDuty,
    /// The newest commands and records that its program knows.
    pub feature_level: u32,
    /// How much it can hold, about: nodes get their share of the copies by it. 0: not told.
    pub capacity_bytes: u64,
}

impl NodeProfile {
    /// Whether its names are short enough to be kept.
    pub fn is_bounded(&self) -> bool {
        self.region.len() <= MAX_PLACE_BYTES && self.zone.len() <= MAX_PLACE_BYTES
    }
}

/// What a node does with blobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlobDuty {
    /// It holds copies that count.
    #[default]
    Hold,
    /// An edge: it keeps what was pulled through it for a while, which counts for nothing.
    Cache,
    /// A witness: it votes, and keeps no blobs.
    None,
}

impl fmt::Display for BlobDuty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BlobDuty::Hold => "hold",
            BlobDuty::Cache => "cache",
            BlobDuty::None => "none",
        })
    }
}
