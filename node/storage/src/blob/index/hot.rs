//! Inline blobs that were pulled lately, which are served without a blocking thread.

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

/// Says nothing about the disk: pins and scrubs do not use it.
pub(in crate::blob) struct HotBodies(Cache<Digest, Bytes, Size>);

impl HotBodies {
    pub(super) fn new() -> HotBodies {
        HotBodies(Cache::with_weighter(EXPECTED_BLOBS, TOTAL_BYTES, Size))
    }

    pub(in crate::blob) fn get(&self, digest: &Digest) -> Option<Bytes> {
        self.0.get(digest)
    }

    /// `body` must be verified.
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
