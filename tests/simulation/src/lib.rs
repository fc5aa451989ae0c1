//! Whole clusters of the product's own nodes in one thread, on tokio's paused clock. Only disks, the network and the wall
//! clocks are replaced. See `node/docs/simulation.md`.
#![cfg(feature = "enabled")]

pub mod client;
pub mod cluster;
mod disk;
pub mod edges;
mod facts;
pub mod generate;
pub mod images;
mod ledger;
mod load;
mod machine;
mod network;
pub mod operator;
mod oracles;
pub mod plan;
pub mod report;
pub mod run;
mod steps;

use std::sync::{Mutex, MutexGuard, PoisonError};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
