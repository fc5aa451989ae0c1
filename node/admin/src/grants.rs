//! Manages grants and local groups. Adding a grant or member that already exists has no effect.

use std::collections::{BTreeMap, BTreeSet};

use access::kinds::{Grants, Locks, Memberships};
use access::{LoginSource, Name, Role, Rule, Subject};
use metadata::command::{ChangeResources, Command};
use metadata::pattern::RepositoryPattern;
use metadata::query;
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource as pb;

use crate::accounts::deletions;
use crate::change::Proposal;
use crate::{Admin, AdminError, Change, PAGE, Principal, Result, plan, teams, typos};

impl Admin {
    /// Gives a subject a role on each of the patterns.
    #[crate::boxed]
    pub async fn add_grants(
        &self,
        principal: &Principal,
        subject: &str,
        role: &str,
        patterns: &[String],
    ) -> Result<Change> {
        self.change_grants(principal, Vec::new(), grants_of(subject, role, patterns)?)
            .await
    }

    /// Replaces a subject's role on a pattern by another, in one step.
    #[crate::boxed]
    pub async fn change_role(
        &self,
        principal: &Principal,
        subject: &str,
        pattern: &str,
        [from, to]: [&str; 2],
    ) -> Result<Change> {
        let (old, new) = (
            Grants::parse(subject, from, pattern)?,
            Grants::parse(subject, to, pattern)?,
        );
        self.change_grants(
            principal,
            Vec::from_iter((old.role != new.role).then_some(old)),
            vec![new],
        )
        .await
    }

    async fn change_grants(
        &self,
        principal: &Principal,
        removed: Vec<pb::Grant>,
        added: Vec<pb::Grant>,
    ) -> Result<Change> {
        added.iter().try_for_each(Grants::check_new)?;
        let authority = principal.authority()?;
        self.change_unchecked(principal, |view| {
            let mut plan = Proposal::default();
            for mut grant in added.iter().cloned() {
                let name = Grants::name(&grant);
                authority.admit::<Grants>(view, &name, &mut grant)?;
                require_robot(view, &Subject::parse(&grant.subject)?)?;
                add_missing::<Grants>(view, &name, grant, &mut plan)?;
            }
            authority
                .check_room::<Grants>(view, plan.commands.len().saturating_sub(removed.len()))?;
            for grant in &removed {
                let described = format!(
                    "a grant of {} on {} to {}",
                    grant.role, grant.repositories, grant.subject
                );
                authority.require(&grant.repositories)?;
                let stored = authority.managed::<Grants>(view, &Grants::name(grant), described)?;
                plan.commands
                    .push(resource::delete_stored::<Grants>(&stored));
            }
            let is_replacement = !added.is_empty() && !removed.is_empty();
            Ok(plan
                .merged()
                .filter(|_| is_replacement)
                .map_or(plan, |both| vec![Command::ChangeResources(both)].into()))
        })
        .await
    }

    /// Returns one page of the grants that the principal may see, starting after the name `after`.
    #[crate::boxed]
    pub async fn grants(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<Stored<pb::Grant>>> {
        let authority = principal.visibility()?;
        self.read_unchecked(|view| authority.list::<Grants>(view, after, PAGE))
            .await
    }

    /// Removes grants. The subject, role and pattern must be exactly those with which each grant was added.
    #[crate::boxed]
    pub async fn remove_grants(
        &self,
        principal: &Principal,
        subject: &str,
        role: &str,
        patterns: &[String],
    ) -> Result<Change> {
        self.change_grants(principal, grants_of(subject, role, patterns)?, Vec::new())
            .await
    }

    /// Adds robots, or users from any login source, to a local group. A group exists as long as it has members.
    #[crate::boxed]
    pub async fn add_members(
        &self,
        principal: &Principal,
        group: &str,
        members: &[String],
    ) -> Result<Change> {
        let group = group_name(group)?;
        self.change(principal, |view| {
            let mut plan = Proposal::default();
            for member in members {
                let member = Subject::account(member)?;
                require_robot(view, &member)?;
                let body = pb::Membership {
                    member: member.to_string(),
                    group: group.to_string(),
                };
                add_missing::<Memberships>(
                    view,
                    &Memberships::name(&member, &group),
                    body,
                    &mut plan,
                )?;
            }
            Ok(plan)
        })
        .await
    }

    /// Removes members from a group. If `members` is empty, removes the whole group and its grants.
    #[crate::boxed]
    pub async fn remove_members(
        &self,
        principal: &Principal,
        group: &str,
        members: &[String],
    ) -> Result<Change> {
        let group = group_name(group)?;
        let subject = Subject::Group(group.clone());
        self.change(principal, |view| {
            let mut plan = Proposal::default();
            for member in members {
                let member = Subject::account(member)?;
                let described = format!("the membership of {member} in {subject}");
                remove_existing::<Memberships>(
                    view,
                    &Memberships::name(&member, &group),
                    described,
                    &mut plan,
                )?;
            }
            if members.is_empty() {
                plan.commands = deletions::<Grants>(view, &subject.prefix(), |grant| {
                    grant.subject == subject.to_string()
                })?;
                plan.commands
                    .extend(deletions::<Memberships>(view, "", |body| {
                        body.group == group.as_str()
                    })?);
            }
            if plan.commands.is_empty() {
                return Err(AdminError::NotFound(subject.to_string()));
            }
            Ok(plan)
        })
        .await
    }

    /// Returns warnings about likely typos in new grants and memberships. An unknown user is not an error, because
    /// users of external login sources are only known once they log in.
    pub(crate) fn unknown_subjects(
        &self,
        view: &dyn MetadataView,
        change: &ChangeResources,
    ) -> Result<Vec<String>> {
        let mut subjects = BTreeSet::new();
        for put in &change.puts {
            subjects.extend(match put.kind.as_str() {
                Grants::NAME => {
                    resource::get::<Grants>(view, &put.name)?.map(|one| one.body.subject)
                }
                Memberships::NAME => {
                    resource::get::<Memberships>(view, &put.name)?.map(|one| one.body.member)
                }
                _ => None,
            });
        }
        let sources = self.access.options().login_sources();
        let has_foreign_groups =
            sources.contains(&LoginSource::Ldap) || sources.contains(&LoginSource::Oidc);
        let mut warnings = typos::in_grants(view, change, has_foreign_groups)?;
        for subject in subjects.iter().flat_map(|text| Subject::parse(text)) {
            warnings.extend(match &subject {
                _ if subject.created(view)?.is_some() => None,
                Subject::Robot(_) => Some(format!("{subject} does not exist yet")),
                Subject::User(name) if Subject::Robot(name.clone()).created(view)?.is_some() => {
                    Some(format!("{subject} is no local account; for the robot, write robot:{name}"))
                }
                Subject::User(_) if self.access.options().sources().is_empty() => Some(format!("{subject} does not exist yet")),
                Subject::User(name) if resource::get::<Locks>(view, name.as_str())?.is_some() => {
                    Some(format!("{subject} was removed, and is locked out until `clusterctl user unlock {}`", name.quoted()))
                }
                _ => None,
            });
        }
        Ok(warnings)
    }
}

/// Fails if the subject is a robot that does not exist. Documents skip this check, because they may create the robot
/// later.
fn require_robot(view: &dyn MetadataView, subject: &Subject) -> Result<()> {
    if matches!(subject, Subject::Robot(_)) && subject.created(view)?.is_none() {
        return Err(AdminError::NotFound(subject.to_string()));
    }
    Ok(())
}

pub(crate) fn is_ownership(grant: &pb::Grant) -> bool {
    Rule::of(grant).is_ok_and(|rule| rule.role == Role::Owner)
}

pub(crate) fn left_behind(owner: &str) -> String {
    format!(
        "ends, but the grants, robot tokens and webhooks that {owner} made stay; the audit log lists them"
    )
}

/// Returns a warning if the pattern matches no repository and looks like a mistake, such as `team` instead of `team/*`.
/// A pattern that is only unused so far gets no warning.
pub(crate) fn lacks_star(
    view: &dyn MetadataView,
    pattern: &str,
) -> std::result::Result<Option<String>, ViewError> {
    let first = |text: &str| {
        query::matching_repositories(
            view,
            &Vec::from_iter(RepositoryPattern::parse(text)),
            None,
            1,
        )
    };
    let meant = if pattern.contains('*') {
        pattern.replace(".*", "*")
    } else {
        format!("{}/*", pattern.trim_end_matches('/'))
    };
    let is_mistaken = meant != pattern
        && first(pattern)?.is_empty()
        && (pattern.ends_with('/') || !first(&meant)?.is_empty());
    Ok(is_mistaken.then(|| format!("covers no repository by {pattern}{}", plan::hint(pattern))))
}

/// Returns a warning if a new grant has a mistaken pattern or is redundant.
pub(crate) fn warning(
    view: &dyn MetadataView,
    grant: &pb::Grant,
) -> std::result::Result<Option<String>, ViewError> {
    Ok(lacks_star(view, &grant.repositories)?.or(outranked(view, grant)?))
}

/// Returns a warning if the subject has a higher role on the same pattern. Adding or removing this grant then has no
/// effect.
pub(crate) fn outranked(
    view: &dyn MetadataView,
    grant: &pb::Grant,
) -> std::result::Result<Option<String>, ViewError> {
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
pub(crate) fn shared_prefixes(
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

pub(crate) fn group_name(text: &str) -> std::result::Result<Name, Invalid> {
    let is_prefixed = text
        .get(..6)
        .is_some_and(|start| start.eq_ignore_ascii_case("group:"));
    Name::group(if is_prefixed { &text[6..] } else { text })
}

fn grants_of(subject: &str, role: &str, patterns: &[String]) -> Result<Vec<pb::Grant>> {
    patterns
        .iter()
        .map(|pattern| Ok(Grants::parse(subject, role, pattern)?))
        .collect()
}

fn add_missing<K: Kind>(
    view: &dyn MetadataView,
    name: &str,
    body: K::Body,
    plan: &mut Proposal,
) -> Result<()> {
    if resource::get::<K>(view, name)?.is_none() {
        plan.commands.push(resource::put::<K>(name, body, None)?);
    }
    Ok(())
}

fn remove_existing<K: Kind>(
    view: &dyn MetadataView,
    name: &str,
    described: String,
    plan: &mut Proposal,
) -> Result<()> {
    resource::get::<K>(view, name)?.ok_or(AdminError::NotFound(described))?;
    plan.commands.push(resource::delete::<K>(name, None));
    Ok(())
}
