//! The HTTP headers by which caches and sync rules cooperate with another Argosy cluster. Other registries ignore them.

use oci::{Algorithm, Digest};

/// A pull-through cache sends its cluster's fingerprint in this header. In a response, the header has the value
/// [`INCOMPLETE`] or [`OWN`].
pub const CACHE: &str = "argosy-cache";
/// Says that the tag's image is not whole yet. A downstream cache must not reuse the response, because an outage would
/// change it.
pub const INCOMPLETE: &str = "incomplete";
/// Says that the request was refused because it came from this cluster's own cache.
pub const OWN: &str = "own";

/// A sync rule sends this header with the value [`ONLY`]. A cache then serves only what it has stored, and marks a 404
/// for anything else with the value [`UNCACHED`].
pub const STORED: &str = "argosy-stored";
/// Asks a cache not to fetch anything from its upstream.
pub const ONLY: &str = "only";
/// Says that the cache does not have the content, although its upstream may have it.
pub const UNCACHED: &str = "uncached";

/// A sync rule sends this header to learn whether the other cluster syncs in the opposite direction. The request's value
/// is the sender's fingerprint, which may be followed by `pull` or `push` and by the repository's name at the sender.
/// The response's value is a JSON object.
pub const SYNC: &str = "argosy-sync";

/// Returns the text that identifies a cluster in these headers. It is a hash, so that other registries do not learn the
/// cluster's ID.
pub(crate) fn fingerprint(cluster_id: &str) -> String {
    let digest = Digest::of(Algorithm::Sha256, cluster_id.as_bytes());
    format!("{:.16}", digest.hex().to_string())
}
