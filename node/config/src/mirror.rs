//! The configuration of the pull-through cache.

use std::collections::BTreeMap;
use std::path::PathBuf;

use metadata::resource::Kind as _;
use mirror::cache::{Configured, Upstreams};
use proto::resource::{RemoteEndpoint, RemoteSecret, Upstream};
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::values;

/// The `[mirror]` section of the configuration: credential helpers and this node's default upstream registry.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct MirrorSection {
    /// The credential helpers that upstreams and sync rules may use, each as `NAME=PROGRAM`.
    #[serde(deserialize_with = "values::list")]
    pub credential_helpers: Vec<String>,
    /// The URL of this node's default upstream registry. If it is empty, none is configured.
    pub url: String,
    /// The name prefix under which the upstream's repositories are cached.
    pub name: String,
    /// The user name for logging in to the upstream.
    pub username: String,
    /// The password or token for logging in to the upstream.
    pub password: values::Secret,
    /// The name of an entry in `credential_helpers` to use instead of a user name and password.
    pub credential_helper: String,
    /// How long a cached tag is served before it is checked against the upstream again.
    #[serde(deserialize_with = "values::millis")]
    pub ttl_ms: u64,
    /// Cached images are evicted after this long without a pull. If the value is 0, idle images are kept.
    #[serde(deserialize_with = "values::period")]
    pub max_idle_ms: u64,
    /// The cache size above which images are evicted, or 0 for no limit.
    #[serde(deserialize_with = "values::bytes")]
    pub max_bytes: u64,
}

impl Default for MirrorSection {
    fn default() -> Self {
        MirrorSection {
            credential_helpers: Vec::new(),
            url: String::new(),
            name: "mirror".into(),
            username: String::new(),
            password: values::Secret::default(),
            credential_helper: String::new(),
            ttl_ms: 300_000,
            max_idle_ms: 7 * 86_400_000,
            max_bytes: 0,
        }
    }
}

impl MirrorSection {
    /// Parses `credential_helpers` into a map from each helper's name to its program.
    pub fn helpers(&self) -> Result<BTreeMap<String, PathBuf>, ConfigError> {
        let helper = |text: &String| match text.split_once('=') {
            Some((name, program)) if !name.is_empty() && !program.is_empty() => {
                Ok((name.trim().to_owned(), program.trim().into()))
            }
            _ => invalid(
                "mirror",
                "credential_helpers",
                format!("expected NAME=PROGRAM, not {text:?}"),
            ),
        };
        self.credential_helpers.iter().map(helper).collect()
    }

    /// Validates and returns the default upstream, or `None` if `url` is empty.
    pub fn upstream(&self) -> Result<Option<Configured>, ConfigError> {
        if !self.helpers()?.contains_key(&self.credential_helper)
            && !self.credential_helper.is_empty()
        {
            return invalid(
                "mirror",
                "credential_helper",
                "this helper is not among mirror.credential_helpers",
            );
        } else if self.url.is_empty() {
            return Ok(None);
        }
        let mut endpoint = RemoteEndpoint {
            url: self.url.clone(),
            username: self.username.clone(),
            credential_helper: self.credential_helper.clone(),
            ca_pem: String::new(),
        };
        let namespace = mirror::normalize_upstream(&mut endpoint)
            .or_else(|error| invalid("mirror", "url", error.0))?;
        let secret = RemoteSecret {
            password: self.password.0.clone(),
            ..RemoteSecret::default()
        };
        let upstream = Upstream {
            endpoint: Some(endpoint),
            namespace,
            is_default: true,
            ttl_ms: self.ttl_ms,
            max_bytes: self.max_bytes,
            max_idle_ms: self.max_idle_ms,
        };
        Upstreams::validate(&self.name, &upstream)
            .or_else(|error| invalid("mirror", "name", error.0))?;
        Ok(Some(Configured {
            name: self.name.clone(),
            upstream,
            secret,
        }))
    }
}
