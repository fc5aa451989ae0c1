//! Warns when a change to permissions gives access to more people than it appears to.

use std::collections::{BTreeMap, BTreeSet};

use access::kinds::{Grants, Memberships, Robots};
use access::{AUDITOR, Name, Permissions, Role, Rule, Subject};
use metadata::command::ChangeResources;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Kind as _};
use metadata::view::MetadataView;

use super::Comparison;
use crate::plan::Planner;
use crate::teams::Authority;
use crate::{AdminError, Result};

/// The accounts that gain permissions through a change.
#[derive(Default)]
struct Gains {
    robots: BTreeSet<String>,
    /// True if a group gains permissions. All robots must then be checked, since any of them may be a member.
    is_for_a_group: bool,
    /// The new owners, each with the repository patterns that they will own.
    owners: BTreeMap<Subject, Vec<RepositoryPattern>>,
}

impl Gains {
    fn add(&mut self, subject: &Subject, rule: Option<&Rule>) {
        match subject {
            Subject::Robot(name) => self.robots.extend([name.to_string()]),
            Subject::Group(_) => self.is_for_a_group = true,
            _ => {}
        }
        if let Some(rule) = rule.filter(|rule| rule.role == Role::Owner) {
            let patterns = self.owners.entry(subject.clone()).or_default();
            patterns.push(rule.repositories.clone());
        }
    }
}

/// Adds warnings if the change gives anonymous clients write access, or lets a team's owners use a robot's tokens to
/// reach repositories outside the team.
pub(super) fn note_access(
    comparison: &Comparison<'_>,
    authority: &Authority,
    change: &ChangeResources,
    planner: &mut Planner,
) -> Result<()> {
    let [view, after] = comparison.states;
    let mut gains = Gains::default();
    let mut ownerships = BTreeMap::new();
    for put in &change.puts {
        if put.kind == Robots::NAME {
            gains.robots.insert(put.name.clone());
        } else if put.kind == Grants::NAME
            && resource::get::<Grants>(view, &put.name)?.is_none()
            && let Some(grant) = resource::get::<Grants>(after, &put.name)?
        {
            let (subject, rule) = (
                Subject::parse(&grant.body.subject)?,
                Rule::of(&grant.body).ok(),
            );
            planner.warn(comparison.weakens(rule.as_ref().and_then(anonymous_write)));
            if subject == Subject::Authenticated && grant.body.role == AUDITOR {
                let name = &put.name;
                planner.warn(comparison.weakens([format!(
                    "the grant {name} lets every account read the audit log and all settings"
                )]));
            }
            if let Some(rule) = rule
                .as_ref()
                .filter(|rule| subject == Subject::Authenticated && rule.role >= Role::Owner)
            {
                let (name, role) = (&put.name, rule.role);
                planner.warn(comparison.weakens([format!(
                    "the grant {name} gives every account the role {role}"
                )]));
            }
            gains.add(&subject, rule.as_ref());
        } else if put.kind == Memberships::NAME
            && let Some(membership) = resource::get::<Memberships>(after, &put.name)?
        {
            let member = Subject::parse(&membership.body.member)?;
            let group = Subject::Group(Name::group(&membership.body.group)?);
            gains.add(&member, None);
            if !ownerships.contains_key(&group) {
                let rules = Grants::of(after, &group)?
                    .into_iter()
                    .flat_map(|grant| Rule::of(&grant.body));
                ownerships.insert(
                    group.clone(),
                    Vec::from_iter(rules.filter(|rule| rule.role == Role::Owner)),
                );
            }
            for rule in &ownerships[&group] {
                gains.add(&member, Some(rule));
            }
        }
    }
    // Look for remaining roles only if the change does nothing but remove grants. Grants are also deleted when an
    // account is removed, but a removed account cannot have any role left.
    if change.puts.is_empty() && change.deletes.iter().all(|one| one.kind == Grants::NAME) {
        for delete in &change.deletes {
            planner.note(remaining_role([view, after], &delete.name)?);
        }
    }
    note_robots([view, after], authority, gains, planner)
}

/// Returns a note if the subject of a removed grant keeps the role through a group or a wider pattern.
fn remaining_role([view, after]: [&dyn MetadataView; 2], grant: &str) -> Result<Option<String>> {
    let stored = resource::get::<Grants>(view, grant)?;
    let Some(removed) = stored.and_then(|stored| Rule::of(&stored.body).ok()) else {
        return Ok(None);
    };
    let permissions = Permissions::load(after, &removed.subject, &[])?;
    let covering = permissions.covering(removed.repositories.as_str());
    // Skip a higher role of the same subject on the same pattern, because that case has its own warning.
    let remaining = covering
        .filter(|rule| rule.role >= removed.role)
        .find(|rule| rule.subject != removed.subject || rule.repositories != removed.repositories);
    Ok(remaining.map(|rule| {
        format!(
            "{} still has the role {} on these repositories, because {} has the role {} on {}",
            removed.subject,
            removed.role,
            rule.subject,
            rule.role,
            rule.repositories.as_str()
        )
    }))
}

fn anonymous_write(rule: &Rule) -> Option<String> {
    let action = match rule.role {
        _ if rule.subject != Subject::Anonymous => return None,
        Role::Pull => return None,
        Role::Create => "push new tags",
        Role::Push => "push and overwrite tags",
        Role::Maintain | Role::Owner | Role::Admin => "push, overwrite and delete images",
    };
    let pattern = rule.repositories.as_str();
    Some(format!(
        "the grant {} lets anybody who reaches the registry {action} in {pattern}, without a login",
        rule.name()
    ))
}

/// Returns a robot's team and the robot's grants on repositories outside that team, or `None` if it has no team. Grants
/// that apply to every account are ignored, because they give the team's owners no extra access.
fn beyond_team(
    view: &dyn MetadataView,
    robot: &str,
) -> Result<Option<(RepositoryPattern, BTreeMap<String, Rule>)>> {
    let stored = resource::get::<Robots>(view, robot)?;
    let Some(team) = stored.and_then(|stored| RepositoryPattern::parse(&stored.body.team)) else {
        return Ok(None);
    };
    let permissions = Permissions::load(view, &Subject::Robot(Name::account(robot)?), &[])?;
    let beyond = permissions.rules().filter(|rule| {
        matches!(rule.subject, Subject::Robot(_) | Subject::Group(_))
            && !team.contains(rule.repositories.as_str())
    });
    let beyond = beyond.map(|rule| (rule.name(), rule.clone())).collect();
    Ok(Some((team, beyond)))
}

/// Returns true if the robot belongs to a team and has the role `auditor`. Returns false if all authenticated accounts
/// have that role anyway.
fn is_team_auditor(view: &dyn MetadataView, robot: &str) -> Result<bool> {
    let is_auditor = |subject: Subject| {
        Ok::<_, AdminError>(Permissions::load(view, &subject, &[])?.is_auditor())
    };
    let stored = resource::get::<Robots>(view, robot)?;
    Ok(stored.is_some_and(|stored| !stored.body.team.is_empty())
        && is_auditor(Subject::Robot(Name::account(robot)?))?
        && !is_auditor(Subject::Authenticated)?)
}

fn note_robots(
    [view, after]: [&dyn MetadataView; 2],
    authority: &Authority,
    mut gains: Gains,
    planner: &mut Planner,
) -> Result<()> {
    if gains.is_for_a_group || !gains.owners.is_empty() {
        let in_teams = resource::select::<Robots, _>(after, None, usize::MAX, |robot| {
            (!robot.body.team.is_empty()).then_some(robot.name)
        });
        gains.robots.extend(in_teams?);
    }
    let mut by_team = BTreeMap::<String, Vec<(&String, Rule)>>::new();
    for robot in &gains.robots {
        if is_team_auditor(after, robot)? && !is_team_auditor(view, robot)? {
            planner.harm([format!(
                "robot:{robot} becomes an {AUDITOR}, so the owners of its team can create tokens that read the audit log and all settings"
            )]);
        }
        let Some((team, beyond)) =
            beyond_team(after, robot)?.filter(|(_, beyond)| !beyond.is_empty())
        else {
            continue;
        };
        let earlier = beyond_team(view, robot)?.filter(|(earlier, _)| *earlier == team);
        for (name, rule) in beyond {
            if earlier
                .as_ref()
                .is_some_and(|(_, had)| had.contains_key(&name))
            {
                by_team
                    .entry(team.as_str().to_owned())
                    .or_default()
                    .push((robot, rule));
            } else if authority.owns(team.as_str()) {
                let grant = shown(authority, &rule);
                planner.harm([format!(
                    "{grant} reaches beyond the team of robot:{robot}, whose owners make its tokens"
                )]);
            }
        }
    }
    for (owner, patterns) in gains.owners.iter().filter(|_| !by_team.is_empty()) {
        let held = Permissions::load(view, owner, &[])?;
        let given = Permissions::load(after, owner, &[])?;
        let holds = |rule: &Rule| {
            given
                .covering(rule.repositories.as_str())
                .any(|own| own.role >= rule.role)
        };
        for pattern in patterns {
            let teams = by_team.range(pattern.prefix().to_owned()..);
            let teams = teams.take_while(|(team, _)| team.starts_with(pattern.prefix()));
            let new = teams
                .filter(|(team, _)| pattern.contains(team) && !held.covering(team).any(Rule::owns));
            if let Some((robot, rule)) = new
                .flat_map(|(_, robots)| robots)
                .find(|(_, rule)| !holds(rule))
            {
                let grant = shown(authority, rule);
                planner.harm([format!("{owner} can then make tokens of robot:{robot}, which has {grant} beyond its team")]);
            }
        }
    }
    Ok(())
}

/// Describes a grant for a warning. The name is omitted unless the caller owns the grant's repositories, so that owners
/// do not learn other teams' patterns.
fn shown(authority: &Authority, rule: &Rule) -> String {
    if authority.owns(rule.repositories.as_str()) {
        format!("the grant {}", rule.name())
    } else {
        "a grant".to_owned()
    }
}
