//! Groups small blobs, so that they share one gRPC call, and the node can sync them to disk together.

use oci::Digest;
use proto::admin::SmallBlob;

/// A node keeps a blob of up to this size in memory until it is stored.
const SMALL_BYTES: u64 = 128 << 10;
const BLOBS_MAX: usize = 64;
const BYTES_MAX: u64 = 1 << 20;

/// Splits `blobs` into batches. A blob that is large, or for which `size_bytes` returns `None`, stays alone.
pub(crate) fn of<T>(
    blobs: impl IntoIterator<Item = T>,
    size_bytes: impl Fn(&T) -> Option<u64>,
) -> Vec<Vec<T>> {
    let (mut batches, mut open, mut open_bytes) = (Vec::new(), Vec::new(), 0);
    for blob in blobs {
        let Some(bytes) = size_bytes(&blob).filter(|bytes| *bytes <= SMALL_BYTES) else {
            batches.push(vec![blob]);
            continue;
        };
        if open.len() == BLOBS_MAX || open_bytes + bytes > BYTES_MAX {
            batches.push(std::mem::take(&mut open));
            open_bytes = 0;
        }
        open.push(blob);
        open_bytes += bytes;
    }
    batches.extend(Some(open).filter(|last| !last.is_empty()));
    batches
}

/// Returns the blob as a part of a batch's message, unless `data` does not match its digest.
pub(crate) fn verified(digest: &Digest, data: Vec<u8>, repository: String) -> Option<SmallBlob> {
    (Digest::of(digest.algorithm(), &data) == *digest).then(|| SmallBlob {
        digest: digest.to_key().into(),
        data: data.into(),
        repository,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_blob_is_in_one_batch_and_only_small_ones_share(
            mut sizes in prop::collection::vec(prop_oneof![9 => 0..100_u64, 1 => 0..2 * SMALL_BYTES], 0..400),
        ) {
            let batches = of(sizes.clone(), |size| Some(*size));
            for shared in batches.iter().filter(|batch| batch.len() != 1) {
                prop_assert!((2..=BLOBS_MAX).contains(&shared.len()));
                prop_assert!(shared.iter().all(|size| *size <= SMALL_BYTES));
                prop_assert!(shared.iter().sum::<u64>() <= BYTES_MAX);
            }
            let mut batched = batches.concat();
            batched.sort_unstable();
            sizes.sort_unstable();
            prop_assert_eq!(batched, sizes);
        }
    }

    #[test]
    fn a_batch_is_filled_across_the_blobs_that_stay_alone() {
        let batches = of([Some(1), None, Some(u64::MAX), Some(2)], |size| *size);
        assert_eq!(
            batches,
            [vec![None], vec![Some(u64::MAX)], vec![Some(1), Some(2)]]
        );
    }
}
