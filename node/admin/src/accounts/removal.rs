//! Removes users and robots together with all their credentials and permissions.

use access::kinds::{
    Disabled, Grants, Locks, Memberships, Removals, Robots, SsoIdentities, Tokens, Users,
};
use access::{LoginSource, Name, Subject};
use metadata::command::{ChangeResources, Command, DeleteResource};
use metadata::resource::{self, ABSENT, Kind as _};
use metadata::view::MetadataView;
use policy::scan::Scans;
use policy::signature::Signatures;

use crate::accounts::deletions;
use crate::change::Proposal;
use crate::documents::Changes;
use crate::plan::{Warning, state_after};
use crate::teams::Authority;
use crate::{Admin, AdminError, Change, ClusterSources, Principal, Result};

impl Admin {
    /// Removes a user or robot with their grants, memberships and tokens, so that a later account of the same name
    /// inherits nothing.
    ///
    /// A user's sessions are ended for all login sources. If an external login source may still accept the user, the
    /// name is also locked.
    #[crate::boxed]
    pub async fn remove_account(&self, principal: &Principal, account: &str) -> Result<Change> {
        let authority = principal.authority()?;
        let account = Subject::account(account)?;
        authority.require_delegated(
            matches!(account, Subject::Robot(_)),
            format_args!("remove {account}"),
        )?;
        let sources = match account {
            Subject::User(_) => self.cluster_sources(principal).await?,
            _ => ClusterSources::default(),
        };
        self.change_unchecked(principal, |view| {
            let (owner, prefix) = (account.to_string(), account.prefix());
            let mut plan = Proposal::from(deletions::<Grants>(view, &prefix, |_| true)?);
            plan.commands
                .extend(deletions::<Memberships>(view, &prefix, |_| true)?);
            plan.commands
                .extend(deletions::<Tokens>(view, "", |token| token.owner == owner)?);
            match (&account, account.created(view)?) {
                (Subject::User(name), created) => {
                    self.plan_user_removal(view, name, created.is_some(), &sources, &mut plan)?
                }
                (Subject::Robot(name), created) if created.is_some() || !authority.is_admin() => {
                    let robot = authority.managed::<Robots>(view, name.as_str(), owner.clone())?;
                    plan.last = Some(resource::delete_stored::<Robots>(&robot));
                }
                _ if plan.commands.is_empty() => return Err(AdminError::NotFound(owner)),
                _ => {}
            }
            if account.is_disabled(view)? {
                plan.hint([format!(
                    "the name {owner} stays disabled until it is enabled"
                )]);
            }
            plan.hint(exemptions(view, &authority, &owner)?);
            Ok(plan)
        })
        .await
    }

    /// Checks that the accounts being disabled exist, so that a typo does not leave the real account enabled unnoticed.
    /// In a file, an unknown account is only a warning, because the file may be applied to a new cluster.
    /// An unknown user is also only a warning if an external login source may know that user.
    pub(crate) fn check_disabling(
        &self,
        view: &dyn MetadataView,
        changes: &mut Changes,
        is_command: bool,
    ) -> Result<()> {
        let after = state_after(view, &changes.command);
        let has_sources = self
            .access
            .options()
            .login_sources()
            .into_iter()
            .any(|source| source.admits_by_name() || source == LoginSource::Oidc);
        for put in changes
            .command
            .puts
            .iter()
            .filter(|put| put.kind == Disabled::NAME)
        {
            match Subject::account(&put.name)? {
                account if account.created(&after)?.is_some() => {}
                Subject::User(name) if self.access.is_in_htpasswd(&name) => {}
                Subject::User(name) if has_sources => changes.warnings.push(Warning::Hint(
                    format!("user:{name} is no local account, so check the spelling"),
                )),
                account if is_command => return Err(AdminError::NotFound(account.to_string())),
                account => changes.warnings.push(Warning::Hint(format!(
                    "the disabled account {account} does not exist, so check the spelling"
                ))),
            }
        }
        Ok(())
    }

    fn plan_user_removal(
        &self,
        view: &dyn MetadataView,
        name: &Name,
        is_local: bool,
        sources: &ClusterSources,
        plan: &mut Proposal,
    ) -> Result<()> {
        let user = Subject::User(name.clone());
        let is_bound = resource::get::<SsoIdentities>(view, name.as_str())?.is_some();
        let known = sources
            .nodes
            .keys()
            .filter(|source| source.admits_by_name());
        let mut by_name = Vec::from_iter(known.clone().map(|source| source.name().to_owned()));
        by_name.extend(
            sources
                .unreachable
                .iter()
                .map(|node| format!("any login source of the unreachable node {node}")),
        );
        // If this node cannot check whether a login source knows the user, assume that it does. LDAP and client
        // certificates provide no list of past users, and this node cannot read another node's htpasswd file.
        let has_own_file = self.access.options().htpasswd_file.is_some();
        let may_be_known = known
            .clone()
            .any(|source| *source != LoginSource::Htpasswd || !has_own_file)
            || !sources.unreachable.is_empty()
            || self.access.is_in_htpasswd(name);
        if !(is_local || is_bound || may_be_known) && plan.commands.is_empty() {
            return Err(AdminError::NotFound(user.to_string()));
        }
        plan.last = is_local.then(|| resource::delete::<Users>(name.as_str(), None));
        let has_sso = sources.nodes.contains_key(&LoginSource::Oidc);
        if by_name.is_empty() && !has_sso && !is_bound {
            return Ok(());
        }
        plan.commands.push(resource::put::<Removals>(
            name.as_str(),
            Default::default(),
            None,
        )?);
        if !by_name.is_empty() {
            plan.commands.push(resource::put::<Locks>(
                name.as_str(),
                Default::default(),
                None,
            )?);
            plan.hint([format!(
                "{user} is now locked out of {}, until `clusterctl user unlock {}`",
                by_name.join(" and "),
                name.quoted()
            )]);
        }
        if is_bound || (has_sso && !is_local) {
            plan.hint([format!(
                "the sessions and tokens of {user} have ended, but a new single sign-on gets the grants of their groups; \
                 remove the user at the provider too"
            )]);
        }
        Ok(())
    }
}

/// Returns the command that unbinds a user name from its single sign-on identity. The same command revokes the user's
/// sessions and tokens. Otherwise they would gain the grants of the next person who takes that name.
pub(crate) fn unbinding(view: &dyn MetadataView, binding: DeleteResource) -> Result<Command> {
    let owner = Subject::User(Name::user(&binding.name)?).to_string();
    let tokens = resource::list::<Tokens>(view, "", None, usize::MAX)?.into_iter();
    let tokens =
        tokens.filter(|token| token.body.owner == owner && token.body.owner_created == ABSENT.0);
    let tokens = tokens.map(|token| DeleteResource {
        kind: Tokens::NAME.to_owned(),
        name: token.name,
        expected: None,
        ..binding.clone()
    });
    Ok(Command::ChangeResources(ChangeResources {
        puts: vec![resource::put_command::<Removals>(
            &binding.name,
            Default::default(),
            None,
        )?],
        deletes: tokens.chain([binding.clone()]).collect(),
    }))
}

/// Returns a warning for each scan or signature rule that exempts the account.
fn exemptions(
    view: &dyn MetadataView,
    authority: &Authority,
    owner: &String,
) -> Result<Vec<String>> {
    let scans = authority.list::<Scans>(view, None, usize::MAX)?.into_iter();
    let signatures = authority
        .list::<Signatures>(view, None, usize::MAX)?
        .into_iter();
    let rules = scans
        .map(|rule| ("scan", rule.name, rule.body.exempt))
        .chain(signatures.map(|rule| ("signature", rule.name, rule.body.exempt)));
    Ok(rules
        .filter(|(.., exempt)| exempt.contains(owner))
        .map(|(kind, name, _)| format!("the {kind} rule {name} still exempts {owner}, and would exempt a new account of that name"))
        .collect())
}
