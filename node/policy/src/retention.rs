//! Retention: a plan for each repository, from one view, carried out in bounded steps that the log checks again.

mod age;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::apply::MAX_EXPIRED_PER_COMMAND;
use metadata::command::{Command, ExpireTags};
use metadata::{log, policy, query, resource};
use mirror::{MirrorError, Result};
use oci::{RepositoryName, Tag, glob_matches};
use proto::admin::{RetainReply, TagDecision};
use runtime::{Clock, Job, Shutdown};

pub use self::plan::Retentions;
use self::plan::{Decision, Plan, Times, plan};
use crate::Policies;

const LISTED_MAX: usize = 10_000;
const PLANS_MAX: usize = 3;
const COMMANDS_AT_ONCE: usize = 4;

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
        let times = Times {
            pulls_known_since_ms: self.pulls_known_since().await?,
            now_ms: Clock::system().unix_ms(),
        };
        for _ in 0..PLANS_MAX {
            let repository = name.clone();
            let mut plan = local
                .scan(move |view| plan(view, &repository, times))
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
            decisions: earlier,
            ..Plan::default()
        })
    }

    pub(crate) async fn retain_on_schedule(self: Arc<Self>, work: Shutdown) {
        let interval = self.options.retention_interval;
        if interval.is_zero() || self.local.registry.require_writable().is_err() {
            return;
        }
        let mut job = Job::new(&work, "retention", "apply the retention rules", interval)
            .on_leader(log::leading(&self.local.log))
            .delayed();
        loop {
            if let Some(Ok(done)) = job.run(self.retain("*", false, "retention")).await
                && done.deleted_tags > 0
            {
                tracing::info!(
                    tags = done.deleted_tags,
                    bytes = done.freed_bytes,
                    "retention deleted tags"
                );
            }
        }
    }
}
