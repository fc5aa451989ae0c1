//! Connects this cluster to other sites and registries: upstreams, sync rules, image sets and routes.

pub(crate) mod imagesets;
pub(crate) mod remotes;
pub(crate) mod routes;
pub(crate) mod skipped;
