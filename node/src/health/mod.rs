//! Decides whether a node may serve, lead and stop, and reports what keeps it from doing so.

pub(crate) mod balancing;
pub(crate) mod checks;
pub(crate) mod disks;
pub(crate) mod handover;
pub(crate) mod monitor;
pub mod readiness;
pub(crate) mod refill;
pub(crate) mod stop_check;
pub(crate) mod succession;
pub(crate) mod survey;
