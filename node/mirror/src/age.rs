//! When a tag was set, as far as that survives copying.

use metadata::apply::TAG_HISTORY_MAX;
use metadata::ids::Timestamp;
use metadata::query;
use metadata::record::TagChange;
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag};

/// In a manifest push: Unix milliseconds, or 0 if the age is unknown.
pub const TAG_TIME_HEADER: &str = "argosy-tag-time";
/// Who sets the tags of the first start, in their histories and in the audit log.
pub(crate) const IMPORT_SUBJECT: &str = "import";
/// Precedes the name of a sync rule in the same places.
pub const SYNC_SUBJECT_PREFIX: &str = metadata::event::SYNC_SUBJECT_PREFIX;

/// The last change of a tag. Its source time is zero if the tag was copied without one, or set back to an earlier digest.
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

/// When the image of a tag with this history, newest first, was pushed.
pub fn known_age(history: &[TagChange]) -> Option<Timestamp> {
    let last = dated(history)?;
    Some(last.source_time.unwrap_or(last.proposed_at))
        .filter(|time| time.0 > 0 && last.digest.is_some())
}

fn dated(history: &[TagChange]) -> Option<TagChange> {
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

/// As [`TAG_TIME_HEADER`] gives it.
pub(crate) fn unix_ms(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<u64, ViewError> {
    Ok(last_change(view, name, tag)?
        .map_or(0, |last| last.source_time.unwrap_or(last.proposed_at).0))
}
