//! Which tags of a repository the rules delete: a function of the state and a given time.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use metadata::age::{Now, Stamp};
use metadata::ids::{LogIndex, LogTime};
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::policy::{self, Pulls};
use metadata::query::{self, Attachments};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Algorithm, Digest, Hasher, RepositoryName, Tag, glob_matches};
use proto::resource::RetentionRule;

use super::age::{self, Aged, Ranking};
use super::freed::{Freed, freed};

type Read<T> = Result<T, ViewError>;

/// In place of the tag pattern of a rule about untagged images. It matches no tag.
pub const UNTAGGED: &str = "(untagged)";

metadata::plain_kind! {
    /// Retention rules, named by their repository pattern and their tag pattern.
    pub Retentions(RetentionRule) = "retention",
    fn feature_level(rule: &RetentionRule) -> u32 {
        metadata::feature_level::guards_if(rule.by_owner || rule.untagged_ms > 0)
    }
    fn summary(rule: &RetentionRule) -> String {
        if rule.untagged_ms > 0 {
            return format!("after {}", humantime::format_duration(Duration::from_millis(rule.untagged_ms)));
        }
        format!("last {}, pushed {} ms, pulled {} ms, tags {:?}", rule.keep_last, rule.pushed_within_ms, rule.pulled_within_ms, rule.keep_tags)
    }
}

pub(super) struct Decision {
    pub(super) tag: Tag,
    pub(super) digest: Digest,
    pub(super) is_deleted: bool,
    pub(super) reason: String,
    /// `None` also where no rule covers it.
    pub(super) kept: Option<Box<Reason>>,
    /// An administrator's rule covers it, and an owner has made it immutable or keeps it in an image set.
    pub(super) overrides_owners: bool,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) at: LogIndex,
    pub(super) rules: Vec<Stored<RetentionRule>>,
    pub(super) decisions: Vec<Decision>,
    /// To delete, each with the time at which it lost its last tag.
    pub(super) untagged: Vec<(Digest, LogTime)>,
    /// An administrator's rule deletes those, so owners' image sets do not keep them.
    pub(super) untagged_overrides_owners: bool,
    /// Those among them that an owner's set names.
    pub(super) overruled_images: u64,
    /// What a rule would delete, and why it stays.
    pub(super) kept_images: Vec<String>,
    pub(super) freed: Freed,
}

#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) now: Now,
    /// Earlier pulls were not recorded.
    pub(super) pulls_known_since: Stamp,
}

/// Since the last pull of a manifest or of any that it lists: a node may pull a platform by its own digest.
fn idle_ms(view: &dyn MetadataView, name: &RepositoryName, digest: Digest, now: Now) -> Read<u64> {
    let mut idle_ms = u64::MAX;
    for (digest, ..) in
        query::closure(view, name, [digest], Attachments::None, usize::MAX)?.manifests
    {
        if let Some(pull) = resource::get::<Pulls>(view, &policy::image_name(name, &digest))? {
            idle_ms = idle_ms.min(now.age_ms(crate::pulls::stamp(pull.body)));
        }
    }
    Ok(idle_ms)
}

/// Why a rule keeps a tag, which is the `rank`th newest that it covers.
fn kept_by(
    view: &dyn MetadataView,
    name: &RepositoryName,
    rule: &RetentionRule,
    (tag, rank): (&Aged, u64),
    times: Times,
) -> Read<Option<String>> {
    let within = |what: &str, age_ms: u64, window_ms: u64| {
        let is_recent = window_ms > 0 && age_ms <= window_ms;
        is_recent.then(|| {
            format!(
                "{what} within {}",
                humantime::format_duration(Duration::from_millis(window_ms))
            )
        })
    };
    if rank <= rule.keep_last {
        return Ok(Some(format!("among the last {}", rule.keep_last)));
    } else if let Some(pattern) = rule
        .keep_tags
        .iter()
        .find(|pattern| glob_matches(pattern, tag.tag.as_str()))
    {
        return Ok(Some(format!("matches {pattern}")));
    }
    // Its pulls before it arrived here are unknown.
    let kept = within("pushed", tag.age_ms(times.now), rule.pushed_within_ms).or_else(|| {
        within(
            "pulled or pushed",
            times.now.age_ms(tag.arrived),
            rule.pulled_within_ms,
        )
    });
    if kept.is_some() || rule.pulled_within_ms == 0 {
        return Ok(kept);
    }
    Ok(within(
        "pulled or pushed",
        idle_ms(view, name, tag.record.digest, times.now)?,
        rule.pulled_within_ms,
    )
    .or_else(|| {
        within(
            "pulls have only been recorded",
            times.now.age_ms(times.pulls_known_since),
            rule.pulled_within_ms,
        )
    }))
}

impl Plan {
    /// The manifests of the deleted tags and the untagged images, each with whether its delete overrides owners.
    pub(super) fn roots(&self) -> Vec<(Digest, bool)> {
        let expired = self.decisions.iter().filter(|one| one.is_deleted);
        let untagged = self.untagged.iter();
        expired
            .map(|one| (one.digest, one.overrides_owners))
            .chain(untagged.map(|(digest, _)| (*digest, self.untagged_overrides_owners)))
            .collect()
    }

    /// A hash of what it deletes; `None` if that is nothing.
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

/// The side whose rules decide about a tag. Both keeping and deleting more would weaken an administrator's rule.
pub(super) fn deleter_of(rules: &[Stored<RetentionRule>], tag: &Tag) -> Deleter {
    Deleter::retention(
        rules
            .iter()
            .any(|rule| !rule.body.by_owner && covers(rule, tag)),
    )
}

/// The rules of that side that cover the tag.
pub(super) fn is_deciding(rule: &Stored<RetentionRule>, tag: &Tag, deleter: Deleter) -> bool {
    Deleter::retention(!rule.body.by_owner) == deleter && covers(rule, tag)
}

/// Decides about the tags of one repository, which must come newest first.
struct Judge<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    rules: &'a [Stored<RetentionRule>],
    reasons: &'a Reasons<'a>,
    times: Times,
    ranks: Vec<Ranking>,
    /// By manifest, the set that keeps it from owners' rules and from administrators'. Many tags may share one that many indexes list.
    sets: HashMap<Digest, [Option<Reason>; 2]>,
}

impl Judge<'_> {
    fn set_of(&mut self, digest: Digest, overrides_owners: bool) -> Read<Option<Reason>> {
        if !self.reasons.has_sets() {
            return Ok(None);
        }
        let sets = match self.sets.entry(digest) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(slot) => slot.insert([
                self.reasons
                    .protecting_digest(digest, Deleter::OwnerRetention)?,
                self.reasons
                    .protecting_digest(digest, Deleter::AdminRetention)?,
            ]),
        };
        Ok(sets[usize::from(overrides_owners)].clone())
    }

    /// Why the rules keep a tag, and why they would delete it otherwise.
    fn by_rules(
        &mut self,
        aged: &Aged,
        deleter: Deleter,
    ) -> Read<(Option<Reason>, Option<String>)> {
        let (view, name) = (self.view, self.name);
        if let Some((subject, _)) = aged.tag.attachment() {
            // The image may be in another repository, or on its way here, so only one that was deleted here counts.
            let is_purged = query::was_purged(view, name, &subject)?;
            let deleted = is_purged.then(|| "its image was deleted".to_owned());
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
                let condition = kept_by(view, name, &rule.body, (aged, rank), self.times)?;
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

    fn decide(&mut self, aged: Aged) -> Read<Decision> {
        let digest = aged.record.digest;
        let deleter = deleter_of(self.rules, &aged.tag);
        let protections = self.reasons.of_tag(&aged.tag)?;
        let mut overrides_owners = protections.iter().any(|reason| !reason.stops(deleter));
        let (by_rule, deleted) = self.by_rules(&aged, deleter)?;
        let kept = match protections.into_iter().find(|reason| reason.stops(deleter)) {
            Some(immutable @ Reason::Immutable { .. }) => Some(immutable),
            set => by_rule.or(set.filter(|_| deleted.is_some())),
        };
        let is_deleted = kept.is_none() && deleted.is_some();
        if is_deleted && deleter == Deleter::AdminRetention {
            overrides_owners |= self.set_of(digest, false)? != self.set_of(digest, true)?;
        }
        let reason = kept.as_ref().map(Reason::to_string).or(deleted);
        Ok(Decision {
            tag: aged.tag,
            digest,
            is_deleted,
            reason: reason.unwrap_or_else(|| proto::UNCOVERED.to_owned()),
            kept: kept.map(Box::new),
            overrides_owners,
        })
    }

    /// An image that a set names by digest outlasts its tags.
    fn leave_kept_images(&mut self, plan: &mut Plan) -> Read<()> {
        if !self.reasons.has_sets() {
            return Ok(());
        }
        let is_administered =
            |rule: &Stored<RetentionRule>| rule.body.untagged_ms > 0 && !rule.body.by_owner;
        plan.untagged_overrides_owners = self.rules.iter().any(is_administered);
        let mut kept = BTreeMap::new();
        for (digest, overrides_owners) in plan.roots() {
            kept.extend(
                self.set_of(digest, overrides_owners)?
                    .map(|set| (digest, set)),
            );
        }
        plan.untagged
            .retain(|(digest, _)| !kept.contains_key(digest));
        for (digest, _) in &plan.untagged {
            plan.overruled_images += u64::from(self.set_of(*digest, false)?.is_some());
        }
        let name = self.name;
        let stays = |(digest, set)| format!("{name}@{digest} stays, because it is {set}");
        plan.kept_images = kept.into_iter().map(stays).collect();
        Ok(())
    }
}

/// [`plan`] without the manifests and bytes that it frees.
pub(super) fn decide(view: &dyn MetadataView, name: &RepositoryName, times: Times) -> Read<Plan> {
    let rules = policy::matching::<Retentions>(view, name)?;
    let mut plan = Plan {
        at: view.applied(),
        ..Plan::default()
    };
    if rules.is_empty() {
        return Ok(plan);
    }
    let mut judge = Judge {
        view,
        name,
        rules: &rules,
        reasons: &Reasons::of(view, name)?,
        times,
        ranks: vec![Ranking::default(); rules.len()],
        sets: HashMap::new(),
    };
    for aged in age::newest_first(view, name, times.now.unix_ms)? {
        plan.decisions.push(judge.decide(aged)?);
    }
    plan.untagged = untagged(view, name, &rules, times)?;
    judge.leave_kept_images(&mut plan)?;
    Ok(Plan { rules, ..plan })
}

/// The rule that decides about untagged images: an administrator's, and then the one that waits longest.
pub(super) fn untagged_rule(rules: &[Stored<RetentionRule>]) -> Option<&Stored<RetentionRule>> {
    let all = rules.iter().filter(|rule| rule.body.untagged_ms > 0);
    all.max_by_key(|rule| (!rule.body.by_owner, rule.body.untagged_ms))
}

/// An image that is pulled by digest is in use, and stays.
fn untagged(
    view: &dyn MetadataView,
    name: &RepositoryName,
    rules: &[Stored<RetentionRule>],
    times: Times,
) -> Read<Vec<(Digest, LogTime)>> {
    let Some(period_ms) = untagged_rule(rules).map(|rule| rule.body.untagged_ms) else {
        return Ok(Vec::new());
    };
    let (now, mut old, mut doomed) = (query::time(view)?.0, Vec::new(), Vec::new());
    query::browse::each_manifest(view, name, |digest, record| {
        // A referrer's subject may be in another repository. Garbage collection takes those that have lost theirs.
        let since = record
            .unneeded_since
            .filter(|since| record.subject.is_none() && since.plus_ms(period_ms) < now);
        old.extend(since.map(|since| (digest, since)));
    })?;
    for (digest, since) in old {
        if idle_ms(view, name, digest, times.now)?.min(times.now.age_ms(times.pulls_known_since))
            > period_ms
        {
            doomed.push((digest, since));
        }
    }
    Ok(doomed)
}
