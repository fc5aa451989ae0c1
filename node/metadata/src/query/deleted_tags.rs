//! Finds deleted tags whose history is still stored.

use std::ops::ControlFlow;

use proto::resource::ForgottenTags;

use crate::age::{Now, Stamp};
use crate::codec::{self, Record as _};
use crate::command::DeletedTag;
use crate::ids::RepositoryId;
use crate::key::{self, Reader, Table};
use crate::record::TagChange;
use crate::scan;
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// Records, for each repository, the time of the newest tag deletion whose history has been removed. A rewind to an
    /// earlier time cannot find all the tags that existed at that time.
    pub Forgotten(ForgottenTags) = "forgotten-tags", const IS_BOOKKEEPING: bool = true;
}

/// Scans the next `limit` tag changes, and returns the tags that were deleted at least `min_age_ms` ago. `cursor` holds
/// the scan position. Pass `None` to start; it is `None` again when the scan is complete.
pub fn deleted_tags(
    view: &dyn MetadataView,
    now: Now,
    min_age_ms: u64,
    cursor: &mut Option<Vec<u8>>,
    limit: usize,
) -> Result<Vec<DeletedTag>, ViewError> {
    let (mut found, mut left, mut current) = (Vec::new(), limit, None::<Vec<u8>>);
    let after = cursor.take();
    scan::visit(
        view,
        &key::table(Table::TagHistory),
        after.as_deref(),
        &mut |key, value| {
            // The newest change of a tag comes first.
            if current
                .as_ref()
                .is_none_or(|history| !key.starts_with(history))
            {
                let mut parts = Reader::new(Table::TagHistory, key)?;
                let (repository, tag) = (
                    RepositoryId(parts.number()?),
                    codec::tag(parts.counted_text()?)?,
                );
                current = Some(key::tag_history(repository, &tag));
                let last = TagChange::decode(key, value)?;
                let then = Stamp {
                    unix_ms: last.proposed_at.0,
                    log_time: last.log_time,
                };
                if last.digest.is_none() && now.age_ms(then) >= min_age_ms {
                    found.push(DeletedTag {
                        repository,
                        tag,
                        deleted_index: last.index,
                    });
                }
            }
            left = left.saturating_sub(1);
            if left > 0 {
                return Ok(ControlFlow::Continue(()));
            }
            *cursor = current
                .take()
                .map(|history| [history, vec![0xff; 8]].concat());
            Ok(ControlFlow::Break(()))
        },
    )?;
    Ok(found)
}
