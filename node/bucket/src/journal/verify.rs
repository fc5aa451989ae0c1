//! Verifies the log segments in the bucket by reading a few segments each time the journal's objects are listed. A
//! listing alone cannot detect a corrupt segment.

use super::layout::Listed;
use crate::{Bucket, BucketError, Result};

/// The number of bytes to verify per round, which equals eight small segments. If the checkpoint is small, the log can
/// grow to 64 MiB, and verifying all of it then takes 128 rounds.
const ROUND_BYTES: u64 = 512 << 10;

/// The progress of log verification, which is kept between rounds.
#[derive(Default)]
pub(super) struct Progress {
    /// The last log index in the most recently verified segment.
    after: u64,
    /// The number of bytes that have been read and still count against the verification budget. Each round subtracts
    /// `ROUND_BYTES` from this number, so a large segment uses the budget of several rounds.
    spent_bytes: u64,
}

impl Bucket {
    /// Verifies the next few entries of `segments`, continuing where the last round stopped. Requests a new checkpoint
    /// if a segment is damaged.
    pub(super) async fn verify_log(&self, segments: &[Listed]) -> Result<()> {
        let mut progress = self.journal.verified.lock().await;
        progress.spent_bytes = progress.spent_bytes.saturating_sub(ROUND_BYTES);
        for listed in segments {
            let Some((_, _, last)) = listed.span().filter(|span| span.2 > progress.after) else {
                continue;
            };
            if progress.spent_bytes >= ROUND_BYTES {
                return Ok(());
            }
            match self.store.segment(listed).await {
                Ok(_) => {}
                Err(error @ BucketError::Damaged(_)) => {
                    tracing::warn!(%error, "failed to verify the log in the bucket; writing the metadata again");
                    self.journal.note_break();
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
            progress.after = last;
            progress.spent_bytes += listed.cost_bytes();
        }
        progress.after = 0;
        Ok(())
    }
}
