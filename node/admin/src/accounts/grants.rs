//! Manages grants and local groups. Adding a grant or member that already exists has no effect.

use access::kinds::{Grants, Memberships};
use access::{Name, Subject};
use metadata::command::Command;
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::MetadataView;
use proto::resource as pb;

use crate::accounts::deletions;
use crate::change::Proposal;
use crate::{Admin, AdminError, Change, PAGE, Principal, Result};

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
}

/// Fails if the subject is a robot that does not exist. Documents skip this check, because they may create the robot
/// later.
fn require_robot(view: &dyn MetadataView, subject: &Subject) -> Result<()> {
    if matches!(subject, Subject::Robot(_)) && subject.created(view)?.is_none() {
        return Err(AdminError::NotFound(subject.to_string()));
    }
    Ok(())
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
