//! Space for the lock. Nothing is deleted without it, so a full store could not be freed otherwise.

use super::place::Place;
use crate::client::CommandError;

const PATH: &str = "reserve";
const BYTES: usize = 1 << 20;

/// Writes the reserve unless it is there. A backup is worth making without one.
pub(super) async fn fill(place: &Place) {
    if matches!(place.size(PATH).await, Ok(None)) {
        // Random, because some file systems compress.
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
