//! Determines when a tag was originally set, including for tags copied from another registry.

use metadata::apply::TAG_HISTORY_MAX;
use metadata::event::SYNC_SUBJECT_PREFIX;
use metadata::ids::Timestamp;
use metadata::query;
use metadata::record::TagChange;
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag};

/// The header of a manifest push that gives the time at which the tag was originally set, in Unix milliseconds, or 0 if
/// unknown.
pub const TAG_TIME_HEADER: &str = "argosy-tag-time";
/// The principal recorded in tag histories and the audit log for tags that are imported at a node's first start.
pub const IMPORT_SUBJECT: &str = "import";

/// Returns the last change of a tag. A tag that was copied, or reverted to an earlier digest, may have no record of
/// when it was originally set. In that case, `source_time` is zero, which means unknown.
pub fn last_change(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<Option<TagChange>, ViewError> {
    Ok(dated(&query::tag_history(
        view,
        name,
        tag,
        2 * TAG_HISTORY_MAX,
    )?))
}

/// Returns when a tag's current image was pushed, or `None` if that is unknown. `history` must be ordered newest first.
pub fn known_age(history: &[TagChange]) -> Option<Timestamp> {
    let last = dated(history)?;
    Some(last.source_time.unwrap_or(last.proposed_at))
        .filter(|time| time.0 > 0 && last.digest.is_some())
}

/// Like [`last_change`], for a tag whose history has been read already. `history` must be ordered newest first.
pub fn dated(history: &[TagChange]) -> Option<TagChange> {
    let mut last = history.first()?.clone();
    let is_copied = last.subject == IMPORT_SUBJECT || last.subject.starts_with(SYNC_SUBJECT_PREFIX);
    if is_copied
        || history[1..]
            .iter()
            .any(|earlier| earlier.digest == last.digest)
    {
        last.source_time.get_or_insert(Timestamp(0));
    }
    Some(last)
}

/// Returns when a tag was set, in Unix milliseconds, or 0 if unknown. This is the value of [`TAG_TIME_HEADER`].
pub fn unix_ms(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<u64, ViewError> {
    Ok(last_change(view, name, tag)?
        .map_or(0, |last| last.source_time.unwrap_or(last.proposed_at).0))
}
