//! Removes the histories of tags that were deleted long ago. Otherwise a pipeline that tags each build would leave a
//! history behind for every build.

use super::resource::save;
use super::{MAX_GC_BUDGET, Refusal, Scope, collect};
use crate::codec::Record as _;
use crate::command::ForgetTags;
use crate::query::{self, Forgotten};
use crate::record::TagChange;
use crate::response::{Rejection, Response};
use crate::{key, resource, scan};

/// The maximum number of tags in one `ForgetTags` command.
pub const MAX_FORGOTTEN_PER_COMMAND: usize = 1000;

pub(super) fn tags(scope: &mut Scope<'_, '_>, command: &ForgetTags) -> Result<Response, Refusal> {
    if command.tags.len() > MAX_FORGOTTEN_PER_COMMAND {
        return Err(Rejection::OutOfBounds.into());
    }
    collect::check_epoch(scope, command.epoch)?;
    let mut left = MAX_GC_BUDGET as usize;
    for one in &command.tags {
        let Some(name) = query::repository_name(scope.state, one.repository)?.filter(|_| left > 0)
        else {
            continue;
        };
        let history = key::tag_history(one.repository, &one.tag);
        let changes = scan::page(scope.state, &history, None, usize::MAX, |key, value| {
            Ok(Some(TagChange::decode(key, value)?))
        })?;
        left = left.saturating_sub(changes.len());
        let Some(delete) = changes
            .first()
            .filter(|last| last.digest.is_none() && last.index == one.deleted_index)
        else {
            continue;
        };
        let stored = resource::get::<Forgotten>(scope.state, name.as_str())?;
        let mut forgotten = stored.map(|stored| stored.body).unwrap_or_default();
        forgotten.through_index = forgotten.through_index.max(delete.index.0);
        forgotten.through_unix_ms = forgotten.through_unix_ms.max(delete.proposed_at.0);
        save::<Forgotten>(scope, name.as_str(), &forgotten);
        for change in changes {
            scope.delete(key::tag_change(one.repository, &one.tag, change.index));
        }
    }
    Ok(Response::Done)
}
