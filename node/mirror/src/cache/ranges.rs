//! Serves ranges of a blob that is still being downloaded. A range shares the download, unless it is far ahead and is
//! either small or the only large range.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use oci::Digest;
use quick_cache::sync::Cache as Lru;

use super::{Cache, Target};
use crate::streams::part;
use registry::content::ByteStream;
use registry::content::Result;

/// A range that starts within this many bytes of the download waits for it.
pub(super) const NEAR_BYTES: u64 = 4 << 20;
/// A range up to this length is never made to wait, because a lazy pull sends several of them at once.
const SMALL_BYTES: u64 = 1 << 20;
/// How long a large range waits for the others of a parallel download, before it counts as lone.
const PARALLEL_WAIT: Duration = Duration::from_millis(100);
const BLOBS_MAX: usize = 1024;

/// For each blob, the offset that its download is known to have reached. Each large range holds a clone while it is
/// served.
pub(super) struct State(Lru<Digest, Arc<AtomicU64>>);

impl Default for State {
    fn default() -> State {
        State(Lru::new(BLOBS_MAX))
    }
}

impl Cache {
    /// Returns a range of a blob whose download is `arriving`. A range cannot be checked against the digest, so
    /// verification is left to the client.
    pub(super) async fn blob_range(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        wanted: Range<u64>,
        arriving: ByteStream,
    ) -> Result<ByteStream> {
        let known = (self.ranges.0).get_or_insert_with(digest, || {
            Ok::<_, registry::content::ContentError>(Arc::default())
        })?;
        let is_far = wanted.start > known.load(Ordering::Relaxed) + NEAR_BYTES;
        let is_small = wanted.end - wanted.start <= SMALL_BYTES;
        let reached = (!is_small).then_some(known);
        if is_far && !is_small {
            tokio::time::sleep(PARALLEL_WAIT).await;
        }
        if is_far
            && reached
                .as_ref()
                .is_none_or(|one| Arc::strong_count(one) <= 2)
            && let Some(bytes) = self.separate_range(target, digest, wanted.clone()).await
        {
            return Ok(bytes
                .inspect_ok(move |_| {
                    let _held = &reached;
                })
                .boxed());
        }
        let bytes = if wanted.start == 0 {
            arriving
        } else {
            drop(arriving);
            self.blob_from(target, digest, wanted.start).await?
        };
        let parts = stream::try_unfold(
            (bytes, wanted, reached),
            async |(mut bytes, wanted, reached)| {
                let chunk = if wanted.is_empty() {
                    None
                } else {
                    bytes.try_next().await?
                };
                Ok(chunk.map(|chunk| {
                    let chunk = part(&chunk, wanted.start, &wanted);
                    let rest = wanted.start + chunk.len() as u64..wanted.end;
                    if let Some(reached) = reached.as_ref().filter(|_| !chunk.is_empty()) {
                        reached.fetch_max(rest.start, Ordering::Relaxed);
                    }
                    (chunk, (bytes, rest, reached))
                }))
            },
        );
        Ok(parts
            .try_filter(|part| std::future::ready(!part.is_empty()))
            .boxed())
    }
}
