//! Determines the cluster's health. Each node includes its own problems in its status, and any node can combine the
//! statuses into one report.

mod backlog;
mod bucket;
mod edges;
mod findings;
mod survival;
mod tokens;
mod verdict;

pub use self::backlog::describe_backlog;
pub use self::tokens::expiring_tokens;
pub(crate) use verdict::{same_cluster, speaker, verdict};
