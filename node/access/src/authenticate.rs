//! Checks a request's credentials and turns them into a session.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::log::{self, MetadataLog};
use metadata::resource::{self, Invalid};
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use quick_cache::sync::Cache;
use runtime::{Clock, Live};
use sha2::{Digest as _, Sha256};

use crate::basic::Refusal;
use crate::cache::{self, ByteCache, Weighed};
use crate::credentials::Credentials;
use crate::error::{AccessError, SourceError};
use crate::login::{Login, Proof};
use crate::options::AccessOptions;
use crate::policy::{Permissions, Role};
use crate::resume::KnownEntry;
use crate::scope::Scope;
use crate::session::{Identity, Session};
use crate::sources::Sources;
use crate::subject::{Name, Subject};
use crate::throttle::{self, EqualLogins, FailedLogins, Limiter, Pool};
use crate::vault::Vault;
use crate::{jwt, password};

const IDENTITIES_BYTES: usize = 16 << 20;
const PERMISSIONS_BYTES: usize = 32 << 20;
const ACCEPTED_MAX: usize = 20_000;
const REFUSED_MAX: usize = 1000;
const ENTRIES_MAX: usize = 1000;
/// The maximum number of passwords that are hashed at once. Each Argon2 hash takes 19 MiB of memory.
const HASHERS_MAX: usize = 4;
const LDAP_CONNECTIONS: usize = 16;
const OWN_CHANGE_INTERVAL: Duration = Duration::from_secs(60);
const OWN_CHANGES_BURST: u32 = 30;
const TEAM_CHANGES_BURST: u32 = 1000;

/// Whether the cluster authenticates and authorizes requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Nobody logs in. A client whom a node serves may do everything.
    Open,
    /// This node has a login source, but the cluster has not turned authentication on yet. Nothing is served.
    Pending,
    /// Every node checks every request.
    Enforced,
}

#[derive(Clone)]
struct CachedIdentity {
    identity: Arc<Identity>,
    /// The revision of the stored accounts and tokens against which this identity was last checked.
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
    /// The groups that the user belonged to when these permissions were loaded.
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

/// Authenticates the requests that reach one node.
pub struct Access {
    pub(crate) log: Arc<dyn MetadataLog>,
    pub(crate) vault: Vault,
    pub(crate) clock: Clock,
    /// The generated password of the user `admin`, until that user exists.
    first_password: Mutex<Option<String>>,
    sources: RwLock<Arc<Sources>>,
    sign_on_interval: Live<Option<Duration>>,
    /// Recently authenticated identities, keyed by a salted hash of their credentials.
    identities: ByteCache<[u8; 32], CachedIdentity>,
    /// Cached permissions, shared by all bearer tokens of a login. The key is the principal or token ID, plus a flag
    /// that is true for users of the htpasswd file.
    permissions: ByteCache<(String, bool), CachedPermissions>,
    /// Hashes of the credentials that were correct at their last check. The limit on failed logins does not apply to
    /// these credentials, because behind a proxy a legitimate user may share an IP address with an attacker.
    pub(crate) accepted: Cache<[u8; 32], ()>,
    pub(crate) refused: Cache<[u8; 32], Refusal>,
    /// The LDAP entries that were last read for the users of sessions.
    pub(crate) entries: Cache<Name, KnownEntry>,
    salt: [u8; 32],
    pub(crate) equal_logins: EqualLogins,
    pub(crate) hashers: Pool,
    pub(crate) ldap_connections: Pool,
    pub(crate) failed_logins: FailedLogins,
    pub(crate) own_changes: Limiter<String>,
    pub(crate) team_changes: Limiter<String>,
    /// The time at which each token was last used, in Unix milliseconds, keyed by token ID. Entries stay here until
    /// they are written to the replicated state.
    pub(crate) token_uses: Mutex<HashMap<String, u64>>,
    /// The logins that wait to be written to the replicated state, keyed by user name.
    pub(crate) logins: Mutex<HashMap<String, proto::resource::LastLogin>>,
}

impl Access {
    /// Creates the authenticator. Blocks while it reads the files of the login sources, such as the htpasswd file.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        vault: Vault,
        options: AccessOptions,
        clock: Clock,
    ) -> Result<Access, SourceError> {
        let limit = runtime::MemoryLimit::current();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Access {
            log,
            vault,
            clock,
            sign_on_interval: options.sign_on_interval().into(),
            sources: RwLock::new(Arc::new(Sources::load(Arc::new(options))?)),
            identities: cache::of_bytes(limit.scale(IDENTITIES_BYTES) as u64),
            permissions: cache::of_bytes(limit.scale(PERMISSIONS_BYTES) as u64),
            accepted: Cache::new(ACCEPTED_MAX),
            refused: Cache::new(REFUSED_MAX),
            entries: Cache::new(ENTRIES_MAX),
            first_password: Mutex::default(),
            salt: rand::random(),
            equal_logins: EqualLogins::default(),
            // Hash passwords on at most half of the cores, so that a flood of logins cannot starve pulls.
            hashers: Pool::new((cores / 2).clamp(1, limit.scale(HASHERS_MAX))),
            ldap_connections: Pool::new(LDAP_CONNECTIONS),
            failed_logins: FailedLogins::new(),
            token_uses: Mutex::default(),
            logins: Mutex::default(),
            team_changes: Limiter::new(OWN_CHANGE_INTERVAL, TEAM_CHANGES_BURST),
            own_changes: Limiter::new(OWN_CHANGE_INTERVAL, OWN_CHANGES_BURST),
        })
    }

    /// Returns the clock that is used to check whether a login has expired.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns this node's authentication settings.
    pub fn options(&self) -> Arc<AccessOptions> {
        self.sources.read().options.clone()
    }

    /// Returns how often the users of single sign-on are confirmed at the provider, or `None` without single sign-on.
    pub fn sign_on_interval(&self) -> &Live<Option<Duration>> {
        &self.sign_on_interval
    }

    /// Returns the vault that holds the cluster's stored secrets.
    pub fn vault(&self) -> &Vault {
        &self.vault
    }

    /// Reloads the files of the login sources with blocking I/O. After an error, the previous content stays in use.
    pub fn reload(&self) -> Result<(), SourceError> {
        let sources = self.sources.upgradable_read();
        let loaded = Arc::new(Sources {
            requests: sources.requests.clone(),
            ..Sources::load(sources.options.clone())?
        });
        *RwLockUpgradableReadGuard::upgrade(sources) = loaded;
        Ok(())
    }

    /// Switches to options that differ in cluster keys. After an error, the previous options stay in use.
    pub fn reconfigure(&self, options: &AccessOptions) -> Result<(), SourceError> {
        let sources = self.sources.upgradable_read();
        if *sources.options != *options {
            let loaded = Sources {
                admin_password: sources.admin_password.clone(),
                htpasswd: sources.htpasswd.clone(),
                ..Sources::of_cluster(Arc::new(options.clone()))?
            };
            *RwLockUpgradableReadGuard::upgrade(sources) = Arc::new(loaded);
            // The permissions depend on the scanner's database.
            self.permissions.clear();
            self.sign_on_interval.set(options.sign_on_interval());
        }
        Ok(())
    }

    /// Returns whether authentication is enforced, according to this node's copy of the replicated state.
    pub fn mode(&self) -> Result<Mode, AccessError> {
        Ok(if log::read(&*self.log, resource::is_login_required)? {
            Mode::Enforced
        } else if !self.options().login_sources().is_empty() || self.first_password.lock().is_some()
        {
            Mode::Pending
        } else {
            Mode::Open
        })
    }

    /// Hashes a new password on a blocking thread, waiting first if too many hashes are already running.
    pub async fn hash_password(&self, password: String) -> Result<String, AccessError> {
        let (hash, _) = throttle::blocking(self.hashers.enter().await?, move || {
            password::hash(&password)
        })
        .await?;
        hash.map_err(|error| AccessError::Unavailable(error.to_string()))
    }

    /// Returns an error if `password` is not valid as a local user's password.
    pub fn check_password(password: &str) -> Result<(), Invalid> {
        password::check(password)
    }

    /// Returns the initial password of the user `admin`, if one is configured or generated.
    pub fn admin_password(&self) -> Option<String> {
        let generated = self.first_password.lock().clone();
        generated.or_else(|| self.sources().admin_password.clone())
    }

    /// Sets or forgets a generated password, which acts like one in `auth.admin_password_file`.
    pub fn set_first_password(&self, password: Option<String>) {
        *self.first_password.lock() = password;
    }

    /// Counts a request against the rate limit of its principal. Anonymous requests are limited per client address.
    pub fn count_request(&self, session: &Session, client: IpAddr) -> Result<(), AccessError> {
        let sources = self.sources.read();
        let Some(requests) = &sources.requests else {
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

    /// Verifies `credentials` and returns the caller's identity and permissions, according to this node's copy of the
    /// state.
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
                return Box::pin(self.resume_session(key, &sources, token)).await;
            }
            Credentials::Certificate(name) if self.options().certificate_login => {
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

    /// Returns the configured role that htpasswd users have on all repositories, or `None` if `name` is not in this
    /// node's htpasswd file.
    pub fn htpasswd_role(&self, name: &Name) -> Option<Role> {
        self.options()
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

    /// Returns the session for credentials that are in the cache. If accounts or other resources have changed since the
    /// credentials were cached, this function checks that the login has not been revoked. It does not hash the password
    /// again.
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
        // Bearer and session tokens must be verified again, because their signing key may have been revoked.
        if cached.identity.scopes.is_some() || cached.identity.session_id().is_some() {
            return Ok(None);
        }
        match self.remember(*key, sources, cached.identity, revision, cached.until_ms) {
            Err(AccessError::BadCredentials(_)) => Ok(None),
            admitted => admitted.map(Some),
        }
    }

    /// Creates a session for `login`, and caches the login until `until_ms` at the latest. Fails if the login has
    /// expired or been revoked.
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

    /// Returns the revision of the stored resources, such as accounts and grants. Access decisions can be cached until
    /// this revision changes.
    pub fn revision(&self) -> Result<LogIndex, AccessError> {
        Ok(log::read(&*self.log, resource::revision)?)
    }

    /// Checks that `identity` has not expired or been revoked, caches it, and returns its session.
    ///
    /// The caller must read `revision` before any check, so that a concurrent revocation invalidates the cache entry.
    pub(crate) fn remember(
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
