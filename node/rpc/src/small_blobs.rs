//! Stores the small blobs that an import or a restore sends in one message.

use futures::StreamExt as _;
use futures::stream::{self, FuturesOrdered};
use oci::Digest;
use proto::admin::{SmallBlob, SmallBlobs};
use registry::BodyStream;
use tonic::Status;

/// Blobs that are stored together share their syncs and their appends to the log. A peer accepts 256 concurrent
/// transfers, and most of those must stay free for pushes.
const AT_ONCE: usize = 16;

/// One blob of a message.
pub(super) struct Received {
    pub(super) digest: Digest,
    pub(super) repository: String,
    pub(super) size_bytes: u64,
    pub(super) body: BodyStream,
}

/// Stores several blobs at once, and returns which were stored. Once `store_one` has returned false, no further blob is
/// started. The client sends the others separately, and so learns the error of each.
pub(super) async fn store<F: Future<Output = bool> + Send + 'static>(
    message: SmallBlobs,
    mut store_one: impl FnMut(Received) -> F + Send + 'static,
) -> Result<Vec<bool>, Status> {
    let receive = |blob: SmallBlob| {
        Some(Received {
            digest: Digest::from_key(&blob.digest)?,
            repository: blob.repository,
            size_bytes: blob.data.len() as u64,
            body: stream::iter([Ok(blob.data)]).boxed(),
        })
    };
    let blobs = Vec::from_iter(message.blobs.into_iter().map_while(receive));
    let store_all = async move {
        let (mut waiting, mut running, mut stored) =
            (blobs.into_iter(), FuturesOrdered::new(), Vec::new());
        running.extend(waiting.by_ref().take(AT_ONCE).map(&mut store_one));
        while let Some(is_stored) = running.next().await {
            stored.push(is_stored);
            if !is_stored {
                waiting = Vec::new().into_iter();
            }
            running.extend(waiting.next().map(&mut store_one));
        }
        stored
    };
    // This runs as a separate task, because each wake-up of the gRPC handler costs a thread switch.
    let stored = runtime::detached(store_all).await;
    stored.map_err(|error| Status::unavailable(error.to_string()))
}

#[cfg(test)]
mod tests {
    use oci::Algorithm;

    use super::*;

    #[tokio::test]
    async fn after_a_failure_the_running_blobs_are_reported_and_no_others_start() {
        let blob = |size: usize| SmallBlob {
            digest: Digest::of(Algorithm::Sha256, b"").to_key().into(),
            data: vec![0; size].into(),
            repository: String::new(),
        };
        for (blobs, expected) in [
            (vec![blob(1); 40], vec![true; 40]),
            (vec![blob(1), blob(2), blob(1)], vec![true, false, true]),
            (vec![blob(2); 40], vec![false; AT_ONCE]),
            (vec![blob(1), SmallBlob::default(), blob(1)], vec![true]),
        ] {
            let stored = store(
                SmallBlobs { blobs },
                |one| async move { one.size_bytes < 2 },
            );
            assert_eq!(stored.await.unwrap(), expected);
        }
    }
}
