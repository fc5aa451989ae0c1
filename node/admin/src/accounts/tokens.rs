//! Personal and robot tokens.

use std::time::Duration;

use access::kinds::{Robots, TokenUses, Tokens};
use access::{Name, Permissions, Subject, personal};
use metadata::command::{ChangeResources, Command};
use metadata::resource::{self, ABSENT, Invalid, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::admin::{CreateTokenReply, CreateTokenRequest};
use proto::resource::{AccessToken, TokenUse};
use runtime::Job;
use serde::Serialize;
use utoipa::ToSchema;

use crate::teams::Authority;
use crate::{Admin, AdminError, Change, PAGE, Principal, Result};

/// The maximum number of valid tokens for one account. It does not apply when an administrator creates a token for
/// another account.
const TOKENS_MAX: usize = 100;
const USES_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between updates of a token's last-used time. Each update needs a Raft log entry.
const USE_PRECISION_MS: u64 = 600_000;
const USES_AT_ONCE: usize = 1000;
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 366 * 86_400);
const NO_REFRESH_TOKEN: &str = "the token expires in a day, because the cluster has no refresh token for you; sign on \
    again, and if that does not help, ask an administrator to check that oidc.scopes has offline_access and that the \
    upgrade is finalized";

/// A newly created token. This is the only time that its secret is available.
pub struct CreatedToken {
    /// The ID by which the token is listed and revoked.
    pub id: String,
    /// The secret.
    pub token: String,
    /// The expiry time in Unix milliseconds, or 0 if the token never expires.
    pub expires_unix_ms: u64,
}

/// A personal or robot token, without its secret.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ListedToken {
    /// The ID by which the token is revoked.
    pub id: String,
    /// The account that the token belongs to, as `user:NAME` or `robot:NAME`.
    pub owner: String,
    /// A free-form description of the token's purpose.
    pub description: String,
    /// The expiry time in Unix milliseconds. Absent if the token never expires.
    pub expires_unix_ms: Option<u64>,
    /// True if the token has expired, according to the responding node's clock.
    pub is_expired: bool,
    /// The highest role that the token can use. If empty, the token has the roles of its account.
    pub role: String,
    /// The repository patterns that the token is limited to. If empty, it can access the same repositories as its
    /// account.
    pub repositories: Vec<String>,
    /// The time of the token's last use, which may be up to ten minutes too early. Absent if no use was recorded.
    pub last_used_unix_ms: Option<u64>,
}

/// An early check that rejects callers who cannot manage any token. It does not read the state. A caller who
/// authenticated with a token always passes this check, because the state must be read to find out whether that token
/// is a login token.
pub(crate) fn require_any(principal: &Principal) -> Result<()> {
    if principal.person().is_some() || token_id(principal).is_some() {
        Ok(())
    } else {
        principal.authority().map(drop)
    }
}

fn token_id(principal: &Principal) -> Option<&str> {
    principal.session()?.token_id()
}

/// Returns the token that the caller authenticated with, if `clusterctl login` created it.
pub(crate) fn login_token(
    view: &dyn MetadataView,
    principal: &Principal,
) -> Result<Option<Stored<AccessToken>>> {
    let stored = token_id(principal)
        .map(|id| resource::get::<Tokens>(view, id))
        .transpose()?;
    Ok(stored.flatten().filter(|stored| stored.body.is_login))
}

/// Decides which tokens a caller may manage. Administrators manage all tokens, owners manage their robots' tokens, and
/// users manage their own.
pub(crate) struct Manager<'p> {
    own: Option<&'p str>,
    authority: Option<Authority>,
}

impl<'p> Manager<'p> {
    /// Creates the manager for a principal. Fails if the principal may not manage any token.
    pub(crate) fn of(view: &dyn MetadataView, principal: &'p Principal) -> Result<Manager<'p>> {
        if principal.person().is_some() || login_token(view, principal)?.is_some() {
            Ok(Manager {
                own: Some(principal.name()),
                authority: principal.authority().ok(),
            })
        } else {
            Ok(Manager {
                own: None,
                authority: Some(principal.authority().map_err(|refusal| match refusal {
                    AdminError::Forbidden(_) if principal.name().starts_with("user:") => AdminError::Forbidden(
                        "a token cannot manage tokens; run `clusterctl login` with your password, or open the page /ui/account".to_owned(),
                    ),
                    refusal => refusal,
                })?),
            })
        }
    }

    /// Fails unless the principal may create a token for `owner`.
    fn check_issue(
        &self,
        view: &dyn MetadataView,
        principal: &Principal,
        owner: &str,
    ) -> Result<()> {
        if self.manages(view, owner)? {
            return Ok(());
        }
        principal
            .authorize()
            .map_err(|refusal| match (refusal, self.own) {
                (AdminError::Denied(_), Some(own)) => AdminError::Forbidden(format!(
                    "{own} may not create a token that belongs to {owner}. To create a token for \
                     yourself, give {own} as the token's owner"
                )),
                (refusal, _) => refusal,
            })
    }

    pub(crate) fn manages(&self, view: &dyn MetadataView, owner: &str) -> Result<bool> {
        let team = team_of(view, owner)?;
        Ok(self.own == Some(owner)
            || self
                .authority
                .as_ref()
                .is_some_and(|authority| authority.owns(&team)))
    }
}

/// Returns the team of the account `owner`, or an empty string if the account is not a team's robot.
pub(crate) fn team_of(
    view: &dyn MetadataView,
    owner: &str,
) -> std::result::Result<String, ViewError> {
    let Ok(Subject::Robot(name)) = Subject::parse(owner) else {
        return Ok(String::new());
    };
    Ok(resource::get::<Robots>(view, name.as_str())?
        .map(|robot| robot.body.team)
        .unwrap_or_default())
}

/// Enforces the token limit of an account before a new token is created. Fails if the account has too many valid
/// tokens. Returns a command that deletes the oldest expired token if many have accumulated.
///
/// Login tokens are counted separately. If the account has reached the limit of login tokens, the returned command
/// deletes the oldest one.
fn make_room(
    view: &dyn MetadataView,
    owner: &str,
    is_login: bool,
    now_ms: u64,
) -> Result<Option<Command>> {
    let own = resource::select::<Tokens, _>(view, None, usize::MAX, |token| {
        (token.body.owner == owner && token.body.is_login == is_login).then_some(token)
    })?;
    if is_login {
        let oldest = own.iter().min_by_key(|token| token.revision);
        return Ok(oldest
            .filter(|_| own.len() >= TOKENS_MAX)
            .map(resource::delete_stored::<Tokens>));
    }
    let (expired, valid): (Vec<_>, Vec<_>) = own
        .iter()
        .partition(|token| (1..=now_ms).contains(&token.body.expires_unix_ms));
    if valid.len() >= TOKENS_MAX {
        return Err(AdminError::Precondition(format!(
            "{owner} has {TOKENS_MAX} tokens, which is the limit; revoke one first"
        )));
    }
    // Delete an expired token only once the account has twice `TOKENS_MAX` tokens, in case this node's clock is ahead.
    // At most `TOKENS_MAX` tokens can be valid at once, so by then earlier requests must also have seen the oldest
    // token as expired.
    let oldest = expired
        .iter()
        .min_by_key(|token| token.body.expires_unix_ms);
    Ok(oldest
        .filter(|_| own.len() >= 2 * TOKENS_MAX)
        .map(|token| resource::delete_stored::<Tokens>(token)))
}

fn check_lifetime(lifetime: Option<Duration>) -> Result<()> {
    if lifetime > Some(LIFETIME_MAX) {
        return Err(Invalid(
            "the lifetime is too long: a token can be valid for at most 100 years, unless it has no expiry at all".to_owned(),
        )
        .into());
    }
    Ok(())
}

/// Returns a warning for each of a new token's repository patterns on which its account has no role.
fn idle_patterns(
    view: &dyn MetadataView,
    owner: &Subject,
    groups: Option<&[Name]>,
    patterns: &[String],
) -> Result<Vec<String>> {
    if patterns.is_empty() {
        return Ok(Vec::new());
    }
    let permissions = Permissions::load(view, owner, groups.unwrap_or_default())?;
    let has_role = |pattern: &str| {
        permissions
            .rules()
            .any(|rule| rule.repositories.overlaps(pattern))
    };
    let idle = patterns.iter().filter(|pattern| !has_role(pattern));
    Ok(idle
        .map(|pattern| {
            format!("{owner} has no role on {pattern}, so the token gives no access there")
        })
        .collect())
}

/// Returns the changes that bring the tokens' last-used times up to date. If any token gets its first usage record, the
/// changes also delete the usage records of revoked tokens.
fn plan_uses(view: &dyn MetadataView, uses: &[(String, u64)]) -> Result<ChangeResources> {
    let (mut change, mut grows) = (ChangeResources::default(), false);
    for (id, unix_ms) in uses {
        let known = resource::get::<TokenUses>(view, id)?;
        grows |= known.is_none();
        if known.is_none_or(|known| known.body.unix_ms + USE_PRECISION_MS <= *unix_ms) {
            change.puts.push(resource::put_command::<TokenUses>(
                id,
                TokenUse { unix_ms: *unix_ms },
                None,
            )?);
        }
    }
    for known in resource::list::<TokenUses>(view, "", None, if grows { usize::MAX } else { 0 })? {
        if resource::get::<Tokens>(view, &known.name)?.is_none() {
            change.puts.retain(|put| put.name != known.name);
            change
                .deletes
                .push(resource::delete_command::<TokenUses>(&known.name, None));
        }
    }
    Ok(change)
}

impl Admin {
    /// Like [`Admin::issue_token`], for a token that is not restricted to a role or to repositories. If `lifetime` is
    /// `None`, the token never expires.
    #[crate::boxed]
    pub async fn create_token(
        &self,
        principal: &Principal,
        owner: &str,
        lifetime: Option<Duration>,
        description: String,
    ) -> Result<CreatedToken> {
        let lifetime_ms = lifetime.map_or(0, |lifetime| {
            u64::try_from(lifetime.as_millis())
                .unwrap_or(u64::MAX)
                .max(1)
        });
        let request = CreateTokenRequest {
            owner: owner.to_owned(),
            lifetime_ms,
            description,
            ..CreateTokenRequest::default()
        };
        let created = self.issue_token(principal, request).await?;
        Ok(CreatedToken {
            id: created.id,
            token: created.token,
            expires_unix_ms: created.expires_unix_ms,
        })
    }

    /// Creates a token for a local user or a robot. Users, including OIDC users, may create tokens for themselves.
    #[crate::boxed]
    pub async fn issue_token(
        &self,
        principal: &Principal,
        request: CreateTokenRequest,
    ) -> Result<CreateTokenReply> {
        self.issue(principal, request, false).await
    }

    pub(crate) async fn issue(
        &self,
        principal: &Principal,
        mut request: CreateTokenRequest,
        is_login: bool,
    ) -> Result<CreateTokenReply> {
        require_any(principal)?;
        let owner = Subject::account(&request.owner)?;
        let person = principal
            .person()
            .filter(|_| principal.name() == owner.to_string());
        let oidc_groups = person.and_then(|person| person.oidc_groups);
        let mut warnings = Vec::new();
        if let Some(person) = person.filter(|person| person.oidc_groups.is_some()) {
            warnings.extend(self.limit_oidc_lifetime(person.name, &mut request.lifetime_ms)?);
        }
        let lifetime =
            (request.lifetime_ms > 0).then(|| Duration::from_millis(request.lifetime_ms));
        check_lifetime(lifetime)?;
        let (new, issued_unix_ms) = (personal::generate(), self.now_ms());
        let mut reply = CreateTokenReply {
            id: new.id,
            token: new.token,
            expires_unix_ms: lifetime.map_or(0, |_| issued_unix_ms + request.lifetime_ms),
            is_limited: !request.role.is_empty() || !request.repositories.is_empty(),
            warnings,
        };
        self.change_unchecked(principal, |view| {
            let (manager, name) = (Manager::of(view, principal)?, owner.to_string());
            manager.check_issue(view, principal, &name)?;
            let is_limited = manager.own == Some(&name) || principal.authorize().is_err();
            let expired = if is_limited {
                make_room(view, &name, is_login, self.now_ms())?
            } else {
                None
            };
            let created = owner.created(view)?.or(oidc_groups.map(|_| ABSENT));
            let created = created
                .ok_or_else(|| AdminError::NotFound(format!("the local account {owner}")))?;
            let idle = idle_patterns(view, &owner, oidc_groups, &request.repositories)?;
            reply.warnings.extend(idle);
            let token = AccessToken {
                owner: owner.to_string(),
                owner_created: created.0,
                team: team_of(view, &owner.to_string())?,
                sha256: new.sha256,
                expires_unix_ms: reply.expires_unix_ms,
                description: request.description,
                groups: oidc_groups
                    .unwrap_or_default()
                    .iter()
                    .map(Name::to_string)
                    .collect(),
                role: request.role.to_lowercase(),
                repositories: request.repositories,
                is_login,
                issued_unix_ms,
                creator: principal.name().to_owned(),
            };
            let put = resource::put::<Tokens>(&reply.id, token, Some(ABSENT))?;
            Ok(Vec::from_iter(expired.into_iter().chain([put])).into())
        })
        .await?;
        Ok(reply)
    }

    /// Shortens the lifetime of a single sign-on user's token if the provider cannot confirm the user later. Returns a
    /// warning in that case.
    fn limit_oidc_lifetime(&self, user: &Name, lifetime_ms: &mut u64) -> Result<Option<String>> {
        let sso = self.access.options().sso.clone();
        let longest = sso.map_or(Duration::ZERO, |sso| sso.token_max_lifetime);
        let wanted = Duration::from_millis(*lifetime_ms);
        if wanted.is_zero() || wanted > longest {
            return Err(Invalid(format!(
                "a token of an OIDC user must expire, and can be valid for at most {} hours",
                longest.as_secs() / 3600
            ))
            .into());
        }
        let confirmable = self.access.sso_token_lifetime(user)?;
        Ok((wanted > confirmable).then(|| {
            *lifetime_ms = confirmable.as_secs() * 1000;
            NO_REFRESH_TOKEN.to_owned()
        }))
    }

    /// Revokes a token and the bearer tokens that were issued for it. `id` is either the token's ID or the full token.
    #[crate::boxed]
    pub async fn revoke_token(&self, principal: &Principal, id: &str) -> Result<Change> {
        require_any(principal)?;
        let id = personal::id_of(id).unwrap_or(id);
        self.change_unchecked(principal, |view| {
            let manager = Manager::of(view, principal)?;
            match resource::get::<Tokens>(view, id)? {
                Some(token) if manager.manages(view, &token.body.owner)? => {
                    Ok(vec![resource::delete_stored::<Tokens>(&token)].into())
                }
                _ => Err(AdminError::NotFound("a token with this ID".to_owned())),
            }
        })
        .await
    }

    /// Returns one page of the tokens that the principal manages, starting after the ID `after`. An auditor gets all
    /// tokens.
    #[crate::boxed]
    pub async fn tokens(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<ListedToken>> {
        if principal.is_auditor() {
            let all = |view: &dyn MetadataView| list(view, after, self.now_ms(), |_| Ok(true));
            return self.read_unchecked(all).await;
        }
        require_any(principal)?;
        self.read_unchecked(|view| {
            let manager = Manager::of(view, principal)?;
            list(view, after, self.now_ms(), |owner| {
                manager.manages(view, owner)
            })
        })
        .await
    }

    /// Returns the principal's own tokens.
    #[crate::boxed]
    pub async fn own_tokens(&self, principal: &Principal) -> Result<Vec<ListedToken>> {
        require_any(principal)?;
        self.read_unchecked(|view| {
            Manager::of(view, principal)?;
            list(view, None, self.now_ms(), |owner| {
                Ok(owner == principal.name())
            })
        })
        .await
    }

    pub(crate) async fn record_token_uses(self) {
        let mut job = Job::new(
            &self.work,
            "token-uses",
            "record the use of tokens",
            USES_INTERVAL,
        )
        .retrying(USES_INTERVAL, USES_INTERVAL);
        loop {
            job.run(self.record_pending_uses()).await;
        }
    }

    /// Writes the uses of tokens and the logins. A failure of one write does not delay the other.
    async fn record_pending_uses(&self) -> Result<()> {
        let uses = self.record_pending_token_uses().await;
        // A lost quorum is reported elsewhere, and the logins stay in memory until it is back.
        if self.log.has_quorum() {
            self.record_pending_logins().await?;
        }
        uses
    }

    async fn record_pending_token_uses(&self) -> Result<()> {
        let uses = self.access.pending_token_uses(USES_AT_ONCE);
        let change = self.look(|view| plan_uses(view, &uses))?;
        if !change.puts.is_empty() {
            match self.propose(Command::ChangeResources(change), "").await {
                // Another node deleted the same usage records concurrently. The next run retries.
                Err(AdminError::Conflict) => return Ok(()),
                outcome => outcome?,
            };
        }
        self.access.settle_token_uses(&uses);
        Ok(())
    }
}

/// Returns one page of the tokens whose account satisfies `is_wanted`.
pub(crate) fn list(
    view: &dyn MetadataView,
    after: Option<&str>,
    now_ms: u64,
    is_wanted: impl Fn(&str) -> Result<bool>,
) -> Result<Vec<ListedToken>> {
    let mut page = Vec::new();
    for token in resource::list::<Tokens>(view, "", after, usize::MAX)? {
        if page.len() < PAGE && is_wanted(&token.body.owner)? {
            page.push(ListedToken {
                last_used_unix_ms: resource::get::<TokenUses>(view, &token.name)?
                    .map(|used| used.body.unix_ms),
                id: token.name,
                owner: token.body.owner,
                description: token.body.description,
                expires_unix_ms: Some(token.body.expires_unix_ms).filter(|ms| *ms > 0),
                is_expired: (1..=now_ms).contains(&token.body.expires_unix_ms),
                role: token.body.role,
                repositories: token.body.repositories,
            });
        }
    }
    Ok(page)
}
