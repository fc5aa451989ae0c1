//! Which tags of a repository the rules delete: a function of the state and a given time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use metadata::age::{Now, Stamp};
use metadata::ids::{LogIndex, LogTime};
use metadata::imageset::Keepers;
use metadata::policy::{self, Immutables, Pulls};
use metadata::query::{self, Attachments};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Algorithm, Digest, Hasher, RepositoryName, Tag, glob_matches};
use proto::resource::RetentionRule;

use super::age::{self, Aged, Ranking};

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
    /// What a rule would delete, and why it stays.
    pub(super) kept_images: Vec<String>,
    pub(super) freed: Freed,
}

#[derive(Default)]
pub(super) struct Freed {
    /// The untagged images, and what only the deleted tags need.
    pub(super) manifests: Vec<Digest>,
    /// Indexes among them, each with a platform that keeps a tag.
    pub(super) unlisted: Vec<(Digest, Digest)>,
    pub(super) bytes: u64,
    /// Of their blobs that other images still need.
    pub(super) shared_bytes: u64,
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

/// [`plan`] without the manifests and bytes that it frees.
pub(super) fn decide(view: &dyn MetadataView, name: &RepositoryName, times: Times) -> Read<Plan> {
    let (rules, immutable) = (
        policy::matching::<Retentions>(view, name)?,
        policy::matching::<Immutables>(view, name)?,
    );
    let tags = if rules.is_empty() {
        Vec::new()
    } else {
        age::newest_first(view, name, times.now.unix_ms)?
    };
    let (mut ranks, mut decisions) = (vec![Ranking::default(); rules.len()], Vec::new());
    let binding = Vec::from_iter(immutable.iter().filter(|rule| !rule.body.by_owner).cloned());
    let keepers = Keepers::of(view, name)?;
    for aged in tags {
        let tag = &aged.tag;
        let covers = |rule: &Stored<RetentionRule>| {
            glob_matches(policy::patterns(&rule.name).1, tag.as_str())
        };
        // Both keeping and deleting more would weaken an administrator's rule.
        let is_administered = rules.iter().any(|rule| !rule.body.by_owner && covers(rule));
        let locks = [&immutable, &binding][usize::from(is_administered)];
        let lock = policy::immutable_by(locks, tag);
        let mut kept = lock.map(|rule| format!("immutable by the rule {rule}"));
        let mut deleted = None;
        if let Some((subject, _)) = tag.attachment() {
            // While its image can be restored, so must its signature be.
            if query::references(view, name, &subject)?.is_some() {
                kept = Some("belongs to an image".to_owned());
            }
            // The image may be in another repository, or on its way here, so only one that was deleted here counts.
            deleted = query::was_purged(view, name, &subject)?
                .then(|| "its image was deleted".to_owned());
        } else {
            let covering = rules.iter().zip(&mut ranks);
            for (rule, ranking) in
                covering.filter(|(rule, _)| covers(rule) && rule.body.by_owner != is_administered)
            {
                let rank = ranking.next(&aged);
                if kept.is_none() {
                    kept = kept_by(view, name, &rule.body, (&aged, rank), times)?;
                }
                deleted.get_or_insert_with(|| format!("not kept by the rule {}", rule.name));
            }
        }
        let mut overrides_owners =
            is_administered && policy::immutable_by(&immutable, tag).is_some();
        if kept.is_none() && deleted.is_some() {
            kept = kept_by_set(keepers, is_administered, &aged, &mut overrides_owners)?;
        }
        decisions.push(Decision {
            overrides_owners,
            digest: aged.record.digest,
            tag: aged.tag,
            is_deleted: kept.is_none() && deleted.is_some(),
            reason: kept
                .or(deleted)
                .unwrap_or_else(|| proto::UNCOVERED.to_owned()),
        });
    }
    let mut plan = Plan {
        at: view.applied(),
        untagged: untagged(view, name, &rules, times)?,
        rules,
        decisions,
        ..Plan::default()
    };
    leave_kept_images(&mut plan, name, keepers)?;
    Ok(plan)
}

/// Owners' sets yield to an administrator's rule.
fn kept_by_set(
    keepers: Keepers<'_>,
    is_administered: bool,
    aged: &age::Aged,
    overrides_owners: &mut bool,
) -> Read<Option<String>> {
    let (binding, digest) = (keepers.with_owners(!is_administered), aged.record.digest);
    let set = binding.tag(&aged.tag)?;
    *overrides_owners |=
        keepers.tag(&aged.tag)? != set || keepers.digest(digest)? != binding.digest(digest)?;
    Ok(set.map(|set| format!("in the image set {set}")))
}

/// An image that a set names by digest outlasts its tags.
fn leave_kept_images(plan: &mut Plan, name: &RepositoryName, keepers: Keepers<'_>) -> Read<()> {
    if keepers.is_empty() {
        return Ok(());
    }
    let overrides_owners = plan
        .rules
        .iter()
        .any(|rule| rule.body.untagged_ms > 0 && !rule.body.by_owner);
    let expired = plan
        .decisions
        .iter()
        .filter(|one| one.is_deleted)
        .map(|one| (one.digest, one.overrides_owners));
    let mut kept = BTreeMap::new();
    for (digest, overrides_owners) in expired.chain(
        plan.untagged
            .iter()
            .map(|(digest, _)| (*digest, overrides_owners)),
    ) {
        kept.extend(
            keepers
                .with_owners(!overrides_owners)
                .digest(digest)?
                .map(|set| (digest, set)),
        );
    }
    plan.untagged
        .retain(|(digest, _)| !kept.contains_key(digest));
    plan.untagged_overrides_owners = overrides_owners;
    plan.kept_images = kept
        .iter()
        .map(|(digest, set)| format!("{name}@{digest} stays, because it is in the image set {set}"))
        .collect();
    Ok(())
}

/// An image that is pulled by digest is in use, and stays.
fn untagged(
    view: &dyn MetadataView,
    name: &RepositoryName,
    rules: &[Stored<RetentionRule>],
    times: Times,
) -> Read<Vec<(Digest, LogTime)>> {
    let periods = rules
        .iter()
        .filter(|rule| rule.body.untagged_ms > 0)
        .map(|rule| (!rule.body.by_owner, rule.body.untagged_ms));
    let Some((_, period_ms)) = periods.max() else {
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

/// Follows what apply will do: something goes once everything that names it has gone.
fn freed(view: &dyn MetadataView, name: &RepositoryName, plan: &Plan) -> Read<Freed> {
    let (decisions, keepers) = (&plan.decisions, Keepers::of(view, name)?);
    let kept: HashSet<Digest> = decisions
        .iter()
        .filter(|one| !one.is_deleted)
        .map(|one| one.digest)
        .collect();
    let expired = decisions
        .iter()
        .filter(|one| one.is_deleted)
        .map(|one| (one.digest, one.overrides_owners));
    let mut pending = Vec::from_iter(
        expired.chain(
            plan.untagged
                .iter()
                .map(|(digest, _)| (*digest, plan.untagged_overrides_owners)),
        ),
    );
    let (mut gone, mut released, mut freed) = (
        HashSet::new(),
        HashMap::<Digest, usize>::new(),
        Freed::default(),
    );
    while let Some((digest, overrides_owners)) = pending.pop() {
        let is_named = keepers
            .with_owners(!overrides_owners)
            .digest(digest)?
            .is_some()
            || query::referencing(view, name, &digest, usize::MAX)?
                .iter()
                .any(|index| !gone.contains(index));
        if !kept.contains(&digest) && !is_named && gone.insert(digest) {
            let references = query::references(view, name, &digest)?.unwrap_or_default();
            let staying = references
                .manifests
                .iter()
                .filter(|listed| kept.contains(listed));
            freed
                .unlisted
                .extend(staying.map(|listed| (digest, *listed)));
            freed.manifests.push(digest);
            pending.extend(
                references
                    .manifests
                    .into_iter()
                    .map(|listed| (listed, overrides_owners)),
            );
            HashSet::<Digest>::from_iter(references.blobs)
                .into_iter()
                .for_each(|blob| *released.entry(blob).or_default() += 1);
        }
    }
    for (digest, count) in released {
        let size_bytes = query::blob(view, &digest)?.map_or(0, |blob| blob.size_bytes);
        if query::referencing(view, name, &digest, count + 1)?.len() <= count
            && !query::is_linked_by(view, &digest, |other| other != name)?
        {
            freed.bytes += size_bytes;
        } else {
            freed.shared_bytes += size_bytes;
        }
    }
    Ok(freed)
}
