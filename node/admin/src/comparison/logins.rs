//! Warnings about changes to who can log in. A login depends on several kinds of resource, so [`compare`] examines each
//! account as a whole.

use std::collections::{BTreeMap, BTreeSet};

use access::kinds::{
    Disabled, Grants, Locks, Memberships, PasswordPolicy, Removals, Robots, SsoIdentities, Tokens,
    Users,
};
use access::{Name, Permissions, Role, Subject};
use input::counted;
use metadata::command::ChangeResources;
use metadata::event;
use metadata::resource::{self, ABSENT, Kind as _};
use metadata::view::MetadataView;
use oci::glob_matches;
use proto::resource as pb;

use super::{Changed, Compared, Comparison, Entry, Phrases, patterns, without_remarks};
use crate::Result;
use crate::plan::{Warning, hints};

/// The maximum number of tokens that one warning names.
const TOKENS_NAMED: usize = 10;

// These kinds have no warnings of their own, because `compare` checks the accounts that they refer to. Unlocking a
// user, unbinding an identity and revoking a token need no warning at all: each of these actions has its own command,
// and cannot be caused by applying a document.
without_remarks!(Users, Disabled, Locks, SsoIdentities, Tokens);

impl Compared for Robots {
    fn faults(entry: &Entry<'_, pb::Robot>) -> Result<Phrases> {
        let team = Some(entry.body.team.as_str()).filter(|team| !team.is_empty());
        patterns::faults(entry.view, team)
    }

    fn losses(changed: &Changed<'_, pb::Robot>) -> Result<Vec<Warning>> {
        let trusts = changed
            .replaced()
            .and_then(|(old, new)| old.oidc.as_ref().zip(new.oidc.as_ref()));
        let Some((old, new)) = trusts else {
            return Ok(Vec::new());
        };
        if old.issuer != new.issuer {
            return Ok(changed.weakens([format!(
                "now accepts the ID tokens of another issuer, {}",
                new.issuer
            )]));
        }
        let is_implied = |claim: &&pb::Claim| {
            let mut claims = new.claims.iter();
            claims.any(|other| {
                other.name == claim.name && glob_matches(&claim.pattern, &other.pattern)
            })
        };
        let loosened = old.claims.iter().find(|claim| !is_implied(claim));
        Ok(changed.weakens(loosened.map(|claim| {
            format!(
                "now accepts ID tokens without the claim {}={}",
                claim.name, claim.pattern
            )
        })))
    }
}

impl Compared for PasswordPolicy {
    fn faults(_: &Entry<'_, pb::PasswordPolicy>) -> Result<Phrases> {
        Ok(Vec::new())
    }

    fn losses(changed: &Changed<'_, pb::PasswordPolicy>) -> Result<Vec<Warning>> {
        let [before, after] = [changed.before, changed.after]
            .map(|policy| policy.map_or(access::PASSWORD_MIN_LENGTH, |policy| policy.min_length));
        Ok(changed.weakens(
            (after < before)
                .then(|| format!("now accepts passwords of fewer than {before} characters")),
        ))
    }
}

/// Whether an account is local, disabled or an administrator, either before or after the change.
#[derive(Clone, Copy)]
struct Standing {
    is_local: bool,
    is_disabled: bool,
    is_admin: bool,
}

impl Standing {
    fn of(view: &dyn MetadataView, account: &Subject) -> Result<Standing> {
        Ok(Standing {
            is_local: account.created(view)?.is_some(),
            is_disabled: account.is_disabled(view)?,
            is_admin: Permissions::load(view, account, &[])?
                .covering("*")
                .any(|rule| rule.role == Role::Admin),
        })
    }

    /// Returns true if the account is removed or disabled, or stops being an administrator.
    fn is_lower_than(self, before: Standing) -> bool {
        (before.is_local && !self.is_local)
            || (self.is_disabled && !before.is_disabled)
            || (before.is_admin && !self.is_admin)
    }
}

/// Returns the accounts whose [`Standing`] may be altered by the change. The value in the map is true if the change
/// removes the account and the account is a user of an external login source. This flag is needed because [`Standing`]
/// does not show such a removal.
fn accounts(view: &dyn MetadataView, change: &ChangeResources) -> Result<BTreeMap<Subject, bool>> {
    let mut accounts = BTreeMap::new();
    for put in &change.puts {
        match put.kind.as_str() {
            Disabled::NAME => {
                _ = accounts
                    .entry(Subject::account(&put.name)?)
                    .or_insert(false)
            }
            Removals::NAME => _ = accounts.insert(Subject::User(Name::user(&put.name)?), true),
            _ => {}
        }
    }
    for delete in &change.deletes {
        let name = &delete.name;
        let account = match delete.kind.as_str() {
            Disabled::NAME => Some(name.clone()),
            Users::NAME => Some(format!("user:{name}")),
            Robots::NAME => Some(format!("robot:{name}")),
            Grants::NAME => resource::get::<Grants>(view, name)?
                .filter(|grant| grant.body.role == "admin")
                .map(|grant| grant.body.subject),
            Memberships::NAME => {
                resource::get::<Memberships>(view, name)?.map(|one| one.body.member)
            }
            _ => None,
        };
        match account.as_deref().map(Subject::parse) {
            Some(Ok(account @ (Subject::User(_) | Subject::Robot(_)))) => {
                _ = accounts.entry(account).or_insert(false)
            }
            Some(Ok(Subject::Group(group))) => {
                let members = resource::select::<Memberships, _>(view, None, usize::MAX, |one| {
                    Subject::parse(&one.body.member)
                        .ok()
                        .filter(|_| one.body.group == group.as_str())
                })?;
                for member in members {
                    accounts.entry(member).or_insert(false);
                }
            }
            _ => {}
        }
    }
    Ok(accounts)
}

/// Returns a warning if a document enables a disabled account, and if an account loses access but the tokens that it
/// created keep working.
pub(super) fn compare(
    comparison: &Comparison<'_>,
    change: &ChangeResources,
) -> Result<Vec<Warning>> {
    let [before, after] = comparison.states;
    let (mut warnings, mut leavers) = (Vec::new(), BTreeSet::new());
    for (account, is_removed) in accounts(before, change)? {
        let (was, is) = (
            Standing::of(before, &account)?,
            Standing::of(after, &account)?,
        );
        if was.is_disabled && !is.is_disabled && comparison.intent.is_document {
            warnings.push(Warning::Harm(format!(
"this enables {account}, which is currently disabled; to keep it disabled, add it to `disabled` in the file"
)));
        } else if is_removed || is.is_lower_than(was) {
            leavers.insert(account.to_string());
        }
    }
    if !leavers.is_empty() {
        warnings.extend(hints(surviving_tokens(comparison, &leavers)?));
    }
    Ok(warnings)
}

/// Returns a warning for each account in `makers` that created tokens for other accounts, if those tokens still work
/// after the change. The creator may have kept a copy of the tokens' secrets.
fn surviving_tokens(comparison: &Comparison<'_>, makers: &BTreeSet<String>) -> Result<Vec<String>> {
    let (after, mut made) = (comparison.states[1], BTreeMap::<String, Vec<String>>::new());
    for token in resource::list::<Tokens>(after, "", None, usize::MAX)? {
        let body = &token.body;
        let is_visible = comparison
            .authority
            .is_some_and(|authority| authority.owns(&body.team));
        if !is_visible || body.is_login || (1..=comparison.now_ms).contains(&body.expires_unix_ms) {
            continue;
        }
        let maker = if body.creator.is_empty() {
            event::principal_at(after, token.created)?.unwrap_or_default()
        } else {
            body.creator.clone()
        };
        if maker == body.owner || !makers.contains(&maker) {
            continue;
        }
        let account = Subject::account(&body.owner)?;
        if account.created(after)?.unwrap_or(ABSENT).0 == body.owner_created
            && !account.is_disabled(after)?
        {
            made.entry(maker)
                .or_default()
                .push(format!("{} of {account}", token.name));
        }
    }
    let warning = |(maker, tokens): (String, Vec<String>)| {
        format!(
            "{maker} made {} for other accounts. These tokens will keep working: {}{}. Revoke them with \
             `clusterctl token revoke`",
            counted(tokens.len(), "token"),
            tokens[..tokens.len().min(TOKENS_NAMED)].join(", "),
            if tokens.len() > TOKENS_NAMED {
                " and more"
            } else {
                ""
            }
        )
    };
    Ok(made.into_iter().map(warning).collect())
}
