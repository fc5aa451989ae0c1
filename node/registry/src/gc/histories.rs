//! Removes the history of tags that were deleted long ago.

use std::time::{Duration, Instant};

use metadata::age::Now;
use metadata::apply::MAX_FORGOTTEN_PER_COMMAND;
use metadata::command::{Command, ForgetTags};
use metadata::query;
use runtime::Age as _;

use super::GcError;
use crate::Registry;

/// The number of tag history records to read at once. A scheduled garbage collection round reads only one page, and the
/// next round continues from there.
const PAGE: usize = 2 * MAX_FORGOTTEN_PER_COMMAND;
const PASS_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// The progress of the scan over all tag histories.
#[derive(Default)]
pub(super) struct Pass {
    cursor: Option<Vec<u8>>,
    ended_at: Option<Instant>,
}

impl Registry {
    pub(super) async fn forget_deleted_tags(
        &self,
        epoch: u64,
        pass: &mut Pass,
        is_wanted: bool,
    ) -> Result<(), GcError> {
        let min_age_ms = self
            .options
            .get()
            .gc
            .deleted_tag_ms
            .max(self.options.get().gc.undelete_ms);
        let (now, record) = self.gc_look(|view| {
            let now = Now::read(view, self.shutdown.clock().unix_ms())?;
            Ok((now, now.record(view)?))
        })?;
        let rests = pass.ended_at.is_some_and(|at| at.age() < PASS_INTERVAL);
        if now.log_time.0 < min_age_ms || (rests && !is_wanted) {
            return Ok(());
        }
        if let Some(record) = record {
            self.gc_propose(record, "").await?;
        }
        pass.cursor.take_if(|_| is_wanted);
        loop {
            let found = self.gc_look(|view| {
                query::deleted_tags(view, now, min_age_ms, &mut pass.cursor, PAGE)
            })?;
            for tags in found.chunks(MAX_FORGOTTEN_PER_COMMAND).map(<[_]>::to_vec) {
                self.gc_propose(Command::ForgetTags(ForgetTags { epoch, tags }), "")
                    .await?;
            }
            pass.ended_at = pass.cursor.is_none().then(runtime::now);
            if !is_wanted || pass.cursor.is_none() {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    }
}
