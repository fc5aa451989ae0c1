//! Caches recently pulled inline blobs in memory, so that they can be served without a blocking thread.

use bytes::Bytes;
use oci::Digest;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::Edit;

const TOTAL_BYTES: u64 = 8 << 20;
const EXPECTED_BLOBS: usize = 256;
const OVERHEAD_BYTES: u64 = 192;

#[derive(Clone)]
struct Size;

impl Weighter<Digest, Bytes> for Size {
    fn weight(&self, _: &Digest, body: &Bytes) -> u64 {
        body.len() as u64 + OVERHEAD_BYTES
    }
}

/// An in-memory cache of small blobs. A hit does not prove that the blob is intact on disk, so pinning and scrubbing
/// bypass the cache.
pub(in crate::blob) struct HotBodies(Cache<Digest, Bytes, Size>);

impl HotBodies {
    pub(super) fn new() -> HotBodies {
        HotBodies(Cache::with_weighter(EXPECTED_BLOBS, TOTAL_BYTES, Size))
    }

    pub(in crate::blob) fn get(&self, digest: &Digest) -> Option<Bytes> {
        self.0.get(digest)
    }

    /// Caches a blob. The caller must already have verified `body`.
    pub(in crate::blob) fn insert(&self, digest: Digest, body: Bytes) {
        self.0.insert(digest, body);
    }

    pub(in crate::blob) fn remove(&self, digest: &Digest) {
        self.0.remove(digest);
    }

    pub(super) fn forget(&self, edit: &Edit) {
        edit.bodies().for_each(|digest| self.remove(&digest));
    }
}
