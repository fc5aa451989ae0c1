//! The configuration for browsers: the `[ui]` and `[oidc]` sections, and `http.cors_origins`.

use std::path::PathBuf;
use std::time::Duration;

use access::SsoOptions;
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::{RawConfig, values};

/// The `[ui]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct UiSection {
    /// True if the node serves the web UI at `/ui/`.
    #[serde(deserialize_with = "values::flag")]
    pub enabled: bool,
    /// How long a browser stays logged in.
    #[serde(deserialize_with = "values::millis")]
    pub session_lifetime_ms: u64,
}

impl Default for UiSection {
    fn default() -> Self {
        UiSection {
            enabled: true,
            session_lifetime_ms: 8 * 3_600_000,
        }
    }
}

/// The `[oidc]` section of the configuration: single sign-on for the web UI.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct OidcSection {
    /// The issuer URL of the OIDC provider. An empty URL disables single sign-on.
    pub issuer: String,
    /// This registry's client ID at the OIDC provider.
    pub client_id: String,
    /// A file with the client secret. If the path is empty, the registry acts as a public client.
    pub client_secret_file: PathBuf,
    /// The scopes to request in addition to `openid`.
    #[serde(deserialize_with = "values::list")]
    pub scopes: Vec<String>,
    /// The claim with the user's name.
    pub user_claim: String,
    /// The claim that lists the user's groups.
    pub groups_claim: String,
    /// The maximum lifetime of the personal tokens of single sign-on users.
    #[serde(deserialize_with = "values::millis")]
    pub token_max_lifetime_ms: u64,
}

impl Default for OidcSection {
    fn default() -> Self {
        OidcSection {
            issuer: String::new(),
            client_id: String::new(),
            client_secret_file: PathBuf::new(),
            scopes: vec!["profile".into(), "email".into()],
            user_claim: "preferred_username".into(),
            groups_claim: "groups".into(),
            token_max_lifetime_ms: 30 * 86_400_000,
        }
    }
}

pub(super) fn check(raw: &RawConfig) -> Result<(), ConfigError> {
    // A session cannot last longer than a day, because the key that signed it is only kept for a day after a key
    // rotation.
    if !(60_000..=24 * 3_600_000).contains(&raw.ui.session_lifetime_ms) {
        return invalid(
            "ui",
            "session_lifetime_ms",
            "must be from 1 minute to 24 hours",
        );
    }
    if !raw
        .http
        .prefix
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/-._~".contains(c))
    {
        return invalid("http", "prefix", "must be a path such as /registry");
    }
    let is_origin = |text: &str| {
        values::is_url(text, &["http", "https"])
            && text.trim_end_matches('/').matches('/').count() == 2
            && !text.contains(['*', '@', '?'])
    };
    match raw
        .http
        .cors_origins
        .iter()
        .find(|text| *text != "*" && !is_origin(text))
    {
        Some(text) => invalid(
            "http",
            "cors_origins",
            format!("{text:?} is neither * nor an origin such as https://ui.example.com"),
        ),
        None => Ok(()),
    }
}

/// Validates the `[oidc]` section, and returns `None` if it is not set. An incomplete section is an error, so that the
/// registry does not start without authentication by mistake.
pub(super) fn sso(raw: &RawConfig) -> Result<Option<SsoOptions>, ConfigError> {
    let section = &raw.oidc;
    if *section == OidcSection::default() {
        return Ok(None);
    }
    if !SsoOptions::is_issuer(&section.issuer) {
        return invalid("oidc", "issuer", "must be an https URL");
    }
    if section.client_id.is_empty() {
        return invalid("oidc", "client_id", "is required");
    }
    Ok(Some(SsoOptions {
        issuer: section.issuer.clone(),
        client_id: section.client_id.clone(),
        client_secret_file: values::file(&section.client_secret_file),
        scopes: section.scopes.clone(),
        user_claim: section.user_claim.clone(),
        is_user_claim_chosen: false,
        groups_claim: section.groups_claim.clone(),
        token_max_lifetime: Duration::from_millis(section.token_max_lifetime_ms),
    }))
}
