//! Prevents logged-in administrators from removing the last administrator. Requests with operator credentials need no
//! account, so they only get a warning.

use std::collections::BTreeSet;

use access::kinds::{Disabled, Grants, Locks, Memberships, Robots, Tokens, Users};
use access::{Name, Role, Rule, Subject, TokenLimit};
use metadata::command::{ChangeResources, Command};
use metadata::resource::{self, ABSENT, Kind, SINGLETON};
use metadata::view::MetadataView;
use proto::resource::AdminGuard;

use crate::change::Proposal;
use crate::{Admin, AdminError, Principal, Result, plan};

metadata::plain_kind! {
    Guard(AdminGuard) = "admin-guard",
    const IS_BOOKKEEPING: bool = true;
}

const RELEVANT: [&str; 6] = [
    Grants::NAME,
    Memberships::NAME,
    Users::NAME,
    Robots::NAME,
    Tokens::NAME,
    Locks::NAME,
];

impl Admin {
    /// Rejects a change that would leave the cluster without an administrator.
    ///
    /// A change that removes any administrator is merged into one log entry that also updates a guard resource. Two
    /// such entries conflict, so two administrators cannot remove each other concurrently.
    pub(crate) fn keep_an_admin(
        &self,
        view: &dyn MetadataView,
        principal: &Principal,
        plan: &mut Proposal,
    ) -> Result<()> {
        let Some(mut change) = principal
            .authorize()
            .is_ok()
            .then(|| merged(plan))
            .flatten()
        else {
            return Ok(());
        };
        let after = plan::state_after(view, &change);
        let left = self.admins(view, &after)?;
        if self.admins(view, view)?.is_subset(&left) {
            return Ok(());
        } else if principal.session().is_none() {
            let is_locked_out = left.is_empty() && resource::is_login_required(view)?;
            plan.hint(is_locked_out.then(|| {
                "this removes the last administrator, so only an operator's credentials can then administer the cluster".to_owned()
            }));
            return Ok(());
        } else if left.is_empty() {
            return Err(AdminError::Precondition(
                "this would remove the last administrator; first give somebody else the role admin on *, or use an operator's credentials".to_owned(),
            ));
        }
        let seen = resource::get::<Guard>(view, SINGLETON)?.map_or(ABSENT, |guard| guard.revision);
        change.puts.push(resource::put_command::<Guard>(
            SINGLETON,
            AdminGuard {},
            Some(seen),
        )?);
        (plan.commands, plan.last) = (Vec::new(), Some(Command::ChangeResources(change)));
        Ok(())
    }

    /// Returns the subjects that can log in as an administrator in the state `view`. `before` is the state before the
    /// change being checked.
    fn admins(
        &self,
        before: &dyn MetadataView,
        view: &dyn MetadataView,
    ) -> Result<BTreeSet<Subject>> {
        let (options, in_file) = (self.access.options(), self.access.htpasswd_users());
        let has_directory = options.ldap.is_some() || options.sso.is_some();
        let (mut named, mut admins) = (BTreeSet::new(), BTreeSet::new());
        for grant in resource::list::<Grants>(view, "", None, usize::MAX)? {
            match Rule::of(&grant.body)
                .ok()
                .filter(|rule| rule.role == Role::Admin && rule.repositories.matches_all())
                .map(|rule| rule.subject)
            {
                // A group without local members may be an LDAP or OIDC group, whose members cannot be listed. The group
                // itself then counts as an administrator.
                Some(Subject::Group(group))
                    if has_directory && members(before, &group)?.is_empty() =>
                {
                    admins.insert(Subject::Group(group));
                }
                Some(Subject::Group(group)) => named.extend(members(view, &group)?),
                Some(Subject::Authenticated) => {
                    let users = resource::list::<Users>(view, "", None, usize::MAX)?;
                    let users = users.iter().flat_map(|user| Name::account(&user.name));
                    named.extend(users.chain(in_file.clone()).map(Subject::User));
                    admins.extend(has_directory.then_some(Subject::Authenticated));
                }
                subject => named.extend(subject),
            }
        }
        for user in in_file.iter().cloned().map(Subject::User) {
            if options.htpasswd_role == Some(Role::Admin) && user.created(view)?.is_none() {
                named.insert(user);
            }
        }
        for subject in named {
            let can_log_in = match &subject {
                _ if subject.is_disabled(view)? => false,
                Subject::User(_) if subject.created(view)?.is_some() => true,
                Subject::User(name) => {
                    (has_directory || options.certificate_login || in_file.contains(name))
                        && resource::get::<Locks>(view, name.as_str())?.is_none()
                }
                Subject::Robot(name) => has_credentials(view, &subject, name, self.now_ms())?,
                Subject::Anonymous | Subject::Authenticated | Subject::Group(_) => false,
            };
            admins.extend(can_log_in.then_some(subject));
        }
        Ok(admins)
    }
}

/// Merges the proposal into one command. Returns `None` if the proposal cannot remove anyone's login or role.
fn merged(plan: &Proposal) -> Option<ChangeResources> {
    let all = plan.merged()?;
    let deletes = all
        .deletes
        .iter()
        .any(|delete| RELEVANT.contains(&delete.kind.as_str()));
    // Writes can also remove access: a new local user shadows an htpasswd user of the same name, and an updated robot
    // may lose its OIDC issuer.
    let hides = all.puts.iter().any(|put| {
        [Disabled::NAME, Locks::NAME, Users::NAME, Robots::NAME].contains(&put.kind.as_str())
    });
    (deletes || hides).then_some(all)
}

fn members(view: &dyn MetadataView, group: &Name) -> Result<Vec<Subject>> {
    let all = resource::list::<Memberships>(view, "", None, usize::MAX)?;
    let own = all.iter().filter(|one| one.body.group == group.as_str());
    Ok(own
        .flat_map(|one| Subject::account(&one.body.member))
        .collect())
}

fn has_credentials(
    view: &dyn MetadataView,
    robot: &Subject,
    name: &Name,
    now_ms: u64,
) -> Result<bool> {
    let Some(stored) = resource::get::<Robots>(view, name.as_str())? else {
        return Ok(false);
    };
    let owner = robot.to_string();
    let tokens = resource::list::<Tokens>(view, "", None, usize::MAX)?;
    Ok(stored.body.oidc.is_some()
        || tokens.iter().any(|token| {
            token.body.owner == owner
                && TokenLimit::of(&token.body) == Ok(None)
                && !(1..=now_ms).contains(&token.body.expires_unix_ms)
        }))
}
