//! One verb family in each file.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod certs;
pub(crate) mod check;
pub(crate) mod events;
mod explain;
pub(crate) mod gc;
pub(crate) mod health;
pub(crate) mod help;
pub(crate) mod init;
pub(crate) mod leader;
pub(crate) mod manifest;
pub(crate) mod member;
pub(crate) mod placement;
pub(crate) mod rebalance;
pub(crate) mod recover;
mod removal;
pub(crate) mod repair;
pub(crate) mod repo;
pub(crate) mod scrub;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod tag;
pub(crate) mod webhook;
