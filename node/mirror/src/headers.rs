//! The HTTP headers by which caches and sync rules cooperate with another Argosy cluster. Other registries ignore them.

/// In a response for a cached tag, this header has the value [`INCOMPLETE`] if the tag's image is not whole yet.
pub const CACHE: &str = "argosy-cache";
/// Tells a downstream cache not to reuse the response, because an outage would change it.
pub const INCOMPLETE: &str = "incomplete";
