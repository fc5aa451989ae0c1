//! The services of one or several nodes over a log, blobs and peers in one process.

mod backup;
mod blobs;
mod checks;
mod chunks;
mod content;
mod damage;
mod edge;
mod explain;
mod failed_pushes;
mod fixture;
mod gc;
mod gc_races;
mod heal;
mod kept;
mod lagging;
mod lists;
mod manifests;
mod owners;
mod read_levels;
mod recovery;
mod referrers;
mod regions;
mod surplus;
mod tags;
mod untagged;
mod uploads;
