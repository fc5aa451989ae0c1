//! Whole clusters of the product's own nodes in one thread, on tokio's paused clock. Only disks, the network and the wall
//! clocks are replaced. See `node/docs/simulation.md`.
#![cfg(feature = "enabled")]

pub mod client;
pub mod cluster;
mod damage;
mod disk;
pub mod edges;
mod facts;
pub mod generate;
pub mod images;
mod ledger;
mod load;
mod machine;
mod maintenance;
pub mod mutants;
mod network;
pub mod operator;
mod oracles;
pub mod plan;
mod promise;
pub mod report;
pub mod run;
mod steps;
mod stock;

use std::sync::{Mutex, MutexGuard, PoisonError};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
