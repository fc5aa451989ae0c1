//! What several test targets share.

pub mod linearizability;
pub mod rng;
