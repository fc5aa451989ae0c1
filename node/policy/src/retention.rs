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

fn commands(name: &RepositoryName, plan: &Plan) -> Vec<ExpireTags> {
    let mut commands = Vec::new();
    for overrides_owners in [false, true] {
        let doomed = plan
            .decisions
            .iter()
            .filter(|one| one.is_deleted && one.overrides_owners == overrides_owners);
        for tags in
            Vec::from_iter(doomed.map(|one| one.tag.clone())).chunks(MAX_EXPIRED_PER_COMMAND)
        {
            commands.push(ExpireTags {
                overrides_owners,
                ..ExpireTags::new(name.clone(), tags.to_vec(), plan.at)
            });
        }
    }
    commands
}

impl Policies {
    /// Applies the rules to the repositories that match `pattern`, on behalf of `subject`.
    pub async fn retain(&self, pattern: &str, dry_run: bool, subject: &str) -> Result<RetainReply> {
        self.retain_all(&[pattern.to_owned()], dry_run, subject)
            .await
    }

    /// [`Policies::retain`] for the repositories that match any of `patterns`.
    pub async fn retain_all(
        &self,
        patterns: &[String],
        dry_run: bool,
        subject: &str,
    ) -> Result<RetainReply> {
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
            if !patterns
                .iter()
                .any(|pattern| glob_matches(pattern, name.as_str()))
            {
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
            let commands = if dry_run {
                Vec::new()
            } else {
                commands(name, &plan)
            };
            let (rules, planned) = (&plan.rules, commands.len());
            let steps = stream::iter(commands).map(|command| async move {
                let is_done = local.look(|view| policy::matching::<Retentions>(view, name))?
                    == *rules
                    && local
                        .propose(Command::ExpireTags(command.clone()))
                        .await?
                        .is_ok();
                Ok::<_, MirrorError>(Vec::from_iter(is_done.then_some(command)))
            });
            let done = steps
                .buffer_unordered(COMMANDS_AT_ONCE)
                .try_concat()
                .await?;
            if done.len() == planned {
                plan.decisions.extend(earlier);
                return Ok(plan);
            }
            let tags: HashSet<&Tag> = done.iter().flat_map(|one| &one.tags).collect();
            earlier.extend(
                plan.decisions
                    .into_iter()
                    .filter(|one| tags.contains(&one.tag)),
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
