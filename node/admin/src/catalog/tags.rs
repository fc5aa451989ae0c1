//! Tags and their histories.

use std::cmp::Reverse;

use access::Role;
use metadata::ids::LogIndex;
use metadata::query::{self, TagChange, TagRecord, browse};
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use oci::{RepositoryName, Tag};
use proto::admin::{ListedTag, TagEvent, TagPage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::summary::Manifests;
use super::{Catalog, Query, unknown};
use crate::{AdminError, Principal, Result};

/// Sorting by time reads every tag, so it is offered up to this many.
pub const SORTED_MAX: usize = 5000;
const HISTORY_PAGE: usize = 50;

/// The order of a list of tags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TagOrder {
    /// By name.
    #[default]
    Name,
    /// Newest first.
    Pushed,
}

/// How to list tags.
#[derive(Clone, Copy, Debug, Default)]
pub struct TagView {
    /// By name or by time.
    pub order: TagOrder,
    /// Leave out the tags of signatures and other attachments.
    pub is_folded: bool,
    /// Leave out what the rules say about each.
    pub is_plain: bool,
}

/// A page of a tag's changes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct History {
    /// Newest first.
    pub changes: Vec<HistoryEntry>,
    /// `before` for the next page; absent at the end.
    pub next: Option<u64>,
}

/// One change of a tag.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HistoryEntry {
    /// Names the change for a rollback.
    pub revision: u64,
    /// Absent if the tag was deleted.
    pub digest: Option<String>,
    /// When.
    pub unix_ms: u64,
    /// Who; empty if unknown, and for anonymous callers.
    pub principal: String,
    /// Of the image: `current`, `present`, `deleted` (it can be restored) or `gone`.
    pub state: &'static str,
}

impl Catalog {
    /// A page of tags, each with a summary of its image.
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

    /// [`Catalog::tags`] with more options.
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
            query.matcher(),
        );
        let is_wanted = move |tag: &str| matches(tag) && !(how.is_folded && is_attached(tag));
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
            };
            let ((tags, next), mut manifests) = (
                page.ok_or_else(|| unknown(&name))?,
                Manifests::new(view, &name),
            );
            let describe = |(tag, record): (Tag, TagRecord)| {
                Ok(ListedTag {
                    name: tag.to_string(),
                    digest: record.digest.to_string(),
                    pushed_unix_ms: browse::tag_set_at(view, &name, &tag, record.index)?
                        .map(|at| at.0),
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
        }
        Ok(page)
    }

    /// The newest changes of a tag; none for one that never existed.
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
            subject: if principal.is_known() {
                change.subject
            } else {
                String::new()
            },
        });
        Ok(events.collect())
    }

    /// The changes of a tag before the revision `before`, whether it exists now or not.
    #[crate::boxed]
    pub async fn history(
        &self,
        principal: &Principal,
        name: &str,
        tag: &str,
        before: Option<u64>,
    ) -> Result<History> {
        let (name, tag, is_known) = (
            RepositoryName::parse(name)?,
            Tag::parse(tag)?,
            principal.is_known(),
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
                    principal: if is_known {
                        change.subject
                    } else {
                        String::new()
                    },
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

/// Only the suffixes that tools use: some pipelines tag an image with its own digest.
pub(crate) fn is_attached(tag: &str) -> bool {
    tag.starts_with("sha256-")
        && tag.split_once('.').is_some_and(|(digest, suffix)| {
            digest.len() == 71 && Tag::COSIGN_SUFFIXES.contains(&suffix)
        })
}

/// Its pages continue after `REVISION:TAG`.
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
            "more than {SORTED_MAX} tags cannot be sorted by time; sort by name, or search"
        ))
        .into());
    }
    if let Some(after) = &query.after {
        let position = after
            .split_once(':')
            .and_then(|(index, tag)| Some((Reverse(index.parse().ok()?), tag)));
        let position =
            position.ok_or_else(|| Invalid("after is not what a page returned".to_owned()))?;
        tags.retain(|(tag, record)| (Reverse(record.index.0), tag.as_str()) > position);
    }
    // Stable, so tags of one entry stay in name order.
    tags.sort_by_key(|(_, record)| Reverse(record.index));
    let last = tags
        .get(query.limit() - 1)
        .filter(|_| tags.len() > query.limit());
    let next = last.map(|(tag, record)| format!("{}:{tag}", record.index.0));
    tags.truncate(query.limit());
    Ok(Some((tags, next)))
}
