//! Applies the retention rules. Each repository is planned from one snapshot of the metadata. The deletions are then
//! proposed in batches, which the state machine validates again.

mod age;
mod freed;
mod outlook;
mod plan;
#[cfg(test)]
mod schedule_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::age::{Now, Stamp};
use metadata::apply::MAX_EXPIRED_PER_COMMAND;
use metadata::command::{Command, ExpireTags};
use metadata::maintenance;
use metadata::view::{MetadataView, ViewError};
use metadata::{log, policy, query, resource};
use oci::{Digest, RepositoryName, Tag, glob_matches};
use proto::admin::{RetainReply, TagDecision};
use registry::content::{ContentError, Result};
use runtime::{Job, Shutdown};

pub use self::outlook::{NextRun, Outlook, expiring_rule, next_run, outlook};
use self::plan::{Plan, Times, decide, plan};
pub use self::plan::{Retentions, UNTAGGED, in_use_ms};
use crate::Policies;

const LISTED_MAX: usize = 10_000;
const UNTAGGED_REASON: &str =
    "the image is untagged, and was not pulled within the retention period";
const PLANS_MAX: usize = 3;
/// The principal of scheduled runs, which stop when maintenance mode begins.
const SCHEDULER: &str = "retention";
const COMMANDS_AT_ONCE: usize = 4;

metadata::plain_kind! {
    /// Marks scheduled retention as paused until an operator resumes it. This resource is created after a restore,
    /// because restored tags look old and unused.
    pub Paused(proto::resource::RetentionPause) = "retention-pause"
}

fn commands(name: &RepositoryName, plan: &Plan) -> Vec<ExpireTags> {
    let doomed = plan.decisions.iter().filter(|one| one.is_deleted);
    let tags = Vec::from_iter(doomed.map(|one| one.tag.clone()));
    let batches = tags.chunks(MAX_EXPIRED_PER_COMMAND);
    let mut commands =
        Vec::from_iter(batches.map(|tags| ExpireTags::new(name.clone(), tags.to_vec(), plan.at)));
    commands.extend(
        plan.untagged
            .chunks(MAX_EXPIRED_PER_COMMAND)
            .map(|images| ExpireTags {
                untagged: images.to_vec(),

                ..ExpireTags::new(name.clone(), Vec::new(), plan.at)
            }),
    );
    commands
}

/// A hash of a retention run's deletions in each repository. Repositories without deletions have no entry.
pub type Fingerprints = BTreeMap<RepositoryName, Digest>;

/// Details of a retention run's deletions that are not part of its `RetainReply`.
#[derive(Default)]
pub struct Deletions {
    /// Hashes of the deletions, used to check that a real run deletes the same things as the confirmed dry run.
    pub fingerprints: Fingerprints,
    /// The first 10,000 deleted manifests, as `REPOSITORY@DIGEST`.
    pub manifests: Vec<String>,
    /// The total number of deleted manifests, including those that do not fit in `manifests`.
    pub manifest_count: u64,
    /// The first 10,000 cases in which an index is deleted but one of its platform manifests is kept, as (repository,
    /// index, platform).
    pub unlisted: Vec<(RepositoryName, Digest, Digest)>,
    /// An explanation for each of the first 10,000 images that would be deleted if an image set did not protect them.
    pub kept_images: Vec<String>,
}

/// Combines the retention plans of several repositories into one response.
#[derive(Default)]
struct Tally {
    deletions: Deletions,
    reply: RetainReply,
    kept: Vec<TagDecision>,
}

impl Tally {
    fn add(&mut self, name: &RepositoryName, plan: Plan) {
        let deletions = &mut self.deletions;
        deletions
            .fingerprints
            .extend(plan.fingerprint().map(|hash| (name.clone(), hash)));
        let listed = plan
            .freed
            .manifests
            .iter()
            .take(LISTED_MAX - deletions.manifests.len());
        deletions
            .manifests
            .extend(listed.map(|digest| format!("{name}@{digest}")));
        deletions.manifest_count += plan.freed.manifests.len() as u64;
        let unlisted = plan
            .freed
            .unlisted
            .iter()
            .take(LISTED_MAX - deletions.unlisted.len());
        deletions
            .unlisted
            .extend(unlisted.map(|(index, platform)| (name.clone(), *index, *platform)));
        deletions.kept_images.extend(
            plan.kept_images
                .iter()
                .take(LISTED_MAX - deletions.kept_images.len())
                .cloned(),
        );
        let reply = &mut self.reply;
        let note =
            |(count, list): (&mut u64, &mut Vec<TagDecision>), tag: String, is_deleted, reason| {
                *count += 1;
                if list.len() < LISTED_MAX {
                    list.push(TagDecision {
                        repository: name.to_string(),
                        tag,
                        is_deleted,
                        reason,
                    });
                }
            };
        reply.freed_bytes += plan.freed.bytes;
        reply.shared_bytes += plan.freed.shared_bytes;
        for one in plan.decisions {
            let into = if one.is_deleted {
                (&mut reply.deleted_tags, &mut reply.tags)
            } else {
                (&mut reply.kept_tags, &mut self.kept)
            };
            note(into, one.tag.to_string(), one.is_deleted, one.reason);
        }
        for (digest, _) in plan.untagged {
            note(
                (&mut reply.deleted_untagged, &mut reply.untagged),
                digest.to_string(),
                true,
                UNTAGGED_REASON.to_owned(),
            );
        }
    }

    fn finish(mut self) -> RetainReply {
        self.kept.truncate(LISTED_MAX - self.reply.tags.len());
        self.reply.tags.extend(self.kept);
        self.reply
    }
}

/// Returns the result of a retention dry run. `view` may be a simulated state that contains unsaved rules.
pub fn preview(
    view: &dyn MetadataView,
    names: &[RepositoryName],
    now_ms: u64,
) -> std::result::Result<RetainReply, ViewError> {
    let (mut tally, times) = (Tally::default(), times_of(view, now_ms)?);
    for name in names {
        tally.add(name, plan(view, name, times)?);
    }
    Ok(tally.finish())
}

/// Calls `visit` for each tag and each untagged image that retention would delete, and passes it the reason. `view` may
/// be a simulated state that contains unsaved rules.
pub fn each_expired(
    view: &dyn MetadataView,
    name: &RepositoryName,
    now_ms: u64,
    mut visit: impl FnMut(Option<&Tag>, Digest, &str),
) -> std::result::Result<(), ViewError> {
    let plan = decide(view, name, times_of(view, now_ms)?)?;
    for one in plan.decisions.iter().filter(|one| one.is_deleted) {
        visit(Some(&one.tag), one.digest, &one.reason);
    }
    plan.untagged
        .iter()
        .for_each(|(digest, _)| visit(None, *digest, UNTAGGED_REASON));
    Ok(())
}

fn times_of(view: &dyn MetadataView, now_ms: u64) -> std::result::Result<Times, ViewError> {
    Ok(Times {
        now: Now::read(view, now_ms)?,
        pulls_known_since: crate::pulls::known_since(view)?.unwrap_or(Stamp {
            unix_ms: now_ms,
            log_time: None,
        }),
    })
}

impl Policies {
    /// Applies the rules to the repositories that match `pattern`, on behalf of `subject`.
    pub async fn retain(&self, pattern: &str, dry_run: bool, subject: &str) -> Result<RetainReply> {
        self.retain_all(&[pattern.to_owned()], dry_run, subject)
            .await
    }

    /// Like [`Policies::retain`], for the repositories that match any of `patterns`.
    pub async fn retain_all(
        &self,
        patterns: &[String],
        dry_run: bool,
        subject: &str,
    ) -> Result<RetainReply> {
        Ok(self
            .retain_confirmed(patterns, dry_run, subject, None)
            .await?
            .0)
    }

    /// Like [`Policies::retain_all`], but if `confirmed` is given, skips each repository whose deletions differ from
    /// the confirmed ones.
    pub async fn retain_confirmed(
        &self,
        patterns: &[String],
        dry_run: bool,
        subject: &str,
        confirmed: Option<&Fingerprints>,
    ) -> Result<(RetainReply, Deletions)> {
        let (mut tally, mut after) = (Tally::default(), None::<RepositoryName>);
        self.local.barrier().await?;
        if self
            .local
            .look(|view| resource::list::<Retentions>(view, "", None, 1))?
            .is_empty()
        {
            return Ok(Default::default());
        }
        while let Some(name) = self
            .local
            .look(|view| query::repositories(view, after.as_ref().map(RepositoryName::as_str), 1))?
            .pop()
        {
            after = Some(name.clone());
            tokio::task::coop::consume_budget().await;
            if !patterns
                .iter()
                .any(|pattern| glob_matches(pattern, name.as_str()))
            {
                continue;
            }
            tally.add(
                &name,
                self.retain_in(&name, dry_run, subject, confirmed).await?,
            );
        }
        let deletions = std::mem::take(&mut tally.deletions);
        Ok((tally.finish(), deletions))
    }

    /// Applies retention to one repository. If a tag or rule changes during the run, it plans again, up to `PLANS_MAX`
    /// times in total.
    async fn retain_in(
        &self,
        name: &RepositoryName,
        dry_run: bool,
        subject: &str,
        confirmed: Option<&Fingerprints>,
    ) -> Result<Plan> {
        let (local, mut earlier) = (&self.local.acting_as(subject.to_owned()), Plan::default());
        let times = Times {
            pulls_known_since: self.pulls_known_since().await?,
            now: self.local.now(self.clock.unix_ms()).await?,
        };
        for _ in 0..PLANS_MAX {
            let repository = name.clone();
            let mut plan = local
                .scan(move |view| plan(view, &repository, times))
                .await?;
            if confirmed.is_some_and(|confirmed| confirmed.get(name).copied() != plan.fingerprint())
            {
                break;
            }
            let commands = if dry_run {
                Vec::new()
            } else {
                commands(name, &plan)
            };
            let (rules, planned) = (&plan.rules, commands.len());
            let steps = stream::iter(commands).map(|command| async move {
                let is_current = local.look(|view| {
                    let is_stopped = subject == SCHEDULER && maintenance::get(view)?.is_some();
                    Ok(!is_stopped && policy::matching::<Retentions>(view, name)? == *rules)
                });
                let is_done = is_current?
                    && local
                        .propose(Command::ExpireTags(command.clone()))
                        .await?
                        .is_ok();
                Ok::<_, ContentError>(Vec::from_iter(is_done.then_some(command)))
            });
            let done = steps
                .buffer_unordered(COMMANDS_AT_ONCE)
                .try_concat()
                .await?;
            if done.len() == planned {
                plan.decisions.extend(earlier.decisions);
                plan.untagged.extend(earlier.untagged);
                return Ok(plan);
            }
            let tags: HashSet<&Tag> = done.iter().flat_map(|one| &one.tags).collect();
            earlier
                .untagged
                .extend(done.iter().flat_map(|one| &one.untagged));
            earlier.decisions.extend(
                plan.decisions
                    .into_iter()
                    .filter(|one| tags.contains(&one.tag)),
            );
        }
        // Report the deletions made so far, and leave the rest to the next run.
        Ok(earlier)
    }

    async fn retain_unless_paused(&self) -> Result<RetainReply> {
        self.local.barrier().await?;
        let is_paused = self.local.look(|view| {
            let pause = resource::get::<Paused>(view, resource::SINGLETON)?;
            Ok(pause.is_some() || maintenance::get(view)?.is_some())
        });
        if is_paused? {
            return Ok(RetainReply::default());
        }
        self.retain("*", false, SCHEDULER).await
    }

    pub(crate) async fn retain_on_schedule(self: Arc<Self>, work: Shutdown) {
        let interval = self.options.map(|options| options.retention_interval);
        let schedule = interval.rerun(|interval| self.retain_every(*interval, &work));
        schedule.await;
    }

    async fn retain_every(&self, interval: Duration, work: &Shutdown) {
        if interval.is_zero() || self.local.registry.is_always_read_only() {
            return;
        }
        let mut job = Job::new(work, "retention", "apply the retention rules", interval)
            .on_leader(log::leading(&self.local.log))
            .delayed();
        loop {
            if let Some(Ok(done)) = job.run(self.retain_unless_paused()).await
                && done.deleted_tags + done.deleted_untagged > 0
            {
                tracing::info!(
                    tags = done.deleted_tags,
                    untagged = done.deleted_untagged,
                    bytes = done.freed_bytes,
                    "retention deleted tags"
                );
            }
        }
    }
}
