//! Warnings about changes to grants, groups and the keys that may sign snapshots.

use std::collections::{BTreeMap, BTreeSet};

use access::kinds::{Grants, Locks, Memberships};
use access::{AccessOptions, LoginSource, Name, Role, Rule, Subject};
use metadata::command::ChangeResources;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Kind as _};
use metadata::view::MetadataView;
use proto::resource as pb;

use super::{Changed, Compared, Comparison, Entry, Phrases, patterns};
use crate::accounts::{tokens, typos};
use crate::airgap::TrustedKeys;
use crate::plan::{Warning, harms, hints};
use crate::{Result, teams};

impl Compared for Grants {
    fn faults(entry: &Entry<'_, pb::Grant>) -> Result<Phrases> {
        let mistaken = patterns::lacks_star(entry.view, &entry.body.repositories)?;
        // Check for a pattern that can never match only if an owner created the grant. The `typos` module already does
        // this check for the grants of administrators.
        let impossible =
            || patterns::impossible(&entry.body.repositories).filter(|_| entry.body.by_owner);
        let fault = mistaken
            .or_else(impossible)
            .or(outranked(entry.view, entry.body)?);
        let is_idle = entry.body.by_owner
            && entry.body.role != "pull"
            && metadata::policy::scan_databases(entry.view)?.contains(&entry.body.repositories);
        let fault =
            fault.or_else(|| is_idle.then(|| format!("allows only pulls{}", access::GUARDED)));
        let is_for_pushes = ["create", "push"].contains(&entry.body.role.as_str());
        let unpushable =
            is_for_pushes.then(|| patterns::only_caches(entry.view, &entry.body.repositories));
        Ok(Vec::from_iter(fault.or(unpushable.transpose()?.flatten())))
    }

    fn losses(changed: &Changed<'_, pb::Grant>) -> Result<Vec<Warning>> {
        let Some(grant) = changed.removed() else {
            return Ok(Vec::new());
        };
        let [before, after] = changed.comparison.states;
        let made = is_ownership(grant).then(|| left_behind(&grant.subject));
        // Removing a grant has no effect if the subject also has a higher role. Warn about this only if the subject
        // already had the higher role before the change. Otherwise the change is a promotion, which removes the lower
        // role on purpose.
        let is_in_vain = outranked(before, grant)?.and(outranked(after, grant)?);
        Ok(hints(made.into_iter().chain(is_in_vain)))
    }
}

impl Compared for Memberships {
    fn faults(_: &Entry<'_, pb::Membership>) -> Result<Phrases> {
        Ok(Vec::new())
    }

    fn losses(changed: &Changed<'_, pb::Membership>) -> Result<Vec<Warning>> {
        if let Some(added) = changed.after {
            let team = tokens::team_of(changed.comparison.states[1], &added.member)?;
            return Ok(harms((!team.is_empty()).then(|| {
                format!("gives the group's grants to the owners of {team}, because they can create tokens for this robot")
            })));
        }
        let Some((membership, Ok(group))) =
            changed.before.map(|one| (one, Name::group(&one.group)))
        else {
            return Ok(Vec::new());
        };
        let grants = Grants::of(changed.comparison.states[0], &Subject::Group(group))?;
        let was_owner = grants.iter().any(|grant| is_ownership(&grant.body));
        Ok(hints(was_owner.then(|| left_behind(&membership.member))))
    }
}

impl Compared for TrustedKeys {
    fn faults(entry: &Entry<'_, pb::TrustedKey>) -> Result<Phrases> {
        patterns::faults(
            entry.view,
            entry.body.repositories.iter().map(String::as_str),
        )
    }

    fn losses(changed: &Changed<'_, pb::TrustedKey>) -> Result<Vec<Warning>> {
        let Some((old, new)) = changed.replaced() else {
            return Ok(Vec::new());
        };
        let mut warnings = hints((old.public_key != new.public_key).then(|| {
            "is replaced by another key, so snapshots that the old key signed can no longer be imported".to_owned()
        }));
        let is_new = |pattern: &&String| {
            let mut earlier = old.repositories.iter();
            !old.repositories.is_empty() && !earlier.any(|one| oci::glob_matches(one, pattern))
        };
        let added = new.repositories.iter().find(is_new);
        warnings
            .extend(changed.weakens(added.map(|pattern| format!("may now write to {pattern}"))));
        Ok(warnings)
    }
}

/// Returns true if LDAP or single sign-on can supply groups that the cluster does not know.
pub(super) fn has_foreign_groups(logins: &AccessOptions) -> bool {
    let sources = logins.login_sources();
    sources.contains(&LoginSource::Ldap) || sources.contains(&LoginSource::Oidc)
}

/// Returns warnings about likely typos in new grants and memberships. An unknown user is not an error, because users of
/// external login sources are only known once they log in.
pub(super) fn unknown_subjects(
    comparison: &Comparison<'_>,
    change: &ChangeResources,
) -> Result<Vec<String>> {
    let (view, logins) = (comparison.states[1], comparison.logins);
    let mut subjects = BTreeSet::new();
    for put in &change.puts {
        subjects.extend(match put.kind.as_str() {
            Grants::NAME => resource::get::<Grants>(view, &put.name)?.map(|one| one.body.subject),
            Memberships::NAME => {
                resource::get::<Memberships>(view, &put.name)?.map(|one| one.body.member)
            }
            _ => None,
        });
    }
    let mut warnings = typos::in_grants(view, change, has_foreign_groups(logins))?;
    for subject in subjects.iter().flat_map(|text| Subject::parse(text)) {
        warnings.extend(match &subject {
            _ if subject.created(view)?.is_some() => None,
            Subject::Robot(_) => Some(format!("{subject} does not exist yet")),
            Subject::User(name) if Subject::Robot(name.clone()).created(view)?.is_some() => Some(
                format!("{subject} is no local account; for the robot, write robot:{name}"),
            ),
            Subject::User(_) if logins.sources().is_empty() => {
                Some(format!("{subject} does not exist yet"))
            }
            Subject::User(name) if resource::get::<Locks>(view, name.as_str())?.is_some() => {
                Some(format!(
                    "{subject} was removed, and is locked out until `clusterctl user unlock {}`",
                    name.quoted()
                ))
            }
            _ => None,
        });
    }
    Ok(warnings)
}

fn is_ownership(grant: &pb::Grant) -> bool {
    Rule::of(grant).is_ok_and(|rule| rule.role == Role::Owner)
}

fn left_behind(owner: &str) -> String {
    format!(
        "ends, but the grants, robot tokens and webhooks that {owner} made stay; the audit log lists them"
    )
}

/// Returns a warning if the subject has a higher role on the same pattern. Adding or removing this grant then has no
/// effect.
fn outranked(view: &dyn MetadataView, grant: &pb::Grant) -> Result<Option<String>> {
    let Ok(rule) = Rule::of(grant) else {
        return Ok(None);
    };
    // Look up each higher role by name instead of listing the subject's grants, because a group may have a grant for
    // every team.
    for role in [
        Role::Admin,
        Role::Create,
        Role::Maintain,
        Role::Owner,
        Role::Push,
    ] {
        let higher = Rule {
            role,
            ..rule.clone()
        };
        if role > rule.role && resource::get::<Grants>(view, &higher.name())?.is_some() {
            let subject = &grant.subject;
            return Ok(Some(format!(
                "makes no difference, because {subject} also has the role {role} there"
            )));
        }
    }
    Ok(None)
}

/// Returns a warning for each new team whose robots and webhooks would get the same name prefix as another team's.
pub(super) fn shared_prefixes(
    view: &dyn MetadataView,
    change: &ChangeResources,
) -> Result<Vec<String>> {
    let mut new = Vec::new();
    for put in change.puts.iter().filter(|put| put.kind == Grants::NAME) {
        let grant = resource::get::<Grants>(view, &put.name)?.filter(|grant| !grant.body.by_owner);
        let rule = grant.and_then(|grant| Rule::of(&grant.body).ok());
        new.extend(rule.filter(|rule| rule.role == Role::Owner));
    }
    if new.is_empty() {
        return Ok(Vec::new());
    }
    let mut by_prefix = BTreeMap::<String, BTreeMap<String, RepositoryPattern>>::new();
    for team in teams::granted_teams(view)?.patterns {
        let same = by_prefix
            .entry(teams::name_prefix(team.as_str()))
            .or_default();
        same.insert(team.as_str().to_owned(), team);
    }
    let mut warnings = Vec::new();
    for rule in new {
        let pattern = rule.repositories.as_str();
        let prefix = teams::name_prefix(pattern);
        let others = by_prefix
            .get(&prefix)
            .into_iter()
            .flat_map(BTreeMap::values);
        for other in others.filter(|other| !other.overlaps(pattern)) {
            let own = Grants::of(view, &rule.subject)?;
            if own
                .iter()
                .all(|own| own.body.repositories != other.as_str())
            {
                let grant = rule.name();
                let other = other.as_str();
                warnings.push(format!("the grant {grant} shares the prefix {prefix} of robots and webhooks with the team {other}"));
                break;
            }
        }
    }
    Ok(warnings)
}
