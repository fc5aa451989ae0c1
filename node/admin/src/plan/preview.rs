//! Converts a retention dry run to table rows for the web UI.

use bytesize::ByteSize;
use proto::admin::RetainReply;

use crate::catalog::is_attached;
use crate::plan::counted;

const ROWS_MAX: usize = 500;

/// The effects that a retention run would have.
#[derive(Debug, Default)]
pub struct Preview {
    /// A one-sentence summary of the effects.
    pub summary: String,
    /// Each image with its outcome (`delete` or `keep`) and the reason.
    pub rows: Vec<(String, &'static str, String)>,
}

impl From<RetainReply> for Preview {
    fn from(plan: RetainReply) -> Preview {
        let decisions = plan.untagged.into_iter().map(|one| ('@', one)).chain(
            plan.tags
                .into_iter()
                .filter(|one| one.is_deleted || !is_attached(&one.tag))
                .map(|one| (':', one)),
        );
        let rows = decisions.take(ROWS_MAX).map(|(mark, one)| {
            (
                format!("{}{mark}{}", one.repository, one.tag),
                if one.is_deleted { "delete" } else { "keep" },
                one.reason,
            )
        });
        Preview {
            summary: format!(
                "A run would delete {} and {}, keep {} and free {}",
                counted(plan.deleted_tags, "tag"),
                counted(plan.deleted_untagged, "untagged image"),
                counted(plan.kept_tags, "tag"),
                ByteSize(plan.freed_bytes).display().iec()
            ),
            rows: rows.collect(),
        }
    }
}
