//! The commands that work on a data directory while its node is stopped.

pub mod fsck;
pub mod recover;
pub mod salvage;
pub mod setup;
