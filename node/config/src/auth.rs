//! The configuration sections for authentication: `[auth]`, `[ldap]` and `[token_server]`.

use std::path::PathBuf;
use std::time::Duration;

use access::{AccessOptions, LdapOptions, TokenServerOptions};
use serde::{Deserialize, Serialize};

use super::RawConfig;
use super::error::{ConfigError, invalid};
use super::values::{self, file};

/// The `[auth]` section of the configuration: how clients log in.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthSection {
    /// The authentication scheme that the `WWW-Authenticate` header asks clients to use.
    #[serde(deserialize_with = "values::choice")]
    pub challenge: Challenge,
    /// How long a bearer token is valid.
    #[serde(deserialize_with = "values::millis")]
    pub token_lifetime_ms: u64,
    /// The maximum number of requests per second that each principal may send to this node, or 0 for no limit.
    pub requests_per_second: u32,
    /// The path of an htpasswd file with bcrypt hashes. An empty path disables htpasswd logins.
    pub htpasswd_file: PathBuf,
    /// The role that htpasswd users have on every repository, in addition to their grants. With `none`, only their
    /// grants apply.
    pub htpasswd_role: String,
    /// A file with additional CA certificates to trust when connecting to OIDC issuers.
    pub oidc_ca_file: PathBuf,
    /// A file with the initial password of the user `admin`. If the path is empty, that user is not created.
    pub admin_password_file: PathBuf,
}

impl Default for AuthSection {
    fn default() -> Self {
        AuthSection {
            challenge: Challenge::Bearer,
            token_lifetime_ms: 300_000,
            requests_per_second: 0,
            htpasswd_file: PathBuf::new(),
            htpasswd_role: "none".into(),
            oidc_ca_file: PathBuf::new(),
            admin_password_file: PathBuf::new(),
        }
    }
}

/// The authentication scheme that clients are asked to use. Bearer tokens and passwords are both accepted with either
/// scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Challenge {
    /// The Docker token flow.
    Bearer,
    /// HTTP Basic authentication, which sends the password with every request. Clients then cannot pull anonymously.
    Basic,
}

/// The `[ldap]` section of the configuration: logins through an LDAP directory.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct LdapSection {
    /// The server's URL, as `ldaps://HOST` or `ldap://HOST`. An empty URL disables LDAP.
    pub url: String,
    /// Upgrade an `ldap://` connection to TLS.
    #[serde(deserialize_with = "values::flag")]
    pub starttls: bool,
    /// A file with the CA certificates to trust instead of the system's CAs.
    pub ca_file: PathBuf,
    /// The DN of the account that is used to search the directory. If it is empty, searches are anonymous.
    pub bind_dn: String,
    /// A file with the password of the `bind_dn` account.
    pub bind_password_file: PathBuf,
    /// The base DN of the search for users.
    pub user_base: String,
    /// The LDAP filter that finds a user. `{user}` stands for the login name.
    pub user_filter: String,
    /// The base DN of the search for groups. If it is empty, groups are not looked up.
    pub group_base: String,
    /// The LDAP filter that finds a user's groups. `{dn}` stands for the user's DN, and `{user}` for the login name.
    pub group_filter: String,
    /// The total time that the LDAP requests of one login may take.
    #[serde(deserialize_with = "values::millis")]
    pub timeout_ms: u64,
    /// How long a successful login is remembered.
    #[serde(deserialize_with = "values::millis")]
    pub cache_ms: u64,
}

impl Default for LdapSection {
    fn default() -> Self {
        LdapSection {
            url: String::new(),
            starttls: false,
            ca_file: PathBuf::new(),
            bind_dn: String::new(),
            bind_password_file: PathBuf::new(),
            user_base: String::new(),
            user_filter: "(uid={user})".into(),
            group_base: String::new(),
            group_filter: "(|(member={dn})(uniqueMember={dn})(memberUid={user}))".into(),
            timeout_ms: 5_000,
            cache_ms: 60_000,
        }
    }
}

/// The `[token_server]` section of the configuration: an external server that issues bearer tokens.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenServerSection {
    /// The URL at which clients request tokens. If it is empty, the nodes issue tokens themselves.
    pub realm: String,
    /// The tokens' audience.
    pub service: String,
    /// The tokens' issuer.
    pub issuer: String,
    /// A file with the token server's signing certificates, or with the CA certificates that issued them.
    pub certificates_file: PathBuf,
    /// A JWKS file with the public keys that verify the token server's signatures.
    pub jwks_file: PathBuf,
}

pub(super) fn check(raw: &RawConfig) -> Result<AccessOptions, ConfigError> {
    let auth = &raw.auth;
    // The lower limit exists because Docker assumes that every token lasts at least a minute. The upper limit exists
    // because a signing key is only kept for a day after the key was rotated.
    if !(60_000..=12 * 3_600_000).contains(&auth.token_lifetime_ms) {
        return invalid(
            "auth",
            "token_lifetime_ms",
            "must be from 1 minute to 12 hours",
        );
    }
    let htpasswd_role = match auth.htpasswd_role.trim().parse() {
        _ if auth.htpasswd_role.trim().eq_ignore_ascii_case("none") => None,
        Ok(_) if file(&auth.htpasswd_file).is_none() => {
            return invalid("auth", "htpasswd_role", "needs auth.htpasswd_file");
        }
        Ok(role) => Some(role),
        Err(error) => return invalid("auth", "htpasswd_role", format!("{error}, or none")),
    };
    let options = AccessOptions {
        token_lifetime: Duration::from_millis(auth.token_lifetime_ms),
        requests_per_second: auth.requests_per_second,
        htpasswd_file: file(&auth.htpasswd_file),
        htpasswd_role,
        oidc_ca_file: file(&auth.oidc_ca_file),
        admin_password_file: file(&auth.admin_password_file),
        certificate_login: raw.tls.client_certificate_login,
        ldap: ldap(&raw.ldap)?,
        sso: super::web::sso(raw)?,
        session_lifetime: Duration::from_millis(raw.ui.session_lifetime_ms),
        token_server: token_server(&raw.token_server)?,
        scan_database: (raw.scan.database.split_once(':'))
            .and_then(|(name, _)| oci::RepositoryName::parse(name).ok()),
        asks_for_basic: auth.challenge == Challenge::Basic,
        contents: access::FileContents::default(),
    };
    if options.token_server.is_some() && auth.challenge == Challenge::Basic {
        return invalid(
            "auth",
            "challenge",
            "must be \"bearer\" with a token server",
        );
    }
    let has_secret = file(&raw.grpc.authorities_file).is_none();
    let needs_key =
        !options.sources().is_empty() || !raw.acme.domains.is_empty() || raw.tls.uses_cluster_ca();
    match (has_secret, file(&raw.cluster.encryption_key_file)) {
        (true, Some(_)) => invalid(
            "cluster",
            "encryption_key_file",
            "this setting applies only with an external CA (grpc.authorities_file)",
        ),
        (false, None) if needs_key => invalid(
            "cluster",
            "encryption_key_file",
            "an encryption key is required for logins, ACME and tls.hosts when the nodes use an \
             external CA; create the key with `clusterctl certs new --out FILE`",
        ),
        _ => Ok(options),
    }
}

/// Validates the `[ldap]` section, and returns `None` if it is not set. An incomplete section is an error, so that the
/// registry does not start without authentication by mistake.
fn ldap(section: &LdapSection) -> Result<Option<LdapOptions>, ConfigError> {
    if *section == LdapSection::default() {
        return Ok(None);
    }
    let url = section.url.trim().to_lowercase();
    let uri = url.parse::<http::Uri>().ok().filter(|_| !url.contains('@'));
    match uri.as_ref().and_then(http::Uri::scheme_str) {
        Some("ldaps") if section.starttls => {
            return invalid(
                "ldap",
                "starttls",
                "StartTLS applies only to ldap://, because an ldaps:// connection is already \
                 encrypted",
            );
        }
        Some("ldap" | "ldaps") => {}
        _ => {
            return invalid(
                "ldap",
                "url",
                "must be ldaps://HOST[:PORT] or ldap://HOST[:PORT]",
            );
        }
    }
    if section.user_base.is_empty() {
        return invalid("ldap", "user_base", "is required");
    }
    if !section.user_filter.contains("{user}") || !LdapOptions::is_filter(&section.user_filter) {
        return invalid(
            "ldap",
            "user_filter",
            "must be an LDAP filter with {user}, such as (uid={user})",
        );
    }
    let names_user = ["{user}", "{dn}"]
        .iter()
        .any(|name| section.group_filter.contains(name));
    if !names_user || !LdapOptions::is_filter(&section.group_filter) {
        return invalid(
            "ldap",
            "group_filter",
            "must be an LDAP filter with {dn} or {user}, such as (member={dn})",
        );
    }
    let bind = file(&section.bind_password_file).map(|path| (section.bind_dn.clone(), path));
    if bind.is_none() != section.bind_dn.is_empty() {
        return invalid(
            "ldap",
            "bind_password_file",
            "must be set together with ldap.bind_dn",
        );
    }
    if section.timeout_ms == 0 {
        return invalid("ldap", "timeout_ms", "must be at least 1");
    }
    Ok(Some(LdapOptions {
        url,
        starttls: section.starttls,
        ca_file: file(&section.ca_file),
        bind,
        user_base: section.user_base.clone(),
        user_filter: section.user_filter.clone(),
        group_base: Some(section.group_base.clone()).filter(|base| !base.is_empty()),
        group_filter: section.group_filter.clone(),
        timeout: Duration::from_millis(section.timeout_ms),
        cache_time: Duration::from_millis(section.cache_ms),
    }))
}

fn token_server(section: &TokenServerSection) -> Result<Option<TokenServerOptions>, ConfigError> {
    if *section == TokenServerSection::default() {
        return Ok(None);
    }
    // These values appear as quoted strings in an HTTP header.
    let is_plain = |c: char| (' '..='~').contains(&c) && !"\"\\".contains(c);
    for (key, text) in [
        ("realm", &section.realm),
        ("service", &section.service),
        ("issuer", &section.issuer),
    ] {
        if text.is_empty() || !text.chars().all(is_plain) {
            return invalid(
                "token_server",
                key,
                "a value is required, and may contain only ASCII characters other than quotes and \
                 backslashes",
            );
        }
    }
    if !values::is_url(&section.realm, &["https", "http"]) {
        return invalid(
            "token_server",
            "realm",
            "must be a URL such as https://auth.example.com/token",
        );
    }
    let (certificates_file, jwks_file) =
        (file(&section.certificates_file), file(&section.jwks_file));
    if certificates_file.is_none() && jwks_file.is_none() {
        return invalid(
            "token_server",
            "certificates_file",
            "this setting is required unless token_server.jwks_file is set",
        );
    }
    Ok(Some(TokenServerOptions {
        realm: section.realm.clone(),
        service: section.service.clone(),
        issuer: section.issuer.clone(),
        certificates_file,
        jwks_file,
    }))
}
