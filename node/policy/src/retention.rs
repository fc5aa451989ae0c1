//! Retention: a plan for each repository, from one view, carried out in bounded steps that the log checks again.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::apply::MAX_EXPIRED_PER_COMMAND;
use metadata::command::{Command, ExpireTags};
use metadata::ids::LogIndex;
use metadata::policy::{self, Immutables, Pulls};
use metadata::query::{self, TagRecord, browse};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use mirror::{MirrorError, Result};
use oci::{Digest, RepositoryName, Tag, glob_matches};
use proto::admin::{RetainReply, TagDecision};
use proto::resource::RetentionRule;
use runtime::Clock;

use crate::Policies;

type Read<T> = std::result::Result<T, ViewError>;

const LISTED_MAX: usize = 10_000;
const PLANS_MAX: usize = 3;
const COMMANDS_AT_ONCE: usize = 4;

metadata::plain_kind! {
    /// Retention rules, named by their repository pattern and their tag pattern.
    pub Retentions(RetentionRule) = "retention",
    fn summary(rule: &RetentionRule) -> String {
        format!("last {}, pushed {} ms, pulled {} ms, tags {:?}", rule.keep_last, rule.pushed_within_ms, rule.pulled_within_ms, rule.keep_tags)
    }
}

struct Decision {
    tag: Tag,
    digest: Digest,
    is_deleted: bool,
    reason: String,
}

/// Tags that one entry set, as an import does, share a rank: nothing tells which of them is the newest.
#[derive(Clone, Default)]
struct Ranking {
    seen: u64,
    rank: u64,
    index: LogIndex,
}

impl Ranking {
    fn next(&mut self, index: LogIndex) -> u64 {
        self.seen += 1;
        if index != self.index {
            (self.rank, self.index) = (self.seen, index);
        }
        self.rank
    }
}

struct Plan {
    at: LogIndex,
    rules: Vec<Stored<RetentionRule>>,
    decisions: Vec<Decision>,
    freed_bytes: u64,
}

fn within(what: &str, then_ms: Option<u64>, window_ms: u64, now_ms: u64) -> Option<String> {
    let is_recent =
        window_ms > 0 && then_ms.is_some_and(|then_ms| now_ms.saturating_sub(then_ms) <= window_ms);
    is_recent.then(|| {
        format!(
            "{what} within {}",
            humantime::format_duration(Duration::from_millis(window_ms))
        )
    })
}

/// Why a rule keeps a tag, which is the `rank`th newest that it covers.
fn kept_by(
    view: &dyn MetadataView,
    name: &RepositoryName,
    rule: &RetentionRule,
    (tag, record): (&Tag, TagRecord),
    (rank, known_since_ms): (u64, u64),
) -> Read<Option<String>> {
    let now_ms = Clock::system().unix_ms();
    if rank <= rule.keep_last {
        return Ok(Some(format!("among the last {}", rule.keep_last)));
    } else if let Some(pattern) = rule
        .keep_tags
        .iter()
        .find(|pattern| glob_matches(pattern, tag.as_str()))
    {
        return Ok(Some(format!("matches {pattern}")));
    }
    let (mut pushed, mut pulled) = (None, None);
    if rule.pushed_within_ms > 0 || rule.pulled_within_ms > 0 {
        pushed = Some(browse::tag_set_at(view, name, tag, record.index)?.map_or(now_ms, |at| at.0));
        // What nobody has pulled yet is as recent as its push.
        pulled = resource::get::<Pulls>(view, &policy::image_name(name, &record.digest))?
            .map(|pull| pull.body.unix_ms)
            .max(pushed);
    }
    Ok(within("pushed", pushed, rule.pushed_within_ms, now_ms)
        .or_else(|| within("pulled or pushed", pulled, rule.pulled_within_ms, now_ms))
        .or_else(|| {
            within(
                "pulls have only been recorded",
                Some(known_since_ms),
                rule.pulled_within_ms,
                now_ms,
            )
        }))
}

fn plan(view: &dyn MetadataView, name: &RepositoryName, known_since_ms: u64) -> Read<Plan> {
    let (rules, immutable) = (
        policy::matching::<Retentions>(view, name)?,
        policy::matching::<Immutables>(view, name)?,
    );
    let limit = if rules.is_empty() { 0 } else { usize::MAX };
    let mut tags = query::tags_set_since(view, name, LogIndex(0), None, limit)?;
    tags.sort_by_key(|(_, record)| Reverse(record.index));
    let (mut ranks, mut decisions) = (vec![Ranking::default(); rules.len()], Vec::new());
    for (tag, record) in tags {
        let (mut kept, mut deleted) = (
            policy::immutable_by(&immutable, &tag)
                .map(|rule| format!("immutable by the rule {rule}")),
            None,
        );
        if let Some((subject, _)) = policy::attachment(&tag) {
            // While its image can be restored, so must its signature be.
            if query::references(view, name, &subject)?.is_some() {
                kept = Some("belongs to an image".to_owned());
            }
            // The image may be in another repository, or on its way here, so only one that was deleted here counts.
            deleted = query::was_purged(view, name, &subject)?
                .then(|| "its image was deleted".to_owned());
        } else {
            for (rule, rank) in rules
                .iter()
                .zip(&mut ranks)
                .filter(|(rule, _)| glob_matches(policy::patterns(&rule.name).1, tag.as_str()))
            {
                let rank = rank.next(record.index);
                kept = kept.map_or_else(
                    || {
                        kept_by(
                            view,
                            name,
                            &rule.body,
                            (&tag, record),
                            (rank, known_since_ms),
                        )
                    },
                    |reason| Ok(Some(reason)),
                )?;
                deleted.get_or_insert_with(|| format!("not kept by the rule {}", rule.name));
            }
        }
        let is_deleted = kept.is_none() && deleted.is_some();
        decisions.push(Decision {
            tag,
            digest: record.digest,
            is_deleted,
            reason: kept
                .or(deleted)
                .unwrap_or_else(|| "no rule covers it".to_owned()),
        });
    }
    Ok(Plan {
        at: view.applied(),
        freed_bytes: freed_bytes(view, name, &decisions)?,
        rules,
        decisions,
    })
}

/// Follows what apply will do: something goes once everything that names it has gone.
fn freed_bytes(
    view: &dyn MetadataView,
    name: &RepositoryName,
    decisions: &[Decision],
) -> Read<u64> {
    let kept: HashSet<Digest> = decisions
        .iter()
        .filter(|one| !one.is_deleted)
        .map(|one| one.digest)
        .collect();
    let mut pending: Vec<Digest> = decisions
        .iter()
        .filter(|one| one.is_deleted)
        .map(|one| one.digest)
        .collect();
    let (mut gone, mut released, mut bytes) = (HashSet::new(), HashMap::<Digest, usize>::new(), 0);
    while let Some(digest) = pending.pop() {
        let is_named = query::referencing(view, name, &digest, usize::MAX)?
            .iter()
            .any(|index| !gone.contains(index));
        if !kept.contains(&digest) && !is_named && gone.insert(digest) {
            let references = query::references(view, name, &digest)?.unwrap_or_default();
            pending.extend(references.manifests);
            HashSet::<Digest>::from_iter(references.blobs)
                .into_iter()
                .for_each(|blob| *released.entry(blob).or_default() += 1);
        }
    }
    for (digest, count) in released {
        if query::referencing(view, name, &digest, count + 1)?.len() <= count
            && !query::is_linked_by(view, &digest, |other| other != name)?
        {
            bytes += query::blob(view, &digest)?.map_or(0, |blob| blob.size_bytes);
        }
    }
    Ok(bytes)
}

impl Policies {
    /// Applies the rules to the repositories that match `pattern`, on behalf of `subject`.
    pub async fn retain(&self, pattern: &str, dry_run: bool, subject: &str) -> Result<RetainReply> {
        let (mut reply, mut kept, mut after) =
            (RetainReply::default(), Vec::new(), None::<RepositoryName>);
        self.local.barrier().await?;
        if self
            .local
            .look(|view| resource::list::<Retentions>(view, "", None, 1))?
            .is_empty()
        {
            return Ok(reply);
        }
        while let Some(name) = self
            .local
            .look(|view| query::repositories(view, after.as_ref().map(RepositoryName::as_str), 1))?
            .pop()
        {
            after = Some(name.clone());
            if !glob_matches(pattern, name.as_str()) {
                continue;
            }
            let plan = self.retain_in(&name, dry_run, subject).await?;
            reply.freed_bytes += plan.freed_bytes;
            for Decision {
                tag,
                is_deleted,
                reason,
                ..
            } in plan.decisions
            {
                let (count, list) = if is_deleted {
                    (&mut reply.deleted_tags, &mut reply.tags)
                } else {
                    (&mut reply.kept_tags, &mut kept)
                };
                *count += 1;
                if list.len() < LISTED_MAX {
                    list.push(TagDecision {
                        repository: name.to_string(),
                        tag: tag.to_string(),
                        is_deleted,
                        reason,
                    });
                }
            }
        }
        reply
            .tags
            .extend(kept.into_iter().take(LISTED_MAX - reply.tags.len()));
        Ok(reply)
    }

    /// A tag that moves, or a rule that changes, makes it plan again.
    async fn retain_in(&self, name: &RepositoryName, dry_run: bool, subject: &str) -> Result<Plan> {
        let (local, mut earlier) = (&self.local.acting_as(subject.to_owned()), Vec::new());
        let known_since_ms = self.pulls_known_since().await?;
        for _ in 0..PLANS_MAX {
            let repository = name.clone();
            let mut plan = local
                .scan(move |view| plan(view, &repository, known_since_ms))
                .await?;
            let doomed: Vec<Tag> = plan
                .decisions
                .iter()
                .filter(|one| one.is_deleted && !dry_run)
                .map(|one| one.tag.clone())
                .collect();
            let (rules, planned_at) = (&plan.rules, plan.at);
            let batches: Vec<Vec<Tag>> = doomed
                .chunks(MAX_EXPIRED_PER_COMMAND)
                .map(<[Tag]>::to_vec)
                .collect();
            let steps = stream::iter(batches).map(|tags| async move {
                let command = Command::ExpireTags(ExpireTags {
                    repository: name.clone(),
                    tags: tags.clone(),
                    planned_at,
                });
                let is_done = local.look(|view| policy::matching::<Retentions>(view, name))?
                    == *rules
                    && local.propose(command).await?.is_ok();
                Ok::<_, MirrorError>(if is_done { tags } else { Vec::new() })
            });
            let done: HashSet<Tag> = steps
                .buffer_unordered(COMMANDS_AT_ONCE)
                .try_concat()
                .await?
                .into_iter()
                .collect();
            if done.len() == doomed.len() {
                plan.decisions.extend(earlier);
                return Ok(plan);
            }
            earlier.extend(
                plan.decisions
                    .into_iter()
                    .filter(|one| done.contains(&one.tag)),
            );
        }
        // The rest is left to the next run.
        Ok(Plan {
            at: LogIndex(0),
            rules: Vec::new(),
            decisions: earlier,
            freed_bytes: 0,
        })
    }

    pub(crate) async fn retain_on_schedule(&self) {
        while !self.options.retention_interval.is_zero()
            && self.local.registry.require_writable().is_ok()
        {
            tokio::time::sleep(self.options.retention_interval).await;
            match self.retain("*", false, "retention").await {
                Ok(done) if done.deleted_tags > 0 => tracing::info!(
                    tags = done.deleted_tags,
                    bytes = done.freed_bytes,
                    "retention deleted tags"
                ),
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "failed to apply the retention rules"),
            }
        }
    }
}
