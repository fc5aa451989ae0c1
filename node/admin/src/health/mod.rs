//! The health verdict: each node reports its findings with its status, and any node combines them.

mod bucket;
mod findings;
mod survival;
mod verdict;

pub(crate) use verdict::verdict;
