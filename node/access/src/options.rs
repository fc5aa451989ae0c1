//! A node's authentication settings.

use std::path::PathBuf;
use std::time::Duration;

use oci::RepositoryName;

use crate::files::FileContents;
use crate::policy::Role;

/// The settings for a node's login sources, token lifetimes and request rate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessOptions {
    /// How long a bearer token is valid.
    pub token_lifetime: Duration,
    /// How long a browser stays logged in.
    pub session_lifetime: Duration,
    /// The maximum number of requests per second for each principal, or 0 for no limit.
    pub requests_per_second: u32,
    /// The path of an htpasswd file whose users may log in.
    pub htpasswd_file: Option<PathBuf>,
    /// The role that users of the htpasswd file have on every repository, in addition to their grants.
    pub htpasswd_role: Option<Role>,
    /// A file of additional CA certificates to trust when connecting to OIDC issuers.
    pub oidc_ca_file: Option<PathBuf>,
    /// The file with the initial password of the user `admin`. That user is created when this node turns authentication
    /// on.
    pub admin_password_file: Option<PathBuf>,
    /// True if a client with a verified certificate is logged in as the user whose name is the certificate's CN.
    pub certificate_login: bool,
    /// The LDAP directory whose users may log in.
    pub ldap: Option<LdapOptions>,
    /// The OIDC provider whose users may log in with a browser (single sign-on).
    pub sso: Option<SsoOptions>,
    /// An external token server whose bearer tokens are accepted.
    pub token_server: Option<TokenServerOptions>,
    /// The repository from which this node's scanner reads its database.
    pub scan_database: Option<RepositoryName>,
    /// True if clients are asked for HTTP Basic authentication instead of a bearer token.
    pub asks_for_basic: bool,
    /// The contents of the files that the cluster shares.
    pub contents: FileContents,
}

impl Default for AccessOptions {
    fn default() -> AccessOptions {
        AccessOptions {
            token_lifetime: Duration::from_secs(300),
            session_lifetime: Duration::from_secs(8 * 3600),
            requests_per_second: 0,
            htpasswd_file: None,
            htpasswd_role: None,
            oidc_ca_file: None,
            admin_password_file: None,
            certificate_login: false,
            ldap: None,
            sso: None,
            token_server: None,
            scan_database: None,
            asks_for_basic: false,
            contents: FileContents::default(),
        }
    }
}

impl AccessOptions {
    /// Returns the configured login sources. Configuring any login source turns authentication on for the whole
    /// cluster.
    pub fn login_sources(&self) -> Vec<LoginSource> {
        let is_set = |source: &LoginSource| match source {
            LoginSource::Htpasswd => self.htpasswd_file.is_some(),
            LoginSource::AdminPassword => self.admin_password_file.is_some(),
            LoginSource::Ldap => self.ldap.is_some(),
            LoginSource::Oidc => self.sso.is_some(),
            LoginSource::TokenServer => self.token_server.is_some(),
            LoginSource::Certificates => self.certificate_login,
        };
        LoginSource::ALL.into_iter().filter(is_set).collect()
    }

    pub(crate) fn sign_on_interval(&self) -> Option<Duration> {
        self.sso.as_ref().map(|_| self.token_lifetime)
    }

    /// Returns the names of the sources that [`AccessOptions::login_sources`] returns.
    pub fn sources(&self) -> Vec<&'static str> {
        self.login_sources()
            .into_iter()
            .map(LoginSource::name)
            .collect()
    }
}

/// An authentication method that can be enabled in a node's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoginSource {
    /// An htpasswd file, configured with `auth.htpasswd_file`.
    Htpasswd,
    /// The initial password of the user `admin`, configured with `auth.admin_password_file`.
    AdminPassword,
    /// An LDAP directory, configured in the `[ldap]` section.
    Ldap,
    /// Single sign-on.
    Oidc,
    /// An external token server, configured in the `[token_server]` section.
    TokenServer,
    /// Client certificates.
    Certificates,
}

impl LoginSource {
    const ALL: [LoginSource; 6] = [
        LoginSource::Htpasswd,
        LoginSource::AdminPassword,
        LoginSource::Ldap,
        LoginSource::Oidc,
        LoginSource::TokenServer,
        LoginSource::Certificates,
    ];

    /// Returns the source's name. `clusterctl auth status` prints these names, and nodes report them to each other.
    pub fn name(self) -> &'static str {
        match self {
            LoginSource::Htpasswd => "htpasswd",
            LoginSource::AdminPassword => "admin password",
            LoginSource::Ldap => "ldap",
            LoginSource::Oidc => "oidc",
            LoginSource::TokenServer => "token server",
            LoginSource::Certificates => "client certificates",
        }
    }

    /// The inverse of [`LoginSource::name`].
    pub fn named(name: &str) -> Option<LoginSource> {
        LoginSource::ALL
            .into_iter()
            .find(|source| source.name() == name)
    }

    /// Returns true if this source identifies users by name alone, without a local account or a single sign-on
    /// identity.
    pub fn admits_by_name(self) -> bool {
        matches!(
            self,
            LoginSource::Htpasswd | LoginSource::Ldap | LoginSource::Certificates
        )
    }
}

/// An LDAP directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LdapOptions {
    /// The server's URL, starting with `ldap://` or `ldaps://`.
    pub url: String,
    /// True if an `ldap://` connection is upgraded to TLS with StartTLS.
    pub starttls: bool,
    /// A file of CA certificates to trust instead of the system's root certificates.
    pub ca_file: Option<PathBuf>,
    /// The DN of the account used for searches, and the path of its password file. If `None`, searches are anonymous.
    pub bind: Option<(String, PathBuf)>,
    /// The base DN under which to search for users.
    pub user_base: String,
    /// The search filter that finds a user. `{user}` is replaced with the login name.
    pub user_filter: String,
    /// The base DN under which to search for groups. If `None`, groups are not looked up.
    pub group_base: Option<String>,
    /// The search filter that finds a user's groups. It may use the placeholders `{dn}` and `{user}`.
    pub group_filter: String,
    /// The timeout for a whole login, including the connection, searches and bind.
    pub timeout: Duration,
    /// How long a successful login is remembered.
    pub cache_time: Duration,
}

/// An OIDC provider for single sign-on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SsoOptions {
    /// The provider's issuer URL, exactly as it appears in the `iss` claim of its tokens.
    pub issuer: String,
    /// The OAuth client ID under which this registry is registered with the provider.
    pub client_id: String,
    /// The file that contains the OAuth client secret, or `None` for a public client.
    pub client_secret_file: Option<PathBuf>,
    /// The scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    /// The name of the claim that contains the user's name.
    pub user_claim: String,
    /// True if the operator has chosen `user_claim`, and so vouches that users cannot edit that claim.
    pub is_user_claim_chosen: bool,
    /// The claim that lists the user's groups.
    pub groups_claim: String,
    /// The maximum lifetime of personal tokens created by single sign-on users.
    pub token_max_lifetime: Duration,
}

/// An external token server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenServerOptions {
    /// The URL from which clients request tokens.
    pub realm: String,
    /// The tokens' audience.
    pub service: String,
    /// The tokens' issuer.
    pub issuer: String,
    /// A file of trusted certificates: either the token signing certificates or the CAs that issue them.
    pub certificates_file: Option<PathBuf>,
    /// A JSON Web Key Set file with the public keys that verify tokens.
    pub jwks_file: Option<PathBuf>,
}
