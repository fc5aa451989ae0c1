//! Limits the rate of a blob's stream, and cuts ranges out of it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use registry::content::{ByteStream, Result};
use runtime::Pacer;

pub(crate) fn paced(bytes: ByteStream, pacer: Arc<Pacer>) -> ByteStream {
    let wait = move |piece: Result<Bytes>| {
        let pacer = pacer.clone();
        async move {
            let piece = piece?;
            pacer.take(piece.len() as u64).await;
            Ok(piece)
        }
    };
    bytes.then(wait).boxed()
}

/// Returns the part of `chunk` that lies within the byte range `wanted`. `offset` is the chunk's position in the blob.
pub(crate) fn part(chunk: &Bytes, offset: u64, wanted: &Range<u64>) -> Bytes {
    let index = |position: u64| {
        usize::try_from(position.saturating_sub(offset))
            .unwrap_or(usize::MAX)
            .min(chunk.len())
    };
    chunk.slice(index(wanted.start)..index(wanted.end.max(wanted.start)))
}

pub(crate) fn skipping(bytes: ByteStream, start: u64) -> ByteStream {
    let mut offset = 0;
    let rest = move |chunk: Bytes| {
        offset += chunk.len() as u64;
        part(&chunk, offset - chunk.len() as u64, &(start..u64::MAX))
    };
    bytes
        .map_ok(rest)
        .try_filter(|part| std::future::ready(!part.is_empty()))
        .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blobs_share_one_rate() {
        let (pacer, started) = (Arc::new(Pacer::new(1000)), tokio::time::Instant::now());
        let blob = || {
            paced(
                futures::stream::repeat(Ok(Bytes::from(vec![0; 1000])))
                    .take(5)
                    .boxed(),
                pacer.clone(),
            )
            .count()
        };
        assert_eq!(tokio::join!(blob(), blob()), (5, 5));
        assert_eq!(started.elapsed().as_secs(), 9, "on the test's clock");
    }
}
