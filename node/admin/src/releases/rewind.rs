//! A rewind is a release that resets tags to the digests that they had at an earlier time.

use std::collections::BTreeSet;
use std::slice::from_ref;
use std::time::{Duration, UNIX_EPOCH};

use ::policy::retention::Retentions;
use metadata::event::SYNC_SUBJECT_PREFIX;
use metadata::pattern::RepositoryPattern;
use metadata::policy::{self, Releases};
use metadata::query;
use metadata::resource::{self, ABSENT, Invalid, Stored};
use metadata::view::MetadataView;
use oci::glob_matches;
use proto::admin::{NamedRelease, RewindReply, RewindRequest};
use proto::resource::{Release, Rewind};
use tokio::sync::Semaphore;

use super::past::Past;
use super::records;
use super::since::Since;
use crate::change::replanning;
use crate::plan::{Action, Planner};
use crate::{AdminError, Governance, Principal, Result, blocking};

const LISTED_MAX: usize = 10_000;
const RECORDED_MAX: usize = 100;
/// Allows only one rewind to be planned at a time, because planning reads every matching tag and can use several
/// megabytes of memory.
static PLANNERS: Semaphore = Semaphore::const_new(1);

fn shown(unix_ms: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms))
}

fn parse_time(text: &str, now_ms: u64) -> Result<u64> {
    let problem = match input::moment(text, now_ms) {
        Some(unix_ms) if unix_ms <= now_ms => return Ok(unix_ms),
        Some(_) => format!(
            "the time is in the future: it is now {}, and a time without an offset is in UTC",
            shown(now_ms)
        ),
        None => match input::period(text.trim_end_matches("ago")) {
            // If `duration` accepts the text but `period` does not, the text uses the unit M, which could mean minutes
            // or months. Report the error from `period`.
            Err(ambiguous) if input::duration(text.trim_end_matches("ago")).is_ok() => {
                ambiguous.to_string()
            }
            _ => "expected a time such as 2026-12-27 14:05 (UTC), 2026-12-27T15:05:00+01:00 or 2h ago"
                .to_owned(),
        },
    };
    Err(Invalid(problem).into())
}

/// Returns warnings about rules that could undo the rewind or prevent rolling it back.
fn warnings(view: &dyn MetadataView, past: &Past) -> Result<Vec<String>> {
    let syncs = past
        .undone
        .iter()
        .filter_map(|subject| subject.strip_prefix(SYNC_SUBJECT_PREFIX));
    let mut warnings = Vec::new();
    for rule in syncs {
        if resource::get::<mirror::sync::Rules>(view, rule)?.is_some() {
            warnings.push(format!(
                "the sync rule {rule} made some of these changes, and may make them again"
            ));
        }
    }
    let threat = |rule: &str| {
        format!(
            "the retention rule {rule} may delete the restored tags or images; if the rule is wrong, change it now"
        )
    };
    for one in &past.publish.repositories {
        let covers_revived = |rule: &str| {
            one.tags
                .iter()
                .any(|tag| !tag.exists && glob_matches(policy::patterns(rule).1, tag.tag.as_str()))
        };
        let rules = policy::matching::<Retentions>(view, &one.repository)?
            .into_iter()
            .map(|rule| rule.name);
        warnings.extend(
            rules
                .filter(|rule| covers_revived(rule))
                .map(|rule| threat(&rule)),
        );
        let rules = policy::matching::<policy::Immutables>(view, &one.repository)?
            .into_iter()
            .map(|rule| rule.name);
        warnings.extend(rules.filter(|rule| covers_revived(rule)).map(|rule| format!("the rule {rule} makes a restored tag immutable, so this rewind cannot be rolled back")));
    }
    let tagged = BTreeSet::from_iter(
        past.publish
            .repositories
            .iter()
            .flat_map(|one| &one.tags)
            .filter_map(|tag| tag.digest),
    );
    let untagged = past
        .publish
        .restored
        .iter()
        .filter(|one| !tagged.contains(&one.digest));
    for name in BTreeSet::from_iter(untagged.map(|one| &one.repository)) {
        let rules = policy::matching::<Retentions>(view, name)?;
        warnings.extend(
            rules
                .iter()
                .filter(|rule| rule.body.untagged_ms > 0)
                .map(|rule| threat(&rule.name)),
        );
    }
    warnings.sort();
    warnings.dedup();
    Ok(warnings)
}

/// Creates a planner with the rewind's warnings and restored manifests. The tag changes are added later.
fn planner_of(past: &Past, warnings: &[String]) -> Planner {
    let mut planner = Planner::default();
    planner.hint(warnings.iter().cloned());
    planner.hint(past.skipped.first().map(|first| {
        format!(
            "{} cannot go back, such as {}: {}",
            past.skipped.len(),
            first.name,
            first.reason
        )
    }));
    for one in &past.publish.restored {
        planner.effect(
            Action::RestoreImage,
            format!("{}@{}", one.repository, one.digest),
            "",
        );
    }
    planner
}

impl Governance {
    fn may_rewind(&self, principal: &Principal, pattern: &str) -> Result<RepositoryPattern> {
        let (authority, parsed) = (principal.authority()?, pattern.parse()?);
        authority.require(pattern)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_writable()?;
        }
        Ok(parsed)
    }

    async fn plan<T: Send + 'static>(
        &self,
        plan: impl FnOnce(&Governance, &dyn MetadataView) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (turn, governance) = (PLANNERS.acquire().await, self.clone());
        self.admin.read_unchecked(|_| Ok(())).await?;
        blocking(move || {
            let _turn = turn;
            governance.admin.look(|view| plan(&governance, view))
        })
        .await
    }

    fn plan_rewind(
        &self,
        view: &dyn MetadataView,
        pattern: &RepositoryPattern,
        unix_ms: u64,
    ) -> Result<(Past, Vec<String>)> {
        let (mut past, since) = (Past::default(), Since::read(view, pattern, unix_ms)?);
        let names = query::matching_repositories(view, from_ref(pattern), None, usize::MAX)?;
        let (own, cached): (Vec<_>, Vec<_>) = names
            .iter()
            .partition(|name| self.cache.require_pushable(name).is_ok());
        for name in own {
            past.rewind(view, name, unix_ms, &since)?;
        }
        past.note_removed(view, &since)?;
        if past.is_implausible() {
            return Err(AdminError::Precondition(format!(
                "cannot rewind: no tag of {} is known to have existed at {}; check the pattern \
                 and the time",
                pattern.as_str(),
                shown(unix_ms)
            )));
        }
        let mut warnings = warnings(view, &past)?;
        warnings.extend(cached.first().map(|name| {
            format!("cached repositories, such as {name}, follow their upstream and are left out")
        }));
        warnings.extend(since.is_partial.then(|| "the audit log does not reach back so far, so deleted repositories and untagged images may be missed".to_owned()));
        Ok((past, warnings))
    }

    async fn commit_past(
        &self,
        principal: &Principal,
        past: &mut Past,
        warnings: &[String],
        dry_run: bool,
    ) -> Result<bool> {
        if !matches!(principal, Principal::Operator)
            && past.tags.iter().any(|one| one.after.is_empty())
        {
            self.registry.require_deletes()?;
        }
        // An owner's pattern does not cover the scanner's database.
        for one in &past.publish.repositories {
            principal.require(&one.repository, access::Role::Push)?;
        }
        let planner = planner_of(past, warnings);
        let publish = std::mem::take(&mut past.publish);
        self.commit(principal, (publish, BTreeSet::new()), planner, dry_run)
            .await
    }

    fn record_of(&self, principal: &Principal, past: &Past, rewind: &Rewind) -> Result<Release> {
        let release = Release {
            tags: past.tags.iter().take(RECORDED_MAX).cloned().collect(),
            rewind: Some(rewind.clone()),
            ..Release::default()
        };
        self.admin
            .look(|view| records::complete(view, principal, self.admin.now_ms(), release))
    }

    /// Resets all tags in the matching repositories to their digests at the requested time, and restores the images
    /// deleted since then. The principal must be an owner or an administrator.
    #[crate::boxed]
    pub async fn rewind(
        &self,
        principal: &Principal,
        request: &RewindRequest,
    ) -> Result<RewindReply> {
        let pattern = self.may_rewind(principal, request.repositories.trim())?;
        let to_unix_ms = parse_time(&request.to, self.admin.now_ms())?;
        let _turn = principal.authority()?.long_call()?;
        replanning(|| async {
            let wanted = pattern.clone();
            let (mut past, warnings) = self
                .plan(move |governance, view| governance.plan_rewind(view, &wanted, to_unix_ms))
                .await?;
            let rewind = Rewind {
                repositories: pattern.as_str().to_owned(),
                to_unix_ms,
                moved_tags: past.tags.len() as u64,
                restored_manifests: past.publish.restored.len() as u64,
            };
            let restored = past
                .publish
                .restored
                .iter()
                .take(LISTED_MAX)
                .map(|one| format!("{}@{}", one.repository, one.digest))
                .collect();
            let mut name = String::new();
            if rewind.moved_tags + rewind.restored_manifests > 0 {
                let release = self.record_of(principal, &past, &rewind)?;
                // The name is random, so that nobody can block the rewind by creating a release with that name first.
                name = format!("rewind-{:08x}", rand::random::<u32>());
                let (key, team) = (records::key(&name, &release), release.team.clone());
                past.publish.record = Some(resource::put_command::<Releases>(
                    &key,
                    release,
                    Some(ABSENT),
                )?);
                if !self
                    .commit_past(principal, &mut past, &warnings, request.dry_run)
                    .await?
                {
                    return Ok(None);
                } else if request.dry_run {
                    name.clear();
                } else {
                    self.forget_old(team).await;
                }
            } else {
                self.admin
                    .admit(planner_of(&past, &warnings), request.dry_run)?;
            }
            let skipped_count = past.skipped.len() as u64;
            past.tags.truncate(LISTED_MAX);
            past.skipped.truncate(LISTED_MAX);
            Ok(Some(RewindReply {
                name,
                rewind: Some(rewind),
                tags: past.tags,
                skipped: past.skipped,
                skipped_count,
                warnings,
                restored,
            }))
        })
        .await
    }

    /// Rolls back a rewind by undoing its tag changes. The images that the rewind restored are kept as untagged images.
    pub(super) async fn undo_rewind(
        &self,
        principal: &Principal,
        name: String,
        stored: Stored<Release>,
    ) -> Result<NamedRelease> {
        let (rewind, at) = (
            stored.body.rewind.clone().unwrap_or_default(),
            stored.created,
        );
        let pattern = self.may_rewind(principal, &rewind.repositories)?;
        let _turn = principal.authority()?.long_call()?;
        let planned = self.plan(move |_, view| {
            let mut past = Past::default();
            for name in query::matching_repositories(view, &[pattern], None, usize::MAX)? {
                past.undo(view, &name, at)?;
            }
            Ok(past)
        });
        let mut past = planned.await?;
        let problem = match past.skipped.first() {
            _ if stored.body.is_rolled_back => {
                Some("the rewind was rolled back already".to_owned())
            }
            Some(first) => Some(format!("{}: {}", first.name, first.reason)),
            None => (past.tags.len() as u64 != rewind.moved_tags).then(|| {
                "the tag histories no longer reach back to the time of the rewind".to_owned()
            }),
        };
        if let Some(problem) = problem {
            return Err(AdminError::Precondition(format!(
                "cannot roll back {name}: {problem}"
            )));
        }
        let release = Release {
            is_rolled_back: true,
            ..stored.body
        };
        past.publish.record = Some(resource::put_command::<Releases>(
            &stored.name,
            release.clone(),
            Some(stored.revision),
        )?);
        if !self.commit_past(principal, &mut past, &[], false).await? {
            return Err(AdminError::Conflict);
        }
        past.tags.truncate(LISTED_MAX);
        past.tags
            .iter_mut()
            .for_each(|one| std::mem::swap(&mut one.before, &mut one.after));
        Ok(NamedRelease {
            name,
            release: Some(Release {
                tags: past.tags,
                ..release
            }),
        })
    }
}
