//! Decides which tags of a repository the retention rules delete. The decision depends only on the metadata and a given
//! time.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use metadata::age::{Now, Stamp};
use metadata::ids::{LogIndex, LogTime};
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::query::{self, ManifestRecord};
use metadata::resource::Stored;
use metadata::view::{MetadataView, ViewError};
use metadata::{policy, pulls};
use oci::{Algorithm, Digest, Hasher, RepositoryName, Tag, glob_matches};
use proto::resource::RetentionRule;

use super::age::{self, Aged, Ranking};
use super::freed::{Freed, freed};

type Read<T> = Result<T, ViewError>;

/// A rule for untagged images has this placeholder instead of a tag pattern. The placeholder matches no tag.
pub const UNTAGGED: &str = "(untagged)";

metadata::plain_kind! {
    /// Retention rules, named by their repository pattern and their tag pattern.
    pub Retentions(RetentionRule) = "retention",
    fn feature_level(rule: &RetentionRule) -> u32 {
        if rule.ignores_pulls { metadata::feature_level::OPT_OUTS_LEVEL } else { Self::FEATURE_LEVEL }
    }
    fn spares_scan_database(rule: &RetentionRule) -> bool {
        rule.by_owner
    }
    fn summary(rule: &RetentionRule) -> String {
        if rule.untagged_ms > 0 {
            return format!("after {}", humantime::format_duration(Duration::from_millis(rule.untagged_ms)));
        }
        format!("last {}, pushed {} ms, pulled {} ms, tags {:?}", rule.keep_last, rule.pushed_within_ms, rule.pulled_within_ms, rule.keep_tags)
    }
}

/// Retention always acts as this deleter, so that it never deletes what an immutability rule or an image set protects,
/// whoever made the rule.
pub(super) const YIELDING: Deleter = Deleter::OwnerRetention;

/// Returns the period within which a client's pull keeps an image from this rule.
pub fn in_use_ms(rule: &RetentionRule) -> u64 {
    if rule.pulled_within_ms == 0 && !rule.ignores_pulls {
        pulls::IN_USE_MS
    } else {
        rule.pulled_within_ms
    }
}

pub(super) struct Decision {
    pub(super) tag: Tag,
    pub(super) digest: Digest,
    pub(super) is_deleted: bool,
    pub(super) reason: String,
    /// The reason why the tag is kept. `None` if the tag is deleted, or is kept only because no rule covers it.
    pub(super) kept: Option<Box<Reason>>,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) at: LogIndex,
    pub(super) rules: Vec<Stored<RetentionRule>>,
    pub(super) decisions: Vec<Decision>,
    /// The untagged images to delete, each with the time at which it lost its last tag.
    pub(super) untagged: Vec<(Digest, LogTime)>,
    /// An explanation for each image that would be deleted if an image set did not protect it.
    pub(super) kept_images: Vec<String>,
    pub(super) freed: Freed,
}

#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) now: Now,
    /// The time at which the cluster began to record pulls.
    pub(super) pulls_known_since: Stamp,
}

/// Returns the time since the last pull of a manifest or any of its children. Children count because a client may pull
/// a platform manifest directly by digest.
fn idle_ms(view: &dyn MetadataView, name: &RepositoryName, digest: Digest, now: Now) -> Read<u64> {
    let pulls = pulls::recorded(view, name, digest)?.into_iter();
    let ages = pulls.map(|pull| now.age_ms(pulls::stamp(pull)));
    Ok(ages.min().unwrap_or(u64::MAX))
}

/// Returns the reason why a rule keeps a tag, or `None` if it does not. `rank` is the tag's position among the tags
/// that the rule covers, with 1 for the newest. `in_use` is the result of [`pulls::all_in_use`].
fn kept_by(
    view: &dyn MetadataView,
    name: &RepositoryName,
    rule: &RetentionRule,
    (tag, rank): (&Aged, u64),
    in_use: Option<&BTreeSet<Digest>>,
    times: Times,
) -> Read<Option<String>> {
    let within = |what: &str, age_ms: u64, window_ms: u64| {
        let is_recent = window_ms > 0 && age_ms <= window_ms;
        is_recent.then(|| {
            format!(
                "{what} within the last {}",
                input::duration_in_words(window_ms)
            )
        })
    };
    if rank <= rule.keep_last {
        return Ok(Some(format!("among the last {} pushed", rule.keep_last)));
    } else if let Some(pattern) = rule
        .keep_tags
        .iter()
        .find(|pattern| glob_matches(pattern, tag.tag.as_str()))
    {
        return Ok(Some(format!("matches {pattern}")));
    }
    // The tag's arrival in this cluster counts as a pull, because any earlier pulls are unknown.
    let kept = within("pushed", tag.age_ms(times.now), rule.pushed_within_ms).or_else(|| {
        within(
            "pulled or pushed",
            times.now.age_ms(tag.arrived),
            rule.pulled_within_ms,
        )
    });
    if kept.is_some() {
        return Ok(kept);
    } else if rule.pulled_within_ms == 0 {
        let is_in_use = match in_use {
            Some(images) => !rule.ignores_pulls && images.contains(&tag.record.digest),
            None => pulls::is_in_use(view, (name, tag.record.digest), in_use_ms(rule), times.now)?,
        };
        return Ok(is_in_use
            .then(|| within("pulled", 0, in_use_ms(rule)))
            .flatten());
    }
    Ok(within(
        "pulled or pushed",
        idle_ms(view, name, tag.record.digest, times.now)?,
        rule.pulled_within_ms,
    )
    .or_else(|| {
        within(
            "may be in use, because recording of pulls only began",
            times.now.age_ms(times.pulls_known_since),
            rule.pulled_within_ms,
        )
    }))
}

impl Plan {
    /// Returns the digests of the deleted tags and untagged images.
    pub(super) fn roots(&self) -> Vec<Digest> {
        let expired = self.decisions.iter().filter(|one| one.is_deleted);
        let untagged = self.untagged.iter().map(|(digest, _)| *digest);
        expired.map(|one| one.digest).chain(untagged).collect()
    }

    /// Returns a hash of the plan's deletions, or `None` if it deletes nothing.
    pub(super) fn fingerprint(&self) -> Option<Digest> {
        let (mut hasher, mut is_empty) = (Hasher::new(Algorithm::Sha256), true);
        let tags = self
            .decisions
            .iter()
            .filter(|one| one.is_deleted)
            .map(|one| (one.tag.as_str(), one.digest));
        for (tag, digest) in tags.chain(self.untagged.iter().map(|(digest, _)| ("", *digest))) {
            hasher.update(tag.as_bytes());
            hasher.update(&digest.to_key());
            is_empty = false;
        }
        (!is_empty).then(|| hasher.finish())
    }
}

pub(super) fn plan(view: &dyn MetadataView, name: &RepositoryName, times: Times) -> Read<Plan> {
    let mut plan = decide(view, name, times)?;
    plan.freed = freed(view, name, &plan)?;
    Ok(plan)
}

pub(super) fn covers(rule: &Stored<RetentionRule>, tag: &Tag) -> bool {
    glob_matches(policy::patterns(&rule.name).1, tag.as_str())
}

/// Returns whether the administrators' rules or the owners' rules apply to a tag. If an administrator's rule covers the
/// tag, owners' rules are ignored. Owners could otherwise undermine the administrator's rule by keeping or deleting
/// more tags.
pub(super) fn deleter_of(rules: &[Stored<RetentionRule>], tag: &Tag) -> Deleter {
    Deleter::retention(
        rules
            .iter()
            .any(|rule| !rule.body.by_owner && covers(rule, tag)),
    )
}

/// Returns true if the rule covers the tag and belongs to `deleter`, which is either the administrators or the owners.
pub(super) fn is_deciding(rule: &Stored<RetentionRule>, tag: &Tag, deleter: Deleter) -> bool {
    Deleter::retention(!rule.body.by_owner) == deleter && covers(rule, tag)
}

/// Decides whether to keep or delete each tag of one repository. The caller must pass the tags in order from newest to
/// oldest.
struct Judge<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    rules: &'a [Stored<RetentionRule>],
    reasons: &'a Reasons<'a>,
    times: Times,
    ranks: Vec<Ranking>,
    in_use: Option<BTreeSet<Digest>>,
}

impl Judge<'_> {
    /// Evaluates the rules for a tag, and returns a reason to keep it and a reason to delete it. The reason to keep
    /// takes precedence. Both are `None` for an ordinary tag that no rule covers.
    fn by_rules(
        &mut self,
        aged: &Aged,
        deleter: Deleter,
    ) -> Read<(Option<Reason>, Option<String>)> {
        let (view, name) = (self.view, self.name);
        if let Some((subject, _)) = aged.tag.attachment() {
            // Delete an attachment's tag only if its image was deleted from this repository and can no longer be
            // restored. An image that is merely absent may be in another repository, or not pushed yet.
            let is_purged = query::was_purged(view, name, &subject)?;
            let deleted = is_purged
                .then(|| "the image that this artifact is attached to was deleted".to_owned());
            return Ok((self.reasons.subject(subject)?, deleted));
        }
        let mut kept = None;
        let mut deleted = None;
        for (rule, ranking) in self.rules.iter().zip(&mut self.ranks) {
            if !is_deciding(rule, &aged.tag, deleter) {
                continue;
            }
            let rank = ranking.next(aged);
            if kept.is_none() {
                let condition = kept_by(
                    view,
                    name,
                    &rule.body,
                    (aged, rank),
                    self.in_use.as_ref(),
                    self.times,
                )?;
                kept = condition.map(|condition| Reason::Retention {
                    rule: rule.name.clone(),
                    by_owner: rule.body.by_owner,
                    condition,
                });
            }
            deleted.get_or_insert_with(|| format!("not kept by the rule {}", rule.name));
        }
        Ok((kept, deleted))
    }

    /// Counts a tag in each rule's ranking, so that older tags get the right rank. Does not decide whether to keep it.
    fn pass_over(&mut self, aged: &Aged) {
        let deleter = deleter_of(self.rules, &aged.tag);
        for (rule, ranking) in self.rules.iter().zip(&mut self.ranks) {
            if is_deciding(rule, &aged.tag, deleter) && aged.tag.attachment().is_none() {
                ranking.next(aged);
            }
        }
    }

    fn decide(&mut self, aged: Aged) -> Read<Decision> {
        let digest = aged.record.digest;
        let deleter = deleter_of(self.rules, &aged.tag);
        let protections = self.reasons.of_tag(&aged.tag)?;
        let (by_rule, deleted) = self.by_rules(&aged, deleter)?;
        let kept = match protections
            .into_iter()
            .find(|reason| reason.stops(YIELDING))
        {
            Some(immutable @ Reason::Immutable { .. }) => Some(immutable),
            set => by_rule.or(set.filter(|_| deleted.is_some())),
        };
        let is_deleted = kept.is_none() && deleted.is_some();
        let reason = kept.as_ref().map(Reason::to_string).or(deleted);
        Ok(Decision {
            tag: aged.tag,
            digest,
            is_deleted,
            reason: reason.unwrap_or_else(|| proto::UNCOVERED.to_owned()),
            kept: kept.map(Box::new),
        })
    }

    /// If an image set lists an image by digest, removes that image from the plan's deletions. The image's tags may
    /// still be deleted.
    fn leave_kept_images(&self, plan: &mut Plan) -> Read<()> {
        if !self.reasons.has_sets() {
            return Ok(());
        }
        let mut kept = BTreeMap::new();
        // Look each manifest up once, because the lookup is slow if many indexes list the manifest.
        for digest in HashSet::<Digest>::from_iter(plan.roots()) {
            kept.extend(
                self.reasons
                    .protecting_digest(digest, YIELDING)?
                    .map(|set| (digest, set)),
            );
        }
        plan.untagged
            .retain(|(digest, _)| !kept.contains_key(digest));
        let name = self.name;
        let stays = |(digest, set)| format!("{name}@{digest} stays, because it is {set}");
        plan.kept_images = kept.into_iter().map(stays).collect();
        Ok(())
    }
}

/// Like [`plan`], but does not compute the manifests and bytes that are freed.
pub(super) fn decide(view: &dyn MetadataView, name: &RepositoryName, times: Times) -> Read<Plan> {
    decide_among(view, name, times, None)
}

/// Like [`decide`], but if `only` is given, the plan covers only those manifests and their tags.
pub(super) fn decide_among(
    view: &dyn MetadataView,
    name: &RepositoryName,
    times: Times,
    only: Option<&HashSet<Digest>>,
) -> Read<Plan> {
    let rules = policy::matching::<Retentions>(view, name)?;
    let mut plan = Plan {
        at: view.applied(),
        ..Plan::default()
    };
    if rules.is_empty() {
        return Ok(plan);
    }
    let tags = age::newest_first(view, name, times.now.unix_ms)?;
    let spares_tags_in_use = |rule: &RetentionRule| {
        rule.untagged_ms == 0 && rule.pulled_within_ms == 0 && !rule.ignores_pulls
    };
    let in_use = if rules.iter().any(|rule| spares_tags_in_use(&rule.body)) {
        // A scan reads several pull records in the time that a lookup takes for one tag.
        let scan_limit = 2 * only.map_or(tags.len(), HashSet::len);
        pulls::all_in_use(view, name, times.now, scan_limit)?
    } else {
        None
    };
    let mut judge = Judge {
        view,
        name,
        rules: &rules,
        reasons: &Reasons::of(view, name)?,
        times,
        ranks: vec![Ranking::default(); rules.len()],
        in_use,
    };
    for aged in tags {
        if only.is_none_or(|only| only.contains(&aged.record.digest)) {
            plan.decisions.push(judge.decide(aged)?);
        } else {
            judge.pass_over(&aged);
        }
    }
    plan.untagged = untagged(view, name, &rules, times, only)?;
    judge.leave_kept_images(&mut plan)?;
    Ok(Plan { rules, ..plan })
}

/// Returns the rule that applies to untagged images. Administrators' rules take precedence over owners' rules. If
/// several rules have the same precedence, the rule with the longest period wins.
pub(super) fn untagged_rule(rules: &[Stored<RetentionRule>]) -> Option<&Stored<RetentionRule>> {
    let all = rules.iter().filter(|rule| rule.body.untagged_ms > 0);
    all.max_by_key(|rule| (!rule.body.by_owner, rule.body.untagged_ms))
}

/// Returns the images that have been untagged for longer than the rule's period, were not pulled during that period,
/// and are not in use.
fn untagged(
    view: &dyn MetadataView,
    name: &RepositoryName,
    rules: &[Stored<RetentionRule>],
    times: Times,
    only: Option<&HashSet<Digest>>,
) -> Read<Vec<(Digest, LogTime)>> {
    let Some(rule) = untagged_rule(rules).map(|rule| &rule.body) else {
        return Ok(Vec::new());
    };
    let period_ms = rule.untagged_ms;
    let (now, mut old, mut doomed) = (query::time(view)?.0, Vec::new(), Vec::new());
    let mut visit = |digest: Digest, record: ManifestRecord| {
        // Skip referrers, because their subject may be in another repository. Garbage collection removes referrers
        // whose subject was deleted.
        let since = record
            .unneeded_since
            .filter(|since| record.subject.is_none() && since.plus_ms(period_ms) < now);
        old.extend(since.map(|since| (digest, since)));
    };
    if let Some(only) = only {
        for digest in only {
            query::manifest(view, name, digest)?
                .into_iter()
                .for_each(|record| visit(*digest, record));
        }
    } else {
        query::browse::each_manifest(view, name, visit)?;
    }
    if !old.is_empty() {
        let earlier = metadata::cached::earlier_images(view, name)?;
        old.retain(|(digest, _)| !earlier.contains_key(digest));
    }
    for (digest, since) in old {
        if idle_ms(view, name, digest, times.now)?.min(times.now.age_ms(times.pulls_known_since))
            > period_ms
            && !pulls::is_in_use(view, (name, digest), in_use_ms(rule), times.now)?
        {
            doomed.push((digest, since));
        }
    }
    Ok(doomed)
}
