//! Each command by hand, then all of them at random.

mod blobs;
mod cluster;
mod collect;
mod cost;
mod growth;
mod join;
mod keeps;
mod manifests;
mod node_states;
mod placements;
mod policies;
mod publish;
mod quota_uploads;
mod random;
mod remember;
mod resources;
mod restore;
mod rules;
mod sessions;
mod tags;
mod tickets;
mod unneeded;
