//! What a node's configuration says about logins.

use std::path::PathBuf;
use std::time::Duration;

use crate::policy::Role;

/// Login sources and limits.
#[derive(Clone, Debug)]
pub struct AccessOptions {
    /// How long a bearer token is valid.
    pub token_lifetime: Duration,
    /// How long a browser stays logged in.
    pub session_lifetime: Duration,
    /// Requests a second for each principal; 0: unlimited.
    pub requests_per_second: u32,
    /// Users in a file.
    pub htpasswd_file: Option<PathBuf>,
    /// What they may do in every repository, besides their grants.
    pub htpasswd_role: Option<Role>,
    /// Further CAs for OIDC issuers.
    pub oidc_ca_file: Option<PathBuf>,
    /// The password with which the user `admin` is created when this node turns authentication on.
    pub admin_password_file: Option<PathBuf>,
    /// Whether a verified client certificate logs in as the user that its CN names.
    pub certificate_login: bool,
    /// Users in a directory.
    pub ldap: Option<LdapOptions>,
    /// Users of an OIDC provider, who log in with a browser.
    pub sso: Option<SsoOptions>,
    /// Another server that issues tokens.
    pub token_server: Option<TokenServerOptions>,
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
        }
    }
}

impl AccessOptions {
    /// The configured login sources. Any of them turns authentication on for the cluster.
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

    /// The names of [`AccessOptions::login_sources`].
    pub fn sources(&self) -> Vec<&'static str> {
        self.login_sources()
            .into_iter()
            .map(LoginSource::name)
            .collect()
    }
}

/// A way to log in that a node's configuration adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoginSource {
    /// `auth.htpasswd_file`.
    Htpasswd,
    /// `auth.admin_password_file`.
    AdminPassword,
    /// `[ldap]`.
    Ldap,
    /// Single sign-on.
    Oidc,
    /// `[token_server]`.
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

    /// As `auth status` prints it, and as nodes report it to each other.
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

    /// Whether it lets in a name that is no local user, without single sign-on.
    pub fn admits_by_name(self) -> bool {
        matches!(
            self,
            LoginSource::Htpasswd | LoginSource::Ldap | LoginSource::Certificates
        )
    }
}

/// An LDAP directory.
#[derive(Clone, Debug)]
pub struct LdapOptions {
    /// `ldap://` or `ldaps://`.
    pub url: String,
    /// Upgrade an `ldap://` connection.
    pub starttls: bool,
    /// CAs instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// The account that searches, and the file with its password; `None`: anonymous.
    pub bind: Option<(String, PathBuf)>,
    /// Where users are.
    pub user_base: String,
    /// Finds one user; contains `{user}`.
    pub user_filter: String,
    /// Where groups are; `None`: no groups.
    pub group_base: Option<String>,
    /// Finds a user's groups by `{dn}` or `{user}`.
    pub group_filter: String,
    /// For one whole login.
    pub timeout: Duration,
    /// How long a successful login is remembered.
    pub cache_time: Duration,
}

/// An OIDC provider for single sign-on.
#[derive(Clone, Debug)]
pub struct SsoOptions {
    /// Exactly as its tokens name it.
    pub issuer: String,
    /// This registry at the provider.
    pub client_id: String,
    /// `None` for a public client.
    pub client_secret_file: Option<PathBuf>,
    /// Requested besides `openid`.
    pub scopes: Vec<String>,
    /// The claim with the user's name.
    pub user_claim: String,
    /// The claim with their groups.
    pub groups_claim: String,
    /// The longest life of their personal tokens: the registry never learns that the provider removed a user.
    pub token_max_lifetime: Duration,
}

/// An external token server.
#[derive(Clone, Debug)]
pub struct TokenServerOptions {
    /// Where clients get tokens.
    pub realm: String,
    /// The tokens' audience.
    pub service: String,
    /// The tokens' issuer.
    pub issuer: String,
    /// Certificates that sign tokens, or issue the certificates that do.
    pub certificates_file: Option<PathBuf>,
    /// Keys that sign tokens.
    pub jwks_file: Option<PathBuf>,
}
