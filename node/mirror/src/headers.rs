//! The HTTP headers by which caches and sync rules cooperate with another Argosy cluster. Other registries ignore them.

use metadata::query;
use oci::{Algorithm, Digest};
use registry::content::{ContentError, Local, Result};

/// A pull-through cache sends its cluster's fingerprint in this header. In a response, the header has the value
/// [`INCOMPLETE`] or [`OWN`].
pub const CACHE: &str = "argosy-cache";
/// A value of the [`CACHE`] header. It means that the tag's image is not fully cached yet. A downstream cache must not
/// reuse the response, because the tag would resolve to an earlier image during an outage of the upstream.
pub const INCOMPLETE: &str = "incomplete";
/// A value of the [`CACHE`] header. It means that the request was refused because it came from this cluster's own
/// cache.
pub const OWN: &str = "own";

/// A sync rule sends this header with the value [`ONLY`]. A cache then serves only what it has stored, and marks a 404
/// for anything else with the value [`UNCACHED`].
pub const STORED: &str = "argosy-stored";
/// A value of the [`STORED`] header. It asks a cache not to fetch anything from its upstream.
pub const ONLY: &str = "only";
/// A value of the [`STORED`] header. It means that the cache does not have the content, although its upstream may have
/// it.
pub const UNCACHED: &str = "uncached";

/// A sync rule sends this header to learn whether the other cluster syncs in the opposite direction. The request's value
/// is the sender's fingerprint, which may be followed by `pull` or `push` and by the repository's name at the sender.
/// The response's value is a JSON object.
pub const SYNC: &str = "argosy-sync";

/// A sync rule sends this header with every request, so that its reads do not count as pulls by clients.
pub const PURPOSE: &str = "argosy-purpose";
/// A value of the [`PURPOSE`] header in a HEAD of a manifest by digest. It asks for 404 if one of the manifest's blobs has
/// no readable copy, so that a push rule need not ask for each blob.
pub const REPAIR: &str = "repair";

/// Returns the text that identifies a cluster in these headers. It is a hash, so that other registries do not learn the
/// cluster's ID.
pub(crate) fn fingerprint(cluster_id: &str) -> String {
    let digest = Digest::of(Algorithm::Sha256, cluster_id.as_bytes());
    format!("{:.16}", digest.hex().to_string())
}

/// Returns the text that identifies this cluster to other registries.
pub(crate) fn own_fingerprint(local: &Local) -> Result<String> {
    let cluster = local.look(query::cluster)?;
    let cluster = cluster.ok_or_else(|| ContentError::unavailable("the cluster is not formed"))?;
    Ok(fingerprint(&cluster.cluster_id))
}
