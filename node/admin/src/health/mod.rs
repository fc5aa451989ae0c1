//! The health verdict: each node reports its findings with its status, and any node combines them.

mod bucket;
mod edges;
mod findings;
mod survival;
mod tokens;
mod verdict;

pub use self::tokens::expiring_tokens;
pub(crate) use verdict::{same_cluster, speaker, verdict};
