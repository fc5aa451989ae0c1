//! Converts a plan or a retention dry run to table rows for the web UI.

use bytesize::ByteSize;
use proto::admin::{ApplyRequest, Plan, RetainReply};

use crate::catalog::is_attached;
use crate::plan::counted;
use crate::{Governance, Principal, Result, Review, ReviewOptions, Reviewed as _};

const ROWS_MAX: usize = 500;

/// The effects that a new rule would have in combination with the existing rules.
#[derive(Debug, Default)]
pub struct Preview {
    /// A one-sentence summary of the effects.
    pub summary: String,
    /// Each image with its outcome (`delete`, `keep`, `immutable`, `refuse` or `allow`) and the reason.
    pub rows: Vec<(String, &'static str, String)>,
    /// The warnings that saving the rule would produce.
    pub warnings: Vec<String>,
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
            warnings: Vec::new(),
        }
    }
}

impl Governance {
    /// Returns the [`Plan`] of a policy document in the preview format of version 0.3.0, without applying the document.
    #[crate::boxed]
    pub async fn preview(&self, principal: &Principal, document: &str) -> Result<Preview> {
        let request = ApplyRequest {
            document: document.to_owned(),
            dry_run: true,
            ..ApplyRequest::default()
        };
        let review = Review::new(ReviewOptions::default());
        self.reviewed(&review).apply(principal, &request).await?;
        let plan: Plan = review.plan().unwrap_or_default();
        let summary = format!("It {}", plan.summary());
        let rows = plan.effects.into_iter().map(|one| {
            let outcome = match one.action.as_str() {
                "expire" => "delete",
                "protect" => "immutable",
                "refuse" | "refuse-image" => "refuse",
                _ => "allow",
            };
            (one.target, outcome, one.reason)
        });
        Ok(Preview {
            summary,
            rows: rows.collect(),
            warnings: plan.warnings,
        })
    }
}
