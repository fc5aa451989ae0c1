//! HTTP Basic authentication. The password may also be a personal token, a robot token or an OIDC ID token.

use std::net::IpAddr;

use metadata::ids::LogIndex;
use metadata::{log, resource};

use crate::authenticate::Access;
use crate::error::AccessError;
use crate::kinds::{Locks, Robots, Tokens, Users};
use crate::ldap::Account;
use crate::login::{Login, Proof};
use crate::session::Session;
use crate::sources::Sources;
use crate::subject::{Name, Subject};
use crate::{jwt, password, personal, throttle};

/// How long a wrong password is remembered, in milliseconds.
///
/// Docker tries a wrong password five times for each layer. While the password is remembered, further attempts with it
/// are refused without a new check, and do not count as failed logins. The user therefore gets 401 instead of 429, and
/// an LDAP server does not lock the account.
const REFUSAL_MS: u64 = 3000;

/// The cached result of a recent login with a wrong password.
#[derive(Clone)]
pub(crate) struct Refusal {
    reason: String,
    /// The versions of the stored accounts and of the login files when the password was refused. If either has changed,
    /// the password may now be correct.
    state: (LogIndex, u64),
    since_ms: u64,
}

/// Strips a `robot:` or `user:` prefix from the user name, and returns the name and the secret.
///
/// Basic authentication splits at the first colon, so `robot:NAME` with a token arrives as the user `robot` and the
/// password `NAME:TOKEN`.
pub(crate) fn without_kind<'a>(user: &'a str, password: &'a str) -> (&'a str, &'a str) {
    let is_token = |secret| personal::id_of(secret).is_some() || jwt::header(secret).is_ok();
    // A token that was pasted may end in a space. A password keeps its spaces.
    let password = Some(password.trim())
        .filter(|text| is_token(text))
        .unwrap_or(password);
    match password.trim().split_once(':') {
        Some((name, secret)) if matches!(user, "robot" | "user") && is_token(secret) => {
            (name, secret)
        }
        _ => (user.strip_prefix("robot:").unwrap_or(user), password),
    }
}

impl Access {
    /// Returns why the LDAP server refuses this cluster's own login, if it does.
    pub fn ldap_refusal(&self) -> Option<String> {
        self.sources().ldap.as_ref()?.holdoff.cause()
    }

    /// Retries the bind as `ldap.bind_dn` if the LDAP server has refused it. This clears the health problem even if no
    /// user logs in.
    pub async fn retry_ldap(&self) {
        let sources = self.sources();
        if let Some(ldap) = sources
            .ldap
            .as_ref()
            .filter(|ldap| ldap.holdoff.cause().is_some())
            && let Ok(name) = Name::account("argosy")
        {
            drop(ldap.look_up(&name).await);
        }
    }

    /// Returns why the last LDAP query failed, if that was recent.
    pub fn ldap_failure(&self) -> Option<String> {
        self.sources().ldap.as_ref()?.failure()
    }

    pub(crate) async fn basic(
        &self,
        key: [u8; 32],
        sources: &Sources,
        client: IpAddr,
        user: &str,
        password: &str,
    ) -> Result<Session, AccessError> {
        let (user, password) = without_kind(user, password);
        if let Some(id) = personal::id_of(password) {
            let mut login = self.personal_token(id, password)?;
            let until_ms = self.follow_provider(&mut login)?;
            return self.admit(key, sources, login, until_ms);
        }
        let name = Name::user(user).map_err(AccessError::bad)?;
        let robot = log::read(&*self.log, |view| {
            resource::get::<Robots>(view, name.as_str())
        })?;
        let trust = robot.and_then(|robot| Some((robot.revision, robot.body.oidc?)));
        if let Some((revision, trust)) = trust.filter(|_| jwt::header(password).is_ok()) {
            let login = Login {
                expires_ms: sources.oidc.verify(&trust, password).await?,
                ..Login::new(Subject::Robot(name), Proof::Account(revision.0))
            };
            return self.admit(key, sources, login, u64::MAX);
        }
        if password.len() > password::MAX_BYTES {
            return Err(AccessError::bad("the password is too long"));
        }
        // Concurrent logins with the same credentials wait for the first one and reuse its cached result. If LDAP
        // caching is turned off, there is no result to reuse, so they do not wait.
        let ldap = sources.ldap.as_ref();
        let is_cached = ldap.is_none_or(|ldap| !ldap.options.cache_time.is_zero());
        let mut _turn = None;
        if is_cached {
            _turn = Some(self.equal_logins.turn(key).await?);
        }
        if let Some(session) = self.cached(&key, sources)? {
            return Ok(session);
        }
        let state = (self.revision()?, sources.generation);
        let recent = self.refused.get(&key).filter(|refusal| {
            let age_ms = self.clock.unix_ms().checked_sub(refusal.since_ms);
            refusal.state == state && age_ms.is_some_and(|age_ms| age_ms < REFUSAL_MS)
        });
        if let Some(refusal) = recent {
            return Err(AccessError::BadCredentials(refusal.reason));
        }
        let outcome = self.password(key, sources, client, name, password).await;
        if let (Err(AccessError::BadCredentials(reason)), true) = (&outcome, is_cached) {
            let refusal = Refusal {
                reason: reason.clone(),
                state,
                since_ms: self.clock.unix_ms(),
            };
            self.refused.insert(key, refusal);
        }
        outcome
    }

    fn personal_token(&self, id: &str, token: &str) -> Result<Login, AccessError> {
        let stored = log::read(&*self.log, |view| resource::get::<Tokens>(view, id))?;
        let stored = stored.filter(|stored| stored.body.sha256 == personal::hash(token));
        let token = stored
            .ok_or_else(|| AccessError::bad("unknown or revoked token"))?
            .body;
        let owner = Subject::parse(&token.owner).map_err(AccessError::bad)?;
        Ok(Login {
            expires_ms: Some(token.expires_unix_ms)
                .filter(|ms| *ms > 0)
                .unwrap_or(u64::MAX),
            groups: token
                .groups
                .iter()
                .flat_map(|group| Name::group(group))
                .collect(),
            ..Login::new(owner, Proof::Token(id.to_owned()))
        })
    }

    /// Returns the LDAP account's groups that have grants. Fails if any of the account's login names is disabled or
    /// locked out.
    pub(crate) fn directory_groups(&self, account: &Account) -> Result<Vec<Name>, AccessError> {
        for name in &account.names {
            self.require_enabled(&Subject::User(name.clone()))?;
            if log::read(&*self.log, |view| {
                resource::get::<Locks>(view, name.as_str())
            })?
            .is_some()
            {
                return Err(AccessError::bad(format!(
                    "user:{name} was removed, and is locked out until an administrator runs \
                     `clusterctl user unlock`"
                )));
            }
        }
        self.groups_with_grants(&account.groups)
    }

    /// Checks a password against the first source that knows the user name. The order is local users, the htpasswd
    /// file, then LDAP.
    async fn password(
        &self,
        key: [u8; 32],
        sources: &Sources,
        client: IpAddr,
        name: Name,
        password: &str,
    ) -> Result<Session, AccessError> {
        let local = log::read(&*self.log, |view| {
            resource::get::<Users>(view, name.as_str())
        })?;
        let local = local.map(|user| (user.body.password_hash, Proof::Account(user.revision.0)));
        let file = sources.htpasswd.as_ref();
        let known = local.or_else(|| Some((file?.users.get(&name)?.clone(), Proof::Htpasswd)));
        let ldap = sources.ldap.as_ref().filter(|_| known.is_none());
        let pool = if ldap.is_some() {
            &self.ldap_connections
        } else {
            &self.hashers
        };
        let is_counted = self.accepted.get(&key).is_none();
        if is_counted {
            self.failed_logins.check(client, &name)?;
        }
        let permit = pool.enter().await?;
        // Check the cache again: a login with the same credentials may have finished while this one was waiting.
        if let Some(session) = self.cached(&key, sources)? {
            return Ok(session);
        }
        if is_counted {
            self.failed_logins.charge(client, &name)?;
        }
        // Read the user's state before checking the password. If the user is removed while the password is being
        // checked, the removal then still revokes this login.
        let fresh = log::read(&*self.log, |view| Login::external(view, &name, Proof::Ldap))?;
        let (outcome, _permit) = match ldap {
            Some(ldap) => {
                let account = ldap.login(&name, password).await;
                let groups = account.and_then(|account| self.directory_groups(&account));
                (groups.map(|groups| Login { groups, ..fresh }), permit)
            }
            None => {
                let (decoy, password) = (
                    file.and_then(|file| file.slowest.clone()),
                    password.to_owned(),
                );
                throttle::blocking(permit, move || verify(fresh, &password, known, decoy)).await?
            }
        };
        if matches!(outcome, Err(AccessError::BadCredentials(_))) {
            self.accepted.remove(&key);
        } else if is_counted {
            self.failed_logins.refund(client, &name);
        }
        let login = outcome?;
        self.accepted.insert(key, ());
        let cache_ms =
            ldap.and_then(|ldap| u64::try_from(ldap.options.cache_time.as_millis()).ok());
        let lifetime_ms = cache_ms.unwrap_or(u64::MAX);
        let until_ms = self.clock.unix_ms().saturating_add(lifetime_ms);
        self.admit(key, sources, login, until_ms)
    }
}

/// Checks a password, blocking while it is hashed. `known` holds the user's hash and its source. An unknown user is
/// checked against `decoy`, so that timing does not reveal which users exist.
fn verify(
    login: Login,
    password: &str,
    known: Option<(String, Proof)>,
    decoy: Option<String>,
) -> Result<Login, AccessError> {
    let (hash, proof) = known.unzip();
    let in_file = hash.as_deref().filter(|_| proof == Some(Proof::Htpasswd));
    let fingerprint = in_file.map(password::fingerprint);
    match (password::verify(password, hash.or(decoy).as_deref()), proof) {
        (true, Some(proof)) => Ok(Login {
            proof,
            fingerprint,
            ..login
        }),
        (false, Some(_)) => Err(AccessError::bad(format!(
            "wrong password for {}",
            login.subject
        ))),
        // Keep the user name out of the log: the user may have typed a password into the name field.
        (_, None) => Err(AccessError::bad("unknown user")),
    }
}
