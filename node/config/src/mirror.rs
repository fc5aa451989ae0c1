//! `[mirror]`

use std::collections::BTreeMap;
use std::path::PathBuf;

use metadata::resource::Kind as _;
use mirror::cache::{Configured, Upstreams};
use proto::resource::{RemoteEndpoint, RemoteSecret, Upstream};
use serde::{Deserialize, Serialize};

use super::check::{ConfigError, invalid};
use super::values;

/// `[mirror]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct MirrorSection {
    /// `NAME=PROGRAM` for each credential helper that upstreams and sync rules may use.
    #[serde(deserialize_with = "values::list")]
    pub credential_helpers: Vec<String>,
    /// A default upstream of this node; empty: none.
    pub url: String,
    /// The prefix of its cached repositories.
    pub name: String,
    /// The login there.
    pub username: String,
    /// Its password.
    pub password: values::Secret,
    /// One of `credential_helpers`, instead of a login.
    pub credential_helper: String,
    /// How long a tag is served without a check.
    #[serde(deserialize_with = "values::millis")]
    pub ttl_ms: u64,
    /// Evicts what was not pulled for this long; 0: never.
    #[serde(deserialize_with = "values::period")]
    pub max_idle_ms: u64,
    /// Evicts above this size; 0: no limit.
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
    /// The credential helpers by name.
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

    /// The default upstream, if one is set.
    pub fn upstream(&self) -> Result<Option<Configured>, ConfigError> {
        if !self.helpers()?.contains_key(&self.credential_helper)
            && !self.credential_helper.is_empty()
        {
            return invalid(
                "mirror",
                "credential_helper",
                "is not among mirror.credential_helpers",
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
        let namespace = mirror::normalize_endpoint(&mut endpoint)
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
