//! Lists who has access to a repository.

use std::collections::BTreeMap;

use access::kinds::{Disabled, Grants, Memberships};
use access::{LoginSource, Rule, Subject};
use metadata::pattern::RepositoryPattern;
use metadata::resource;
use metadata::view::MetadataView;
use proto::admin::{HeldRole, RepositoryAccess};

use crate::{Admin, Principal, Result, blocking};

/// The maximum length of the list. A group may have any number of members.
const ROLES_MAX: usize = 10_000;

impl Admin {
    /// Returns every subject that has a role on a repository, or on any repository of a pattern. The members of a local
    /// group are listed too. The principal must own the repositories or be an administrator or an auditor.
    #[crate::boxed]
    pub async fn repository_access(
        &self,
        principal: &Principal,
        repositories: &str,
    ) -> Result<RepositoryAccess> {
        let authority = principal.visibility()?;
        let pattern: RepositoryPattern = repositories.parse()?;
        authority.require(repositories)?;
        self.read_unchecked(|_| Ok(())).await?;
        let admin = self.clone();
        blocking(move || admin.look(|view| admin.access_to(view, &pattern))).await
    }

    fn access_to(
        &self,
        view: &dyn MetadataView,
        pattern: &RepositoryPattern,
    ) -> Result<RepositoryAccess> {
        let mut access = RepositoryAccess {
            roles: held_roles(view, pattern, self.now_ms())?,
            notes: Vec::new(),
        };
        if access.roles.len() > ROLES_MAX {
            access.roles.truncate(ROLES_MAX);
            access
                .notes
                .push(format!("the list is truncated to {ROLES_MAX} entries"));
        }
        if !resource::is_login_required(view)? {
            let note = "authentication is off, so every client that a node serves may pull, push and delete";
            access.notes.push(note.to_owned());
        }
        let mut databases = metadata::policy::scan_databases(view)?.into_iter();
        access.notes.extend(databases.find(|name| pattern.overlaps(name)).map(|name| {
            format!(
                "{name} holds the scanner's database, so only administrators and their grants on that exact \
                 name allow more than pulls there"
            )
        }));
        let options = self.access.options();
        let sources = options.login_sources();
        let has_groups = access
            .roles
            .iter()
            .any(|one| one.subject.starts_with("group:"));
        if has_groups
            && (sources.contains(&LoginSource::Ldap) || sources.contains(&LoginSource::Oidc))
        {
            let note = "the members that a group has in LDAP or single sign-on are listed as of their last login";
            access.notes.push(note.to_owned());
        }
        access.notes.extend(
            options
                .htpasswd_role
                .map(|role| format!("every user of the htpasswd file also has the role {role}")),
        );
        Ok(access)
    }
}

/// Returns the roles on `pattern`. It stops adding members once the list is longer than `ROLES_MAX`.
fn held_roles(
    view: &dyn MetadataView,
    pattern: &RepositoryPattern,
    now_ms: u64,
) -> Result<Vec<HeldRole>> {
    let rules = resource::select::<Grants, _>(view, None, usize::MAX, |grant| {
        let rule = pattern
            .overlaps(&grant.body.repositories)
            .then(|| Rule::of(&grant.body));
        rule?.ok()
    })?;
    let held = |subject: String, rule: &Rule, through: String| HeldRole {
        subject,
        role: rule.role.to_string(),
        repositories: rule.repositories.as_str().to_owned(),
        through,
        is_disabled: false,
    };
    let mut roles = Vec::new();
    let mut of_groups = BTreeMap::<&str, Vec<&Rule>>::new();
    for rule in &rules {
        roles.push(held(rule.subject.to_string(), rule, String::new()));
        if let Subject::Group(group) = &rule.subject {
            of_groups.entry(group.as_str()).or_default().push(rule);
        }
    }
    if !of_groups.is_empty() {
        resource::select::<Memberships, _>(view, None, 1, |membership| {
            for rule in of_groups.get(membership.body.group.as_str())? {
                roles.push(held(
                    membership.body.member.clone(),
                    rule,
                    rule.subject.to_string(),
                ));
            }
            (roles.len() > ROLES_MAX).then_some(())
        })?;
        for user in crate::history::accounts::external_users(view, None, usize::MAX, now_ms)? {
            let rules = user
                .source_groups
                .iter()
                .filter_map(|group| of_groups.get(group.as_str()));
            for rule in rules
                .flatten()
                .take((ROLES_MAX + 1).saturating_sub(roles.len()))
            {
                roles.push(held(
                    format!("user:{}", user.name),
                    rule,
                    rule.subject.to_string(),
                ));
            }
        }
    }
    for role in &mut roles {
        role.is_disabled = resource::get::<Disabled>(view, &role.subject)?.is_some();
    }
    roles.sort_by(|a, b| a.subject.cmp(&b.subject));
    Ok(roles)
}
