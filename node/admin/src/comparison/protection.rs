//! Warnings about changes to the rules that protect images from deletion, and to the rules that refuse pulls.

use std::collections::{BTreeMap, BTreeSet};

use ::policy::block::Blocks;
use ::policy::retention::{Retentions, UNTAGGED, in_use_ms};
use ::policy::scan::{self, Scans};
use ::policy::signature::Signatures;
use access::Subject;
use access::kinds::Memberships;
use input::show_duration;
use metadata::command::ChangeResources;
use metadata::policy::{self, Immutables, Quotas};
use metadata::resource::{self, Kind};
use metadata::view::{MetadataView, ViewError};
use proto::resource::{
    AllowedFinding, Block, ImmutableRule, Quota, RetentionRule, ScanRule, SignatureRule,
};

use super::permissions::has_foreign_groups;
use super::{Changed, Compared, Entry, Field, Phrases, first_added, loses, patterns};
use crate::Result;
use crate::plan::{Warning, harms, hints};
use crate::teams::overlapping;

/// Returns a warning if a rule uses the pattern `all`. The UI of version 0.2.0 suggested it, but it only matches the
/// literal name "all".
fn all_warning(name: &str) -> Option<String> {
    let (repositories, tags) = policy::patterns(name);
    let what = if repositories == "all" {
        "repository"
    } else {
        "tag"
    };
    (repositories == "all" || tags.eq_ignore_ascii_case("all"))
        .then(|| format!("covers only the {what} named all; * matches every {what}"))
}

/// Returns a warning if an owner's retention rule overlaps an administrator's, which takes precedence.
pub(crate) fn overruled(
    view: &dyn MetadataView,
    name: &str,
    by_owner: bool,
) -> std::result::Result<Option<String>, ViewError> {
    let first = if by_owner {
        overlapping::<Retentions>(view, name, false)?
    } else {
        None
    };
    Ok(first.map(|rule| {
        format!("yields to the administrator's retention rule {rule} where both apply")
    }))
}

/// Returns true if the change removes a rule, but another rule covers all of its repositories afterwards and passes
/// `is_as_strict`. This happens when a user widens a rule's pattern in a file.
fn is_superseded<K: Kind>(
    changed: &Changed<'_, K::Body>,
    is_as_strict: impl Fn(&K::Body, &K::Body) -> bool,
) -> Result<bool> {
    let Some(removed) = changed.removed() else {
        return Ok(false);
    };
    let wider =
        policy::find_overlapping::<K>(changed.comparison.states[1], changed.name, |other| {
            oci::glob_matches(&other.name, changed.name) && is_as_strict(removed, &other.body)
        })?;
    Ok(wider.is_some())
}

/// Returns true if every subject that `new` exempts was already exempted by `old`. An empty list exempts everybody who
/// may push.
fn exempts_no_more(old: &[String], new: &[String]) -> bool {
    old.is_empty() || (!new.is_empty() && first_added(old, new).is_none())
}

impl Compared for Immutables {
    fn faults(entry: &Entry<'_, ImmutableRule>) -> Result<Phrases> {
        Ok(Vec::from_iter(all_warning(entry.name)))
    }

    fn losses(changed: &Changed<'_, ImmutableRule>) -> Result<Vec<Warning>> {
        if changed.removed().is_none() {
            return Ok(Vec::new());
        }
        let (repositories, tags) = policy::patterns(changed.name);
        let after = changed.comparison.states[1];
        let wider = policy::find_overlapping::<Immutables>(after, repositories, |other| {
            let (other_repositories, other_tags) = policy::patterns(&other.name);
            oci::glob_matches(other_repositories, repositories)
                && oci::glob_matches(other_tags, tags)
        })?;
        Ok(changed.weakens(
            wider
                .is_none()
                .then(|| "no longer protects its tags".to_owned()),
        ))
    }
}

impl Compared for Quotas {
    // Quotas that are full or match no repository are reported by `plan::rules`, not here.
    fn faults(_: &Entry<'_, Quota>) -> Result<Phrases> {
        Ok(Vec::new())
    }

    fn losses(changed: &Changed<'_, Quota>) -> Result<Vec<Warning>> {
        if is_superseded::<Quotas>(changed, |old, new| new.limit_bytes <= old.limit_bytes)? {
            return Ok(Vec::new());
        }
        Ok(changed.weakens(
            changed
                .removed()
                .map(|_| "no longer limits its repositories".to_owned()),
        ))
    }
}

impl Compared for Blocks {
    fn faults(entry: &Entry<'_, Block>) -> Result<Phrases> {
        patterns::faults(entry.view, [policy::patterns(entry.name).0])
    }

    fn losses(changed: &Changed<'_, Block>) -> Result<Vec<Warning>> {
        Ok(changed.weakens(
            changed
                .removed()
                .map(|_| "no longer refuses pulls of its digest".to_owned()),
        ))
    }
}

impl Compared for Retentions {
    fn faults(entry: &Entry<'_, RetentionRule>) -> Result<Phrases> {
        let Entry {
            view,
            name,
            body: rule,
            ..
        } = *entry;
        if (1..3_600_000).contains(&rule.untagged_ms) {
            let text = "may delete the platforms of a push or import that is still running; allow at least 1h";
            return Ok(vec![text.to_owned()]);
        }
        let tags = policy::patterns(name).1;
        if let Some(kept) = rule
            .keep_tags
            .iter()
            .find(|kept| !oci::globs_overlap(tags, kept))
        {
            return Ok(vec![format!(
                "can never keep a tag by the pattern {kept}, because the rule covers only the tags {tags}"
            )]);
        }
        if !rule.by_owner
            && let Some(owners) = overlapping::<Retentions>(view, name, true)?
        {
            return Ok(vec![format!(
                "overrides rules set by team owners, such as the rule {owners}, and may delete images that \
                 those rules keep"
            )]);
        }
        Ok(Vec::from_iter(all_warning(name).or(overruled(
            view,
            name,
            rule.by_owner,
        )?)))
    }

    fn losses(changed: &Changed<'_, RetentionRule>) -> Result<Vec<Warning>> {
        if let Some(after) = changed.after {
            let less = changed.before.and_then(|before| keeps_less(before, after));
            return Ok(changed.weakens(less));
        }
        let Some(removed) = changed.removed() else {
            return Ok(Vec::new());
        };
        let (repositories, tags) = policy::patterns(changed.name);
        let after = changed.comparison.states[1];
        let other = policy::find_overlapping::<Retentions>(after, repositories, |other| {
            let other_tags = policy::patterns(&other.name).1;
            oci::globs_overlap(tags, other_tags)
                && (tags == UNTAGGED) == (other_tags == UNTAGGED)
                && (other.body.by_owner || !removed.by_owner)
        })?;
        Ok(harms(other.map(|_| {
            "no longer keeps what another rule may delete".to_owned()
        })))
    }
}

fn keeps_less(before: &RetentionRule, after: &RetentionRule) -> Option<String> {
    let lowered = [
        ("keep_last", after.keep_last < before.keep_last),
        (
            "pushed_within",
            after.pushed_within_ms < before.pushed_within_ms,
        ),
        (
            "pulled_within",
            after.pulled_within_ms < before.pulled_within_ms
                || in_use_ms(after) < in_use_ms(before),
        ),
        (
            "keep_tags",
            first_added(&after.keep_tags, &before.keep_tags).is_some(),
        ),
        ("untagged", after.untagged_ms < before.untagged_ms),
    ];
    let keys = lowered
        .into_iter()
        .filter_map(|(key, is_lowered)| is_lowered.then_some(key));
    let keys = Vec::from_iter(keys);
    (!keys.is_empty()).then(|| format!("keeps less than before, by {}", keys.join(" and ")))
}

/// Returns the faults of a rule's list of exempt subjects.
fn exempt_faults<B>(entry: &Entry<'_, B>, exempt: &[String]) -> Result<Phrases> {
    let (view, logins) = (entry.view, entry.comparison.logins);
    let is_open = !resource::is_login_required(view)?;
    if is_open && !exempt.is_empty() {
        return Ok(vec!["exempts nobody until authentication is on".to_owned()]);
    }
    let mut phrases = Vec::new();
    for text in exempt {
        let problem = match Subject::parse(text) {
            _ if text.starts_with("external:") => logins
                .token_server
                .is_none()
                .then(|| "but no token server is configured".to_owned()),
            Ok(Subject::Authenticated) => {
                Some("so every account can pull refused images".to_owned())
            }
            Ok(Subject::Group(group)) if !has_foreign_groups(logins) => {
                let first = resource::select::<Memberships, _>(view, None, 1, |one| {
                    (one.body.group == group.as_str()).then_some(())
                })?;
                first.is_empty().then(|| "which has no members".to_owned())
            }
            Ok(account) if account.created(view)?.is_some() => None,
            Ok(Subject::User(name)) if Subject::Robot(name.clone()).created(view)?.is_some() => {
                Some(format!(
                    "which is not a local account; if you mean the robot, write robot:{name}"
                ))
            }
            Ok(Subject::User(_)) if !logins.sources().is_empty() => None,
            Ok(Subject::User(_) | Subject::Robot(_)) => Some("which does not exist".to_owned()),
            _ => None,
        };
        phrases.extend(problem.map(|problem| format!("exempts {text}, {problem}")));
    }
    Ok(phrases)
}

/// Returns a warning phrase if a rule exempts an additional subject.
fn exempts_more(before: &[String], after: &[String]) -> Option<String> {
    let added = first_added(before, after)?;
    Some(format!(
        "now lets {added} pull the images that the rule refuses"
    ))
}

/// Returns true if `id` cannot be the ID of a finding. IDs must match in full, so an ID with a wildcard is malformed too.
fn is_malformed_id(id: &str) -> bool {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "-:._/".contains(character);
    let upper = id.to_uppercase();
    let is_broken_cve = upper.strip_prefix("CVE").is_some_and(|rest| {
        let is_number = |text: &str| text.parse::<u64>().is_ok();
        !matches!(Vec::from_iter(rest.split('-'))[..], ["", year, number] if year.len() == 4 && is_number(year) && is_number(number))
    });
    is_broken_cve
        || !id.chars().all(is_plain)
        || !id.starts_with(|first: char| first.is_ascii_alphabetic())
}

impl Compared for Scans {
    fn faults(entry: &Entry<'_, ScanRule>) -> Result<Phrases> {
        let (rule, mut phrases) = (entry.body, Vec::new());
        if rule.block.is_some() {
            phrases = exempt_faults(entry, &rule.exempt)?;
        } else if rule.ignores_unfixed {
            phrases.push("blocks nothing, so ignore_unfixed has no effect".to_owned());
        }
        for AllowedFinding { id, until_unix_ms } in &rule.allowed {
            if is_malformed_id(id) {
                phrases.push(format!(
                    "allows {id}, which is not a valid finding ID; give a complete ID, such as CVE-2026-1234"
                ));
            } else if *until_unix_ms <= entry.comparison.now_ms {
                phrases.push(format!("has an allowance for {id} that has expired"));
            }
        }
        Ok(phrases)
    }

    fn losses(changed: &Changed<'_, ScanRule>) -> Result<Vec<Warning>> {
        let now_ms = changed.comparison.now_ms;
        if is_superseded::<Scans>(changed, |old, new| scans_as_strictly(old, new, now_ms))? {
            return Ok(Vec::new());
        }
        let [was, is] =
            [changed.before, changed.after].map(|rule| rule.and_then(|rule| rule.block));
        let unblocked = was.filter(|was| is.is_none_or(|is| is > *was));
        let mut phrases = Vec::from_iter(unblocked.map(|severity| {
            format!(
                "no longer blocks images with {} findings",
                scan::severity_name(severity)
            )
        }));
        let Some((before, after)) = changed.replaced() else {
            let is_unscanned = changed.removed().is_some() && phrases.is_empty();
            phrases.extend(is_unscanned.then(|| "no longer scans its repositories".to_owned()));
            return Ok(changed.weakens(phrases));
        };
        if let Some(interval_ms) =
            scan::rescan_ms(before).filter(|_| scans_less_often(before, after))
        {
            phrases.push(format!(
                "now rescans less often than every {}",
                show_duration(interval_ms)
            ));
        }
        if was.is_some() && is.is_some() {
            phrases.extend(allows_more(before, after, now_ms));
            phrases.extend(exempts_more(&before.exempt, &after.exempt));
        }
        let allow = Field {
            kind: Scans::NAME,
            name: changed.name.to_owned(),
            key: "allow".to_owned(),
        };
        let is_omitted =
            after.allowed.is_empty() && !changed.comparison.intent.cleared.contains(&allow);
        let mut warnings = changed.weakens(phrases);
        if is_omitted && before.allowed.iter().any(|one| one.until_unix_ms > now_ms) {
            warnings.extend(hints(loses(&["allow"])));
        }
        Ok(warnings)
    }
}

fn scans_less_often(old: &ScanRule, new: &ScanRule) -> bool {
    let [old, new] = [old, new].map(|rule| scan::rescan_ms(rule).unwrap_or(u64::MAX));
    new > old
}

/// Returns true if `new` scans at least as often as `old`, and refuses every pull that `old` refuses.
fn scans_as_strictly(old: &ScanRule, new: &ScanRule, now_ms: u64) -> bool {
    let blocks_as_much = old.block.is_none_or(|least| {
        new.block.is_some_and(|severity| severity <= least)
            && allows_more(old, new, now_ms).is_empty()
            && exempts_no_more(&old.exempt, &new.exempt)
    });
    blocks_as_much && !scans_less_often(old, new) && (old.by_owner || !new.by_owner)
}

/// Returns a warning phrase for each vulnerability that a blocking scan rule allows after the change, but did not allow
/// before, or not for as long.
fn allows_more(before: &ScanRule, after: &ScanRule, now_ms: u64) -> Phrases {
    let is_new = |one: &&AllowedFinding| {
        let same = before
            .allowed
            .iter()
            .filter(|old| old.id.eq_ignore_ascii_case(&one.id));
        one.until_unix_ms > same.map(|old| old.until_unix_ms).fold(now_ms, u64::max)
    };
    let ids = BTreeSet::from_iter(after.allowed.iter().filter(is_new).map(|one| &one.id));
    let mut phrases = Vec::from_iter(
        ids.into_iter()
            .map(|id| format!("has a new or longer allowance for {id}")),
    );
    if after.ignores_unfixed && !before.ignores_unfixed {
        phrases.push("no longer blocks images because of findings that have no fix".to_owned());
    }
    phrases
}

impl Compared for Signatures {
    fn faults(entry: &Entry<'_, SignatureRule>) -> Result<Phrases> {
        if entry.body.is_required {
            exempt_faults(entry, &entry.body.exempt)
        } else {
            Ok(Vec::new())
        }
    }

    fn losses(changed: &Changed<'_, SignatureRule>) -> Result<Vec<Warning>> {
        let is_as_strict = |old: &SignatureRule, new: &SignatureRule| {
            new.is_required
                && first_added(&keys(old), &keys(new)).is_none()
                && exempts_no_more(&old.exempt, &new.exempt)
                && (old.by_owner || !new.by_owner)
        };
        if is_superseded::<Signatures>(changed, is_as_strict)? {
            return Ok(Vec::new());
        }
        let [before, after] =
            [changed.before, changed.after].map(|rule| rule.filter(|rule| rule.is_required));
        Ok(changed.weakens(match (before, after) {
            (None, _) => Vec::new(),
            (Some(_), None) => {
                vec!["no longer requires a signature, so unsigned images can be pulled".to_owned()]
            }
            (Some(before), Some(after)) => {
                let has_new_key = first_added(&keys(before), &keys(after)).is_some();
                let trusts = has_new_key.then(|| {
                    "now accepts signatures by a key that it did not trust before".to_owned()
                });
                trusts
                    .into_iter()
                    .chain(exempts_more(&before.exempt, &after.exempt))
                    .collect()
            }
        }))
    }
}

/// Returns the Base64 text of each key or certificate of a rule, without line breaks.
fn keys(rule: &SignatureRule) -> Vec<String> {
    let blocks = rule.keys_pem.split("-----BEGIN").skip(1);
    let bodies = blocks.filter_map(|block| block.split("-----").nth(1));
    bodies
        .map(|body| body.split_whitespace().collect())
        .collect()
}

/// Returns a warning for each rule that exempts a group to which the change adds a member.
pub(super) fn exempt_members(
    [before, after]: [&dyn MetadataView; 2],
    change: &ChangeResources,
) -> Result<Vec<String>> {
    let mut joining = BTreeMap::new();
    for put in change
        .puts
        .iter()
        .filter(|put| put.kind == Memberships::NAME)
    {
        let membership = resource::get::<Memberships>(after, &put.name)?;
        joining
            .extend(membership.map(|one| (format!("group:{}", one.body.group), one.body.member)));
    }
    if joining.is_empty() {
        return Ok(Vec::new());
    }
    let warning = |kind: &str, name: &str, exempt: &[String]| {
        let (group, member) = exempt
            .iter()
            .find_map(|subject| joining.get_key_value(subject))?;
        Some(format!(
            "the {kind} rule {name} exempts {group}, so {member} can now pull the images that the rule refuses"
        ))
    };
    let mut warnings = resource::select::<Scans, _>(before, None, usize::MAX, |rule| {
        rule.body
            .block
            .and_then(|_| warning(Scans::NAME, &rule.name, &rule.body.exempt))
    })?;
    warnings.extend(resource::select::<Signatures, _>(
        before,
        None,
        usize::MAX,
        |rule| {
            warning(Signatures::NAME, &rule.name, &rule.body.exempt)
                .filter(|_| rule.body.is_required)
        },
    )?);
    Ok(warnings)
}
