//! Keeps a 1 MiB placeholder file in the backup store. Deleting backups requires writing a lock file, so when the store
//! is full, the placeholder is removed to make room for the lock.

use super::place::Place;
use crate::client::CommandError;

const PATH: &str = "reserve";
const BYTES: usize = 1 << 20;

/// Writes the placeholder file if it does not exist. Errors are ignored, because a backup can proceed without it.
pub(super) async fn fill(place: &Place) {
    if matches!(place.size(PATH).await, Ok(None)) {
        // Use random bytes, so that the file occupies its full size on file systems that compress data.
        let (mut bytes, mut writer) = (vec![0; BYTES], place.writer(PATH, 0));
        rand::fill(&mut bytes[..]);
        if writer.write(&bytes).await.is_ok() {
            drop(writer.finish().await);
        }
    }
}

pub(super) async fn spend(place: &Place) -> Result<(), CommandError> {
    place.remove(&[PATH.to_owned()]).await
}
