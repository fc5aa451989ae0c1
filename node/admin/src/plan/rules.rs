//! Computes how changes to rules and image sets affect the existing images.

use std::collections::{BTreeMap, BTreeSet};

use ::policy::retention::{Retentions, UNTAGGED};
use ::policy::scan::Scans;
use ::policy::signature::Signatures;
use access::kinds::Grants;
use metadata::command::ChangeResources;
use metadata::imageset::{self, ImageSets};
use metadata::key;
use metadata::pattern::RepositoryPattern;
use metadata::policy::{self, Immutables, Quotas};
use metadata::query::{self, browse};
use metadata::resource::{self, Kind as _};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag, glob_matches};

use super::expiry::Expiry;
use super::quotas::note_quota;
use super::{Action, Planner, Pulls, blocks, state_after};
use crate::{Governance, Result};

const KINDS: [&str; 6] = [
    ImageSets::NAME,
    Immutables::NAME,
    Quotas::NAME,
    Retentions::NAME,
    Scans::NAME,
    Signatures::NAME,
];
const TAGS_AT_ONCE: usize = 10_000;

/// Returns the kind and name of each changed rule, and whether the rule exists after the change.
fn rules(change: &ChangeResources) -> impl Iterator<Item = (&str, &str, bool)> {
    let puts = change
        .puts
        .iter()
        .map(|one| (one.kind.as_str(), one.name.as_str(), true));
    let deletes = change
        .deletes
        .iter()
        .map(|one| (one.kind.as_str(), one.name.as_str(), false));
    puts.chain(deletes)
        .filter(|(kind, ..)| KINDS.contains(kind))
}

/// Returns true if the change includes a rule, block or image set that [`note_rules`] must examine.
pub(crate) fn concerns_images(change: &ChangeResources) -> bool {
    rules(change).next().is_some() || blocks::changed(change).next().is_some()
}

pub(crate) fn each_tag(
    view: &dyn MetadataView,
    name: &RepositoryName,
    mut visit: impl FnMut(Tag, Digest),
) -> Result<()> {
    let mut after = None;
    loop {
        let (tags, next) =
            browse::tags(view, name, after.as_deref(), TAGS_AT_ONCE, |_| true)?.unwrap_or_default();
        tags.into_iter()
            .for_each(|(tag, record)| visit(tag, record.digest));
        after = next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// The kinds of policy that a change affects in one repository.
#[derive(Default)]
struct Touched {
    immutability: bool,
    retention: bool,
    sets: bool,
    pulls: bool,
}

/// Adds the effects of changed rules to the plan. Returns two sets of pulls to check: those affected immediately, and
/// those affected after the next retention run.
///
/// The deletions of the next retention run are listed only if `is_preview` is true, because computing them is as slow
/// as a retention dry run.
pub(crate) fn note_rules(
    view: &dyn MetadataView,
    governance: &Governance,
    change: &ChangeResources,
    (now_ms, is_preview): (u64, bool),
    planner: &mut Planner,
) -> Result<[Pulls; 2]> {
    let saved = state_after(view, change);
    let sets = rules(change).filter(|(kind, ..)| *kind == ImageSets::NAME);
    let (sets, mut members) = (
        BTreeSet::from_iter(sets.map(|(_, set, _)| set)),
        ChangeResources::default(),
    );
    for set in &sets {
        governance.cache.settle_set(&saved, set, &mut members)?;
    }
    let after = &state_after(&saved, &members);
    drop(members);
    blocks::note_blocks([view, after], change, planner)?;
    let mut pulls = Pulls::default();
    let mut expiry = Expiry::new([view, after], now_ms);
    for (name, one) in &touched([view, after], change, is_preview, planner)? {
        if one.immutability {
            note_immutability([view, after], name, planner)?;
        }
        if one.retention || one.sets || one.pulls {
            expiry.add(name)?;
        }
        if is_preview && (one.retention || one.sets) {
            expiry.forecast(name, one.retention, planner)?;
        }
        if one.pulls {
            pulls.add_repository(view, after, name)?;
        }
    }
    Ok([pulls, expiry.finish(&governance.policies, planner)?])
}

/// Returns the repositories that the changed rules and image sets affect. Also warns of each rule with a pattern that
/// matches nothing.
fn touched(
    [view, after]: [&dyn MetadataView; 2],
    change: &ChangeResources,
    is_preview: bool,
    planner: &mut Planner,
) -> Result<BTreeMap<RepositoryName, Touched>> {
    let mut touched = BTreeMap::<RepositoryName, Touched>::new();
    let mut granted = None;
    let quotas = change.puts.iter().filter(|put| put.kind == Quotas::NAME);
    let quotas = BTreeMap::from_iter(quotas.map(|put| (put.name.as_str(), put)));
    for (kind, rule, exists) in rules(change) {
        let names = if kind == ImageSets::NAME {
            let members = [
                imageset::members(view, rule)?,
                imageset::members(after, rule)?,
            ];
            let names = members
                .iter()
                .flatten()
                .flat_map(|one| RepositoryName::parse(&one.body.repository));
            Vec::from_iter(BTreeSet::from_iter(names))
        } else {
            let pattern: RepositoryPattern = policy::patterns(rule).0.parse()?;
            query::matching_repositories(view, &[pattern], None, usize::MAX)?
        };
        if exists && kind != ImageSets::NAME {
            // A rule for a new team matches no repository until the team's first push. If a grant has the same pattern
            // as the rule, assume that the pattern is not a typo.
            if names.is_empty() && granted.is_none() {
                granted = Some(granted_patterns(after)?);
            }
            let is_expected = names.is_empty()
                && granted
                    .as_ref()
                    .is_some_and(|all| all.contains(policy::patterns(rule).0));
            note_unmatched([view, after], (kind, rule), (&names, is_expected), planner)?;
        }
        if let Some(put) = quotas.get(rule).filter(|_| kind == Quotas::NAME) {
            note_quota([view, after], put, &names, is_preview, planner)?;
        }
        let frees = kind == Retentions::NAME || (kind == Immutables::NAME && !exists);
        for name in names {
            let one = touched.entry(name).or_default();
            one.immutability |= kind == Immutables::NAME;
            one.retention |= frees;
            one.sets |= kind == ImageSets::NAME;
            one.pulls |= kind == Scans::NAME || kind == Signatures::NAME;
        }
    }
    Ok(touched)
}

/// Returns the repository patterns of all grants, keeping only patterns that end in `/*`, as a team's patterns do.
fn granted_patterns(view: &dyn MetadataView) -> Result<BTreeSet<String>> {
    let patterns = resource::select::<Grants, _>(view, None, usize::MAX, |grant| {
        Some(grant.body.repositories).filter(|pattern| pattern.ends_with("/*"))
    })?;
    Ok(BTreeSet::from_iter(patterns))
}

fn note_immutability(
    [view, after]: [&dyn MetadataView; 2],
    name: &RepositoryName,
    planner: &mut Planner,
) -> Result<()> {
    let (before, after) = (
        policy::matching::<Immutables>(view, name)?,
        policy::matching::<Immutables>(after, name)?,
    );
    each_tag(view, name, |tag, _| {
        match (
            policy::immutable_by(&before, &tag),
            policy::immutable_by(&after, &tag),
        ) {
            (None, Some(_)) => planner.effect(Action::Protect, format!("{name}:{tag}"), ""),
            (Some(_), None) => planner.effect(Action::Unprotect, format!("{name}:{tag}"), ""),
            _ => {}
        }
    })
}

/// Adds a warning for each pattern of a rule that matches nothing. If the rule already had that pattern before the
/// change, it adds only a note, because the change does not make the problem worse.
fn note_unmatched(
    [view, after]: [&dyn MetadataView; 2],
    (kind, rule): (&str, &str),
    (names, is_expected_empty): (&[RepositoryName], bool),
    planner: &mut Planner,
) -> Result<()> {
    let phrases = unmatched(after, kind, rule, names)?;
    let is_stored = !phrases.is_empty() && view.get(&key::resource(kind, rule))?.is_some();
    let known = if is_stored {
        unmatched(view, kind, rule, names)?
    } else {
        Vec::new()
    };
    for (position, phrase) in phrases.into_iter().enumerate() {
        let text = format!("the {kind} rule {rule} {phrase}");
        // If the rule covers no repository, the phrase at position 0 reports that. It is only a note if the rule was
        // expected to cover nothing yet.
        if known.contains(&phrase) || (is_expected_empty && position == 0) {
            planner.note([text]);
        } else {
            planner.hint([text]);
        }
    }
    Ok(())
}

/// Returns a warning phrase for each of a rule's patterns that matches nothing. `names` are the repositories that the
/// rule covers.
fn unmatched(
    view: &dyn MetadataView,
    kind: &str,
    rule: &str,
    names: &[RepositoryName],
) -> Result<Vec<String>> {
    let (repositories, tags) = policy::patterns(rule);
    let kept = resource::get::<Retentions>(view, rule)?.filter(|_| kind == Retentions::NAME);
    let kept = kept.map(|stored| stored.body.keep_tags).unwrap_or_default();
    let own = (tags != "*" && tags != UNTAGGED).then_some(("covers", tags));
    let mut phrases = Vec::from_iter(
        names
            .is_empty()
            .then(|| format!("covers no repository{}", hint(repositories))),
    );
    for (verb, pattern) in own
        .into_iter()
        .chain(kept.iter().map(|pattern| ("keeps", pattern.as_str())))
    {
        let mut is_matched = names.is_empty() && !pattern.contains(".*");
        for name in names {
            // Ignore cosign's attachment tags, because a rule's tag pattern never covers them.
            let is_wanted = |tag: &str| {
                glob_matches(pattern, tag)
                    && Tag::parse(tag).is_ok_and(|tag| tag.attachment().is_none())
            };
            is_matched = is_matched
                || browse::tags(view, name, None, 1, is_wanted)?
                    .is_some_and(|(found, _)| !found.is_empty());
        }
        if !is_matched {
            let hint = if pattern.contains(".*") {
                hint(pattern)
            } else {
                String::new()
            };
            phrases.push(format!("{verb} no tag by the pattern {pattern}{hint}"));
        }
    }
    Ok(phrases)
}

/// Suggests a correction for a pattern that matches nothing. It recognizes two common mistakes: writing a regular
/// expression, and omitting `/*` after a namespace.
pub(crate) fn hint(pattern: &str) -> String {
    let meant = pattern.replace(".*", "*");
    // Do not suggest this for a pattern such as `*.*.*`, which is not a regular expression and would become `***`.
    if meant != pattern && !meant.contains("**") {
        format!("; patterns are not regular expressions, so you may mean {meant}")
    } else if pattern.contains('*') {
        String::new()
    } else {
        format!(
            "; for those under it, write {}/*",
            pattern.trim_end_matches('/')
        )
    }
}
