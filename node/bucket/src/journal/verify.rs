//! Reads the log back, a little after each listing, since a listing does not show a corrupt segment.

use super::layout::Listed;
use crate::{Bucket, BucketError, Result};

/// Eight small segments, so that the longest log beside a small checkpoint takes 128 rounds.
const ROUND_BYTES: u64 = 512 << 10;

/// How far the rounds have come.
#[derive(Default)]
pub(super) struct Progress {
    /// The last index of the segment that was read last.
    after: u64,
    /// What was read and is not paid for yet. A large segment takes the budget of several rounds.
    spent_bytes: u64,
}

impl Bucket {
    /// Reads the next of `segments`, and has the journal start anew if one is damaged.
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
