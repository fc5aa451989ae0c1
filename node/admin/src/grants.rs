//! Grants and local groups. Adding what exists changes nothing.

use access::kinds::{Grants, Locks, Memberships, Robots};
use access::{Name, Role, Rule, Subject};
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource as pb;

use crate::accounts::deletions;
use crate::change::Plan;
use crate::{Admin, AdminError, Change, PAGE, Principal, Result, teams};

impl Admin {
    /// Gives a subject a role on each of the patterns.
    pub async fn add_grants(
        &self,
        principal: &Principal,
        subject: &str,
        role: &str,
        patterns: &[String],
    ) -> Result<Change> {
        let (rules, subject) = (rules(subject, role, patterns)?, Subject::parse(subject)?);
        rules.iter().try_for_each(Rule::check_new)?;
        let authority = principal.authority()?;
        self.change_unchecked(principal, |view| {
            let mut plan = Plan::default();
            for rule in &rules {
                let mut grant = rule.grant();
                authority.admit::<Grants>(view, &rule.name(), &mut grant)?;
                plan.warnings
                    .extend(warning(view, &grant)?.map(|text| format!("the grant {text}")));
                add_missing::<Grants>(view, &rule.name(), grant, &mut plan)?;
            }
            authority.check_room::<Grants>(view, plan.commands.len())?;
            self.check_known(view, &subject, &mut plan)?;
            Ok(plan)
        })
        .await
    }

    /// A page of the grants that the principal sees, after the name `after`.
    pub async fn grants(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<Stored<pb::Grant>>> {
        let authority = principal.authority()?;
        self.read_unchecked(|view| authority.list::<Grants>(view, after, PAGE))
            .await
    }

    /// Removes grants, each named as it was added.
    pub async fn remove_grants(
        &self,
        principal: &Principal,
        subject: &str,
        role: &str,
        patterns: &[String],
    ) -> Result<Change> {
        let (rules, authority) = (rules(subject, role, patterns)?, principal.authority()?);
        self.change_unchecked(principal, |view| {
            let mut plan = Plan::default();
            for rule in rules {
                let described = format!(
                    "a grant of {} on {} to {}",
                    rule.role,
                    rule.repositories.as_str(),
                    rule.subject
                );
                authority.require(rule.repositories.as_str())?;
                let stored = authority.managed::<Grants>(view, &rule.name(), described)?;
                plan.commands
                    .push(resource::delete_stored::<Grants>(&stored));
                plan.warnings
                    .extend((rule.role == Role::Owner).then(|| left_behind(&rule.subject)));
            }
            Ok(plan)
        })
        .await
    }

    /// Adds users of any source, and robots, to a local group. A group exists while it has members.
    pub async fn add_members(
        &self,
        principal: &Principal,
        group: &str,
        members: &[String],
    ) -> Result<Change> {
        let group = group_name(group)?;
        self.change(principal, |view| {
            let mut plan = Plan::default();
            for member in members {
                let member = Subject::account(member)?;
                self.check_known(view, &member, &mut plan)?;
                let team = crate::tokens::team_of(view, &member.to_string())?;
                plan.warnings
                    .extend((!team.is_empty()).then(|| serves_owners(&team, &member)));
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

    /// Removes members from a group. Without members it removes the whole group and its grants.
    pub async fn remove_members(
        &self,
        principal: &Principal,
        group: &str,
        members: &[String],
    ) -> Result<Change> {
        let group = group_name(group)?;
        let subject = Subject::Group(group.clone());
        self.change(principal, |view| {
            let mut plan = Plan::default();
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

    /// Catches typing errors. A user may come from a source that only knows them at login.
    fn check_known(
        &self,
        view: &dyn MetadataView,
        subject: &Subject,
        plan: &mut Plan,
    ) -> Result<()> {
        match (subject, subject.created(view)?) {
            (Subject::Robot(_), None) => return Err(AdminError::NotFound(subject.to_string())),
            (Subject::User(name), None)
                if Subject::Robot(name.clone()).created(view)?.is_some() =>
            {
                plan.warnings.push(format!(
                    "{subject} is no local account; for the robot, write robot:{name}"
                ));
            }
            (Subject::User(_), None) if self.access.options().sources().is_empty() => {
                plan.warnings.push(format!("{subject} does not exist yet"));
            }
            (Subject::User(name), None)
                if resource::get::<Locks>(view, name.as_str())?.is_some() =>
            {
                plan.warnings.push(format!(
                    "{subject} was removed, and is locked out until `clusterctl user unlock {name}`"
                ));
            }
            _ => {}
        }
        Ok(())
    }
}

fn left_behind(owner: &Subject) -> String {
    format!(
        "the grants, robot tokens and webhooks that {owner} made stay; the audit log lists them"
    )
}

fn serves_owners(team: &str, robot: &Subject) -> String {
    format!("the owners of {team} make the tokens of {robot}, and so get the group's grants")
}

/// What whoever adds the grant should know.
pub(crate) fn warning(
    view: &dyn MetadataView,
    grant: &pb::Grant,
) -> std::result::Result<Option<String>, ViewError> {
    Ok(beyond_team(view, grant)?.or(shared_prefix(view, grant)?))
}

fn shared_prefix(
    view: &dyn MetadataView,
    grant: &pb::Grant,
) -> std::result::Result<Option<String>, ViewError> {
    let Some(rule) = Rule::of(grant)
        .ok()
        .filter(|rule| rule.role == Role::Owner && !grant.by_owner)
    else {
        return Ok(None);
    };
    let prefix = teams::name_prefix(&grant.repositories);
    let own = Grants::of(view, &rule.subject)?;
    let other = teams::granted_teams(view)?.into_iter().find(|other| {
        !other.overlaps(&grant.repositories)
            && teams::name_prefix(other.as_str()) == prefix
            && own
                .iter()
                .all(|own| own.body.repositories != other.as_str())
    });
    Ok(other.map(|other| {
        format!(
            "shares the prefix {prefix} of robots and webhooks with the team {}",
            other.as_str()
        )
    }))
}

/// The warning for a grant that lets a team's robot out of its pattern.
fn beyond_team(
    view: &dyn MetadataView,
    grant: &pb::Grant,
) -> std::result::Result<Option<String>, ViewError> {
    let Ok(Subject::Robot(name)) = Subject::parse(&grant.subject) else {
        return Ok(None);
    };
    let team = resource::get::<Robots>(view, name.as_str())?
        .and_then(|robot| RepositoryPattern::parse(&robot.body.team));
    let team = team.filter(|team| !team.contains(&grant.repositories));
    Ok(team
        .map(|_| format!("reaches beyond the team of robot:{name}, whose owners make its tokens")))
}

fn group_name(text: &str) -> Result<Name> {
    Ok(Name::group(text.strip_prefix("group:").unwrap_or(text))?)
}

fn rules(subject: &str, role: &str, patterns: &[String]) -> Result<Vec<Rule>> {
    patterns
        .iter()
        .map(|pattern| Ok(Rule::parse(subject, role, pattern)?))
        .collect()
}

fn add_missing<K: Kind>(
    view: &dyn MetadataView,
    name: &str,
    body: K::Body,
    plan: &mut Plan,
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
    plan: &mut Plan,
) -> Result<()> {
    resource::get::<K>(view, name)?.ok_or(AdminError::NotFound(described))?;
    plan.commands.push(resource::delete::<K>(name, None));
    Ok(())
}
