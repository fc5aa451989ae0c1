//! From credentials to a session.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::log::{self, MetadataLog};
use metadata::resource::{self, Invalid};
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::Cache;
use runtime::Clock;
use sha2::{Digest as _, Sha256};

use crate::basic::Refusal;
use crate::cache::{self, ByteCache, Weighed};
use crate::error::{AccessError, SourceError};
use crate::login::{Login, Proof};
use crate::options::AccessOptions;
use crate::policy::{Permissions, Role};
use crate::scope::Scope;
use crate::session::{Identity, Session};
use crate::sources::Sources;
use crate::subject::{Name, Subject};
use crate::throttle::{self, EqualLogins, FailedLogins, Limiter, Pool};
use crate::vault::Vault;
use crate::{jwt, password};

const IDENTITIES_BYTES: u64 = 16 << 20;
const PERMISSIONS_BYTES: u64 = 32 << 20;
const ACCEPTED_MAX: usize = 20_000;
const REFUSED_MAX: usize = 1000;
/// Each Argon2 hash takes 19 MiB.
const HASHERS_MAX: usize = 4;
const LDAP_CONNECTIONS: usize = 16;
const OWN_CHANGE_INTERVAL: Duration = Duration::from_secs(60);
const OWN_CHANGES_BURST: u32 = 30;
const TEAM_CHANGES_BURST: u32 = 1000;

/// What a request presents.
pub enum Credentials {
    /// Nothing.
    None,
    /// A user name, with a password, a personal or robot token, or an ID token.
    Basic {
        /// Ignored with a personal or robot token.
        user: String,
        /// The secret.
        password: String,
    },
    /// A token of this cluster or of the token server.
    Bearer(String),
    /// The CN of a verified client certificate.
    Certificate(String),
    /// A browser's session token.
    Session(String),
}

/// Whether requests are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Everybody may do everything.
    Open,
    /// This node has a login source, but the cluster has not turned authentication on yet. Nothing is served.
    Pending,
    /// Every node checks every request.
    Enforced,
}

#[derive(Clone)]
struct CachedIdentity {
    identity: Arc<Identity>,
    /// Of the resources, when it was last checked against them.
    revision: LogIndex,
    sources: u64,
    until_ms: u64,
}

impl Weighed for CachedIdentity {
    fn weight(&self) -> usize {
        let groups = self
            .identity
            .login
            .as_ref()
            .map_or(0, |login| login.groups.len());
        let scopes = self.identity.scopes.iter().flatten().map(Scope::weight);
        1024 + 160 * groups + scopes.sum::<usize>()
    }
}

#[derive(Clone)]
struct CachedPermissions {
    permissions: Arc<Permissions>,
    /// What they were loaded for, besides the principal.
    groups: Vec<Name>,
    revision: LogIndex,
}

impl Weighed for CachedPermissions {
    fn weight(&self) -> usize {
        let rules = self
            .permissions
            .rules()
            .map(|rule| 384 + 2 * rule.repositories.as_str().len());
        512 + 160 * (self.groups.len() + self.permissions.subjects.len()) + rules.sum::<usize>()
    }
}

/// One node's authenticator.
pub struct Access {
    pub(crate) log: Arc<dyn MetadataLog>,
    pub(crate) vault: Vault,
    pub(crate) options: AccessOptions,
    pub(crate) clock: Clock,
    has_sources: bool,
    sources: RwLock<Arc<Sources>>,
    /// By a salted hash of the credentials.
    identities: ByteCache<[u8; 32], CachedIdentity>,
    /// By principal or token ID, and whether it is from the htpasswd file; all bearer tokens of a login share them.
    permissions: ByteCache<(String, bool), CachedPermissions>,
    /// Passwords that were right the last time. They are not throttled: behind a proxy, an attacker has their address.
    pub(crate) accepted: Cache<[u8; 32], ()>,
    pub(crate) refused: Cache<[u8; 32], Refusal>,
    salt: [u8; 32],
    pub(crate) equal_logins: EqualLogins,
    pub(crate) hashers: Pool,
    pub(crate) ldap_connections: Pool,
    pub(crate) failed_logins: FailedLogins,
    requests: Option<Limiter<String>>,
    pub(crate) own_changes: Limiter<String>,
    pub(crate) team_changes: Limiter<String>,
    /// Unix milliseconds by token ID, until they are recorded.
    pub(crate) token_uses: Mutex<HashMap<String, u64>>,
}

impl Access {
    /// Reads the files of the login sources, and so blocks.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        vault: Vault,
        options: AccessOptions,
        clock: Clock,
    ) -> Result<Access, SourceError> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let rate = options.requests_per_second;
        Ok(Access {
            log,
            vault,
            clock,
            has_sources: !options.sources().is_empty(),
            sources: RwLock::new(Arc::new(Sources::load(&options)?)),
            identities: cache::of_bytes(IDENTITIES_BYTES),
            permissions: cache::of_bytes(PERMISSIONS_BYTES),
            accepted: Cache::new(ACCEPTED_MAX),
            refused: Cache::new(REFUSED_MAX),
            salt: rand::random(),
            equal_logins: EqualLogins::default(),
            // Half the cores, so that a flood of logins leaves the rest to pulls.
            hashers: Pool::new((cores / 2).clamp(1, HASHERS_MAX)),
            ldap_connections: Pool::new(LDAP_CONNECTIONS),
            failed_logins: FailedLogins::new(),
            token_uses: Mutex::default(),
            team_changes: Limiter::new(OWN_CHANGE_INTERVAL, TEAM_CHANGES_BURST),
            own_changes: Limiter::new(OWN_CHANGE_INTERVAL, OWN_CHANGES_BURST),
            requests: (rate > 0)
                .then(|| Limiter::new(Duration::from_secs(1) / rate, rate.saturating_mul(2))),
            options,
        })
    }

    /// The clock by which logins expire.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// This node's configuration.
    pub fn options(&self) -> &AccessOptions {
        &self.options
    }

    /// The cluster's stored secrets.
    pub fn vault(&self) -> &Vault {
        &self.vault
    }

    /// Reads the files again, and so blocks. After an error the previous content stays in use.
    pub fn reload(&self) -> Result<(), SourceError> {
        let sources = Arc::new(Sources::load(&self.options)?);
        *self.sources.write() = sources;
        Ok(())
    }

    /// By this node's state.
    pub fn mode(&self) -> Result<Mode, AccessError> {
        Ok(if log::read(&*self.log, resource::is_login_required)? {
            Mode::Enforced
        } else if self.has_sources {
            Mode::Pending
        } else {
            Mode::Open
        })
    }

    /// Hashes a new password in the pool.
    pub async fn hash_password(&self, password: String) -> Result<String, AccessError> {
        let (hash, _) = throttle::blocking(self.hashers.enter().await?, move || {
            password::hash(&password)
        })
        .await?;
        hash.map_err(|error| AccessError::Unavailable(error.to_string()))
    }

    /// Refuses what cannot be a local user's password.
    pub fn check_password(password: &str) -> Result<(), Invalid> {
        password::check(password)
    }

    /// The configured first password of the user `admin`.
    pub fn admin_password(&self) -> Option<String> {
        self.sources().admin_password.clone()
    }

    /// Counts a request against the rate limit of its principal; anonymous callers count by address.
    pub fn count_request(&self, session: &Session, client: IpAddr) -> Result<(), AccessError> {
        let Some(requests) = &self.requests else {
            return Ok(());
        };
        let key = if session.is_anonymous() {
            throttle::network(client).to_string()
        } else {
            session.principal().to_owned()
        };
        requests
            .take(&key)
            .map_err(|retry_after| AccessError::Throttled {
                reason: "request rate limit exceeded",
                retry_after,
            })
    }

    /// Finds out who presents `credentials`, and what they may do by this node's state.
    pub async fn authenticate(
        &self,
        credentials: &Credentials,
        client: IpAddr,
    ) -> Result<Session, AccessError> {
        let key = self.key_of(credentials);
        let sources = self.sources();
        if let Some(session) = self.cached(&key, &sources)? {
            return Ok(session);
        }
        let login = match credentials {
            Credentials::Basic { user, password } => {
                return Box::pin(self.basic(key, &sources, client, user, password)).await;
            }
            Credentials::Bearer(token) => return self.bearer(key, &sources, token),
            Credentials::Session(token) => {
                // Read first: a key that is revoked meanwhile must not be cached as checked.
                let revision = self.revision()?;
                let identity = Identity::of(self.verify_session(token)?, None);
                return self.remember(key, &sources, identity, revision, u64::MAX);
            }
            Credentials::Certificate(name) if self.options.certificate_login => {
                let name = Name::account(name).map_err(AccessError::bad)?;
                log::read(&*self.log, |view| {
                    Login::external(view, &name, Proof::Certificate)
                })?
            }
            Credentials::Certificate(_) | Credentials::None => {
                Login::new(Subject::Anonymous, Proof::None)
            }
        };
        self.admit(key, &sources, login, u64::MAX)
    }

    /// What the configuration allows a user of this node's htpasswd file everywhere.
    pub fn htpasswd_role(&self, name: &Name) -> Option<Role> {
        self.options
            .htpasswd_role
            .filter(|_| self.is_in_htpasswd(name))
    }

    /// Whether this node's htpasswd file lists the name.
    pub fn is_in_htpasswd(&self, name: &Name) -> bool {
        let sources = self.sources();
        let file = sources.htpasswd.as_ref();
        file.is_some_and(|file| file.users.contains_key(name))
    }

    /// The names in this node's htpasswd file.
    pub fn htpasswd_users(&self) -> BTreeSet<Name> {
        let sources = self.sources();
        sources
            .htpasswd
            .iter()
            .flat_map(|file| file.users.keys().cloned())
            .collect()
    }

    pub(crate) fn sources(&self) -> Arc<Sources> {
        self.sources.read().clone()
    }

    fn key_of(&self, credentials: &Credentials) -> [u8; 32] {
        let (kind, name, secret) = match credentials {
            Credentials::None => (0, "", ""),
            Credentials::Basic { user, password } => (1, user.as_str(), password.as_str()),
            Credentials::Bearer(token) => (2, "", token.as_str()),
            Credentials::Certificate(name) => (3, name.as_str(), ""),
            Credentials::Session(token) => (4, "", token.as_str()),
        };
        let hasher = Sha256::new_with_prefix(self.salt).chain_update([kind]);
        let hasher = hasher
            .chain_update(name.len().to_be_bytes())
            .chain_update(name);
        hasher.chain_update(secret).finalize().into()
    }

    /// After a change of resources a remembered login is checked against the state, but not hashed again.
    pub(crate) fn cached(
        &self,
        key: &[u8; 32],
        sources: &Sources,
    ) -> Result<Option<Session>, AccessError> {
        let Some(cached) = self.identities.get(key) else {
            return Ok(None);
        };
        if cached.sources != sources.generation || cached.until_ms <= self.clock.unix_ms() {
            return Ok(None);
        }
        let revision = self.revision()?;
        if cached.revision == revision {
            return self.session(cached.identity, revision).map(Some);
        }
        // A bearer token is verified again: its key may be gone.
        if cached.identity.scopes.is_some() || cached.identity.session_id().is_some() {
            return Ok(None);
        }
        match self.remember(*key, sources, cached.identity, revision, cached.until_ms) {
            Err(AccessError::BadCredentials(_)) => Ok(None),
            admitted => admitted.map(Some),
        }
    }

    /// Makes a session of a login that still holds, and remembers it until `until_ms` at most.
    pub(crate) fn admit(
        &self,
        key: [u8; 32],
        sources: &Sources,
        login: Login,
        until_ms: u64,
    ) -> Result<Session, AccessError> {
        self.remember(
            key,
            sources,
            Identity::of(login, None),
            self.revision()?,
            until_ms,
        )
    }

    /// Decisions hold while this stays the same.
    pub fn revision(&self) -> Result<LogIndex, AccessError> {
        Ok(log::read(&*self.log, resource::revision)?)
    }

    /// `revision` was read before any check, so that a revocation in between is not cached as seen.
    fn remember(
        &self,
        key: [u8; 32],
        sources: &Sources,
        identity: Arc<Identity>,
        revision: LogIndex,
        mut until_ms: u64,
    ) -> Result<Session, AccessError> {
        if let Some(login) = &identity.login {
            if login.expires_ms <= self.clock.unix_ms() {
                return Err(AccessError::bad(format!(
                    "the token of {} has expired",
                    login.subject
                )));
            }
            self.require_unrevoked(login, sources)?;
            until_ms = until_ms.min(login.expires_ms);
        }
        let cached = CachedIdentity {
            identity: identity.clone(),
            revision,
            sources: sources.generation,
            until_ms,
        };
        self.identities.insert(key, cached);
        self.session(identity, revision)
    }

    pub(crate) fn session(
        &self,
        identity: Arc<Identity>,
        revision: LogIndex,
    ) -> Result<Session, AccessError> {
        self.note_use(&identity);
        let permissions = identity.login.as_ref().map(|login| {
            let holder = login.token_id().unwrap_or(&identity.principal).to_owned();
            let key = (holder, login.proof == Proof::Htpasswd);
            let cached = self.permissions.get(&key);
            if let Some(cached) =
                cached.filter(|cached| cached.revision == revision && cached.groups == login.groups)
            {
                return Ok(cached.permissions);
            }
            let permissions = Arc::new(self.load_permissions(login)?);
            let cached = CachedPermissions {
                permissions: permissions.clone(),
                groups: login.groups.clone(),
                revision,
            };
            self.permissions.insert(key, cached);
            Ok::<_, AccessError>(permissions)
        });
        Ok(Session {
            permissions: permissions.transpose()?,
            identity,
        })
    }

    fn bearer(
        &self,
        key: [u8; 32],
        sources: &Sources,
        token: &str,
    ) -> Result<Session, AccessError> {
        let revision = self.revision()?;
        let Some(server) = sources
            .token_server
            .as_ref()
            .filter(|_| jwt::header(token).is_ok())
        else {
            let (login, scopes) = self.verify_token(token)?;
            return self.remember(
                key,
                sources,
                Identity::of(login, Some(scopes)),
                revision,
                u64::MAX,
            );
        };
        let claims = server.verify(token)?;
        let name: String = claims.sub.escape_debug().take(256).collect();
        let identity = Identity {
            principal: if name.is_empty() {
                Subject::Anonymous.to_string()
            } else {
                format!("external:{name}")
            },
            login: None,
            scopes: Some(claims.access),
            noted_minute: Default::default(),
        };
        self.remember(
            key,
            sources,
            Arc::new(identity),
            revision,
            claims.exp.saturating_mul(1000),
        )
    }
}
