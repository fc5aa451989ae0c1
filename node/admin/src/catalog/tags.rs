//! Tags and their histories.

use std::cmp::Reverse;
use std::sync::Arc;

use access::Role;
use metadata::ids::LogIndex;
use metadata::query::{self, TagChange, TagRecord, browse};
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use mirror::cache::Cache;
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{ListedTag, TagEvent, TagPage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::summary::Manifests;
use super::versions::{self, Firsts};
use super::{Catalog, Query, unknown};
use crate::{AdminError, Principal, Result, plan};

/// The maximum number of tags that can be sorted by time. There is a limit because sorting reads every tag.
pub const SORTED_MAX: usize = 5000;
const HISTORY_PAGE: usize = 50;

/// The order of a list of tags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TagOrder {
    /// Sorted by name.
    #[default]
    Name,
    /// Sorted by when the tag was last set, newest first.
    Pushed,
    /// Sorted as versions, highest first. Tags that are not versions come last.
    Version,
}

/// The options for listing tags.
#[derive(Clone, Copy, Debug, Default)]
pub struct TagView {
    /// The order in which the tags are returned.
    pub order: TagOrder,
    /// If true, the tags of signatures and other attachments are omitted.
    pub is_folded: bool,
    /// If true, each tag's policy status (signatures, scan results and so on) is omitted.
    pub is_plain: bool,
}

/// A page of a tag's changes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct History {
    /// The changes to the tag, newest first.
    pub changes: Vec<HistoryEntry>,
    /// The value to pass as `before` to get the next page. Absent on the last page.
    pub next: Option<u64>,
}

/// One change of a tag.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HistoryEntry {
    /// The revision of this change, which can be given as the target of a rollback.
    pub revision: u64,
    /// The digest that the tag was set to. Absent if this change deleted the tag.
    pub digest: Option<String>,
    /// The time of the change, in Unix milliseconds.
    pub unix_ms: u64,
    /// The account that made the change. Empty if it is unknown, or if the caller is anonymous.
    pub principal: String,
    /// The state of the image: `current` (the tag points to it now), `present` (still stored), `deleted` (can be
    /// restored) or `gone`.
    pub state: &'static str,
}

impl Catalog {
    /// Returns a page of tags, each with a summary of its image.
    #[crate::boxed]
    pub async fn tags(
        &self,
        principal: &Principal,
        name: &str,
        query: Query,
        order: TagOrder,
    ) -> Result<TagPage> {
        self.tags_as(
            principal,
            name,
            query,
            TagView {
                order,
                ..TagView::default()
            },
        )
        .await
    }

    /// Returns a page of tags like [`Catalog::tags`], with the additional options of [`TagView`].
    #[crate::boxed]
    pub async fn tags_as(
        &self,
        principal: &Principal,
        name: &str,
        query: Query,
        how: TagView,
    ) -> Result<TagPage> {
        let name = RepositoryName::parse(name)?;
        principal.require(&name, Role::Pull)?;
        let (states, matches) = (
            self.states.clone().filter(|_| !how.is_plain),
            query.reference_matcher(),
        );
        let is_wanted = move |tag: &str| matches(tag) && !(how.is_folded && is_attached(tag));
        let (caller, repository) = (principal.clone(), name.clone());
        let read = self.read(principal, move |view| {
            let page = match how.order {
                TagOrder::Name => browse::tags(
                    view,
                    &name,
                    query.after.as_deref(),
                    query.limit(),
                    is_wanted,
                )?,
                TagOrder::Pushed => newest(view, &name, &query, is_wanted)?,
                TagOrder::Version => highest(view, &name, &query, is_wanted)?,
            };
            let ((tags, next), mut manifests) = (
                page.ok_or_else(|| unknown(&name))?,
                Manifests::new(view, &name),
            );
            let describe = |(tag, record): (Tag, TagRecord)| {
                let change = browse::tag_change(view, &name, &tag, record.index)?;
                Ok(ListedTag {
                    name: tag.to_string(),
                    digest: record.digest.to_string(),
                    pushed_unix_ms: change.as_ref().map(|change| change.proposed_at.0),
                    pushed_by: caller
                        .shown_account(change.map(|change| change.subject).unwrap_or_default()),
                    image: manifests.summary(&record.digest)?,
                    state: None,
                })
            };
            let mut tags: Vec<_> = tags.into_iter().map(describe).collect::<Result<_>>()?;
            let pending = states
                .map(|states| states.read(view, &name, &mut tags))
                .transpose()?;
            Ok((TagPage { tags, next }, pending))
        });
        let (mut page, pending) = read.await?;
        if let Some((states, pending)) = self.states.as_ref().zip(pending) {
            states.finish(pending, &mut page.tags).await;
            Box::pin(self.mark_broken(&repository, &mut page.tags)).await?;
        }
        Ok(page)
    }

    /// Marks the tags whose image has an unreadable blob. The images are read only while this node knows of a loss.
    async fn mark_broken(&self, name: &RepositoryName, tags: &mut [ListedTag]) -> Result<()> {
        // The pull-through cache fetches a lost blob again.
        let is_cached = |cache: &Arc<Cache>| matches!(cache.cached_target(name), Ok(Some(_)));
        let loss = self.registry.lost_blobs(None, false).await?;
        if loss.blobs.is_empty() || self.cache.as_ref().is_some_and(is_cached) {
            return Ok(());
        }
        let deadline = tokio::time::Instant::now() + super::state::RULES_TIMEOUT;
        for listed in tags {
            let digest = Digest::parse(&listed.digest)?;
            let check = self.registry.has_unreadable_blob(name, &digest);
            let Ok(is_broken) = tokio::time::timeout_at(deadline, check).await else {
                break;
            };
            if is_broken? && let Some(state) = &mut listed.state {
                "no reachable node has an intact copy of one of its blobs"
                    .clone_into(&mut state.refusal);
            }
        }
        Ok(())
    }

    /// Returns the most recent changes to a tag. The list is empty if the tag never existed.
    #[crate::boxed]
    pub async fn tag_events(
        &self,
        principal: &Principal,
        name: &str,
        tag: &str,
        limit: usize,
    ) -> Result<Vec<TagEvent>> {
        let (name, tag) = (RepositoryName::parse(name)?, Tag::parse(tag)?);
        principal.require(&name, Role::Pull)?;
        let changes = self.registry.tag_history(&name, &tag, limit).await?;
        let events = changes.into_iter().map(|change| TagEvent {
            revision: change.index.0,
            digest: change
                .digest
                .map(|digest| digest.to_string())
                .unwrap_or_default(),
            proposed_at_unix_ms: change.proposed_at.0,
            subject: principal.shown_account(change.subject),
        });
        Ok(events.collect())
    }

    /// Returns a page of the changes to a tag that precede the revision `before`. This also works for a deleted tag.
    #[crate::boxed]
    pub async fn history(
        &self,
        principal: &Principal,
        name: &str,
        tag: &str,
        before: Option<u64>,
    ) -> Result<History> {
        let (name, tag, caller) = (
            RepositoryName::parse(name)?,
            Tag::parse(tag)?,
            principal.clone(),
        );
        principal.require(&name, Role::Pull)?;
        self.read(principal, move |view| {
            let mut changes = query::tag_history_before(
                view,
                &name,
                &tag,
                before.map(LogIndex),
                HISTORY_PAGE + 1,
            )?;
            if changes.is_empty() && before.is_none() {
                return Err(AdminError::NotFound(format!("the tag {name}:{tag}")));
            }
            let next = (changes.len() > HISTORY_PAGE).then(|| changes[HISTORY_PAGE - 1].index.0);
            changes.truncate(HISTORY_PAGE);
            let current = query::tag(view, &name, &tag)?.map(|record| record.digest);
            let describe = |change: TagChange| {
                let state = match &change.digest {
                    Some(_) if change.digest == current => "current",
                    Some(digest) if query::manifest(view, &name, digest)?.is_some() => "present",
                    Some(digest) if query::deleted_manifest(view, &name, digest)?.is_some() => {
                        "deleted"
                    }
                    _ => "gone",
                };
                Ok(HistoryEntry {
                    revision: change.index.0,
                    digest: change.digest.map(|digest| digest.to_string()),
                    unix_ms: change.proposed_at.0,
                    principal: caller.shown_account(change.subject),
                    state,
                })
            };
            Ok(History {
                changes: changes.into_iter().map(describe).collect::<Result<_>>()?,
                next,
            })
        })
        .await
    }
}

/// Returns true for a tag under which cosign stores an attachment, such as `sha256-HEX.sig`. A known suffix is
/// required, because some pipelines tag an ordinary image with its own digest.
pub(crate) fn is_attached(tag: &str) -> bool {
    tag.starts_with("sha256-")
        && tag.split_once('.').is_some_and(|(digest, suffix)| {
            digest.len() == 71 && Tag::COSIGN_SUFFIXES.contains(&suffix)
        })
}

/// Returns a page of tags, highest version first.
fn highest(
    view: &dyn MetadataView,
    name: &RepositoryName,
    query: &Query,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Option<browse::Page<(Tag, TagRecord)>>> {
    let after = query.after.as_deref().map(|tag| versions::key(tag, true));
    let mut firsts = Firsts::new(after, query.limit() + 1);
    plan::each_tag(view, name, |tag, _| {
        if is_wanted(tag.as_str()) {
            firsts.offer(versions::key(tag.as_str(), true), tag);
        }
    })?;
    let (mut tags, mut next) = (firsts.into_values(), None);
    if tags.len() > query.limit() {
        tags.pop();
        next = tags.last().map(Tag::to_string);
    }
    let mut page = Vec::new();
    for tag in tags {
        page.extend(query::tag(view, name, &tag)?.map(|record| (tag, record)));
    }
    Ok(query::repository_exists(view, name)?.then_some((page, next)))
}

/// Returns a page of tags, newest first. The pagination cursor has the form `REVISION:TAG`.
fn newest(
    view: &dyn MetadataView,
    name: &RepositoryName,
    query: &Query,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Option<browse::Page<(Tag, TagRecord)>>> {
    let Some((mut tags, more)) = browse::tags(view, name, None, SORTED_MAX, is_wanted)? else {
        return Ok(None);
    };
    if more.is_some() {
        return Err(Invalid(format!(
            "cannot sort more than {SORTED_MAX} tags by time; sort by name, or narrow the list \
             with a search"
        ))
        .into());
    }
    if let Some(after) = &query.after {
        let position = after
            .split_once(':')
            .and_then(|(index, tag)| Some((Reverse(index.parse().ok()?), tag)));
        let position = position.ok_or_else(|| {
            Invalid(
                "the `after` parameter is not a valid cursor; use the `next` value of the \
                 previous page"
                    .to_owned(),
            )
        })?;
        tags.retain(|(tag, record)| (Reverse(record.index.0), tag.as_str()) > position);
    }
    // The sort is stable, so tags that were set by the same log entry stay sorted by name.
    tags.sort_by_key(|(_, record)| Reverse(record.index));
    let last = tags
        .get(query.limit() - 1)
        .filter(|_| tags.len() > query.limit());
    let next = last.map(|(tag, record)| format!("{}:{tag}", record.index.0));
    tags.truncate(query.limit());
    Ok(Some((tags, next)))
}
