//! Remembers which tags a sync rule has set or found equal, so that it notices later changes at its destination.

use metadata::feature_level::{self, OPT_OUTS_LEVEL};
use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use oci::{Algorithm, Digest, RepositoryName, Tag};
use proto::resource::{SyncAgreement, SyncRule};

use super::moves::Agreement;
use super::worker::Worker;
use super::{Rules, SUBJECT_PREFIX};
use crate::rule_scope;
use crate::selection::Image;
use registry::content::IMPORT_SUBJECT;
use registry::content::Result;

metadata::plain_kind! {
    /// The agreements of all sync rules. The names of a rule's agreements start with the rule's name and a space.
    pub Agreements(SyncAgreement) = "sync-agreement",
    const FEATURE_LEVEL: u32 = OPT_OUTS_LEVEL;
    const IS_BOOKKEEPING: bool = true;
}

fn key((name, rule): (&str, &SyncRule), to: &RepositoryName, tag: &Tag) -> String {
    let url = rule.endpoint.as_ref().map_or("", |endpoint| &endpoint.url);
    let target = format!("{} {url} {to}:{tag}", rule.is_push);
    format!(
        "{name} {:.32}",
        Digest::of(Algorithm::Sha256, target.as_bytes())
            .hex()
            .to_string()
    )
}

/// Returns a rule's last agreement on a tag of its destination repository `to`. A pull rule needs no record for a tag
/// that it has set, because the tag's history names the rule.
pub(super) fn read(
    view: &dyn MetadataView,
    (name, rule): (&str, &SyncRule),
    (to, tag): (&RepositoryName, &Tag),
    is_two_way: bool,
) -> std::result::Result<Option<Agreement>, ViewError> {
    if !rule.is_push
        && let Some(last) = query::tag_history(view, to, tag, 1)?.pop()
        && let Some(digest) = last.digest
    {
        let writer = last.subject.strip_prefix(SUBJECT_PREFIX);
        // A rule takes over the tags of a rule that was removed or narrowed, and of the storage that a node took over.
        let is_orphan = match writer {
            Some(writer) => resource::get::<Rules>(view, writer)?
                .is_none_or(|other| !rule_scope::pulls(&other.body, to, Some(tag))),
            None => last.subject == IMPORT_SUBJECT,
        };
        let image = Image::find(view, to, oci::Reference::Tag(tag.clone()))?;
        let is_selected = image
            .map(|image| image.lists(&format!("{SUBJECT_PREFIX}{name}")))
            .transpose()?;
        if writer == Some(name) || is_selected == Some(true) || (is_orphan && !is_two_way) {
            return Ok(Some(Agreement {
                digest: digest.to_string(),
                destination_unix_ms: last.proposed_at.0,
                source_unix_ms: 0,
                is_written: writer == Some(name),
            }));
        }
    }
    let stored = resource::get::<Agreements>(view, &key((name, rule), to, tag))?;
    Ok(stored.map(|stored| Agreement {
        digest: stored.body.digest,
        destination_unix_ms: stored.body.destination_unix_ms,
        source_unix_ms: stored.body.source_unix_ms,
        is_written: stored.body.is_written,
    }))
}

impl Worker {
    /// Stores an agreement. Does nothing until every node knows the kind, so that the rule then relies on histories.
    pub(super) async fn remember(
        &self,
        to: &RepositoryName,
        tag: &Tag,
        agreement: Agreement,
    ) -> Result<()> {
        if !self
            .local
            .look(|view| feature_level::is_active(view, OPT_OUTS_LEVEL))?
        {
            return Ok(());
        }
        let Agreement {
            digest,
            destination_unix_ms,
            source_unix_ms,
            is_written,
        } = agreement;
        let record = SyncAgreement {
            digest,
            destination_unix_ms,
            source_unix_ms,
            is_written,
        };
        let put =
            resource::put::<Agreements>(&key((&self.name, &self.rule), to, tag), record, None)?;
        self.local.propose(put).await.map(drop)
    }
}
