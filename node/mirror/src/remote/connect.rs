//! Builds a client for a remote registry from its stored endpoint settings.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use access::vault::Vault;
use metadata::resource::Invalid;
use prost::Message as _;
use proto::resource::{RemoteEndpoint, RemoteSecret};
use reqwest::{Proxy, Url};
use trust::web::CertificateDer;

use super::Remote;
use super::auth::Login;
use super::error::request_failed;
use super::helper::Credentials;
use super::resolve::Resolver;
use registry::content::{ContentError, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const HUB_URL: &str = "https://registry-1.docker.io";
const HUB_HOSTS: [&str; 4] = [
    "docker.io",
    "index.docker.io",
    "registry.hub.docker.com",
    "hub.docker.com",
];

/// Creates clients for remote registries.
#[derive(Clone)]
pub struct Connector {
    /// The secret store that holds registry passwords and proxy URLs.
    pub vault: Vault,
    /// The paths of the credential helpers that this node may run, keyed by name.
    pub credential_helpers: BTreeMap<String, PathBuf>,
    /// The maximum size of a manifest that is read from a remote registry.
    pub manifest_max_bytes: runtime::Live<usize>,
}

impl Connector {
    /// Checks that this node can build a client from these settings, without sending a request.
    pub fn check(&self, endpoint: &RemoteEndpoint, secret: &RemoteSecret) -> Result<()> {
        self.connect(endpoint, secret).map(drop)
    }

    /// Like [`Connector::check`], but uses the stored password and proxy. Fails if they were stored for a different
    /// URL, because they would silently stop being used.
    pub fn check_stored(&self, endpoint: &RemoteEndpoint, secret_name: &str) -> Result<()> {
        match self.stored(secret_name) {
            None if endpoint.username.is_empty() => self.check(endpoint, &RemoteSecret::default()),
            Some(secret) if secret.url == endpoint.url => self.check(endpoint, &secret),
            _ => Err(ContentError::Invalid(
                "no password or proxy is stored for this URL; run `upstream add --replace` or \
                 `sync add --replace` to set the URL together with its password and proxy"
                    .to_owned(),
            )),
        }
    }

    /// Sends a test request to check that the registry is reachable from this node and accepts the credentials.
    pub async fn probe(&self, endpoint: &RemoteEndpoint, secret: &RemoteSecret) -> Result<()> {
        let remote = self.connect(endpoint, secret)?;
        let outcome = tokio::time::timeout(PROBE_TIMEOUT, remote.probe()).await;
        outcome.unwrap_or_else(|_| {
            Err(ContentError::Unavailable(format!(
                "{} has not responded in {} s",
                endpoint.url,
                PROBE_TIMEOUT.as_secs()
            )))
        })
    }

    /// Returns an error if the registry responds but does not serve an Argosy event feed. An unreachable registry
    /// passes the check.
    pub async fn check_feed(&self, endpoint: &RemoteEndpoint, secret: &RemoteSecret) -> Result<()> {
        let remote = self.connect(endpoint, secret)?;
        match tokio::time::timeout(CONNECT_TIMEOUT, remote.feed_position()).await {
            Ok(Err(error)) if !error.is_retryable() => Err(error),
            _ => Ok(()),
        }
    }

    fn stored(&self, secret_name: &str) -> Option<RemoteSecret> {
        // Ignore vault errors: an endpoint without a password or proxy needs no secret, and this node may have no
        // encryption key.
        let value = self.vault.get(secret_name).ok()?.value?;
        RemoteSecret::decode(value.as_slice()).ok()
    }

    pub(crate) fn connect_stored(
        &self,
        endpoint: &RemoteEndpoint,
        secret_name: &str,
    ) -> Result<Remote> {
        match self
            .stored(secret_name)
            .filter(|secret| secret.url == endpoint.url)
        {
            Some(secret) => self.connect(endpoint, &secret),
            None if endpoint.username.is_empty() => {
                self.connect(endpoint, &RemoteSecret::default())
            }
            None => Err(ContentError::Unavailable(format!(
                "the password of {secret_name} cannot be read; add it again with --replace"
            ))),
        }
    }

    pub(crate) fn connect(
        &self,
        endpoint: &RemoteEndpoint,
        secret: &RemoteSecret,
    ) -> Result<Remote> {
        let login = match (
            endpoint.credential_helper.as_str(),
            endpoint.username.clone(),
        ) {
            ("", username) if username.is_empty() => Login::Anonymous,
            ("", username) => Login::Password(Credentials {
                username,
                secret: secret.password.clone(),
            }),
            (name, _) => {
                Login::Helper(self.credential_helpers.get(name).cloned().ok_or_else(|| {
                    ContentError::Invalid(format!(
                        "this node's setting mirror.credential_helpers has no helper {name:?}"
                    ))
                })?)
            }
        };
        let hosts = [&endpoint.url, &secret.proxy]
            .into_iter()
            .filter_map(|url| Some(Url::parse(url).ok()?.host_str()?.to_owned()));
        let mut client = trust::web::client(&authorities(endpoint)?)
            .dns_resolver(Resolver::new(hosts.collect()))
            .connect_timeout(CONNECT_TIMEOUT);
        if !secret.proxy.is_empty() {
            let proxy = Url::parse(&secret.proxy)
                .ok()
                .filter(|url| matches!(url.scheme(), "http" | "https"));
            client =
                client.no_proxy().proxy(
                    Proxy::all(proxy.ok_or_else(|| {
                        Invalid("the proxy must be an http or https URL".to_owned())
                    })?)
                    .map_err(request_failed)?,
                );
        }
        Ok(Remote::new(
            client.build().map_err(request_failed)?,
            parse_url(split_path(&endpoint.url).0)?,
            login,
            self.manifest_max_bytes.clone(),
        ))
    }
}

/// Validates an endpoint and reduces its URL to scheme, host and port. Returns the registry's host as it appears in
/// image names, such as `docker.io`.
pub fn normalize_endpoint(endpoint: &mut RemoteEndpoint) -> std::result::Result<String, Invalid> {
    endpoint.ca_pem = trust::pem::only_certificates(endpoint.ca_pem.as_bytes())
        .map_err(|error| Invalid(format!("invalid CA: {error}")))?;
    if !endpoint.username.is_empty() && !endpoint.credential_helper.is_empty() {
        return Err(Invalid(
            "use either a username or a credential helper".to_owned(),
        ));
    }
    let url = parse_url(&endpoint.url)?;
    endpoint.url = url.origin().ascii_serialization();
    if endpoint.url == HUB_URL || HUB_HOSTS.contains(&url.authority()) {
        HUB_URL.clone_into(&mut endpoint.url);
        return Ok(HUB_HOSTS[0].to_owned());
    }
    Ok(url.authority().to_owned())
}

/// Like [`normalize_endpoint`], but keeps a path, which becomes the prefix of the repositories' names. The result then
/// includes the path, as image names do.
pub fn normalize_upstream(endpoint: &mut RemoteEndpoint) -> std::result::Result<String, Invalid> {
    let url = endpoint.url.trim().to_owned();
    let (origin, path) = split_path(&url);
    if path.is_empty() {
        return normalize_endpoint(endpoint);
    }
    let path = oci::RepositoryName::parse(path).map_err(|_| {
        Invalid("the URL's path must be the start of a repository name, as in https://harbor.example.com/project".to_owned())
    })?;
    origin.clone_into(&mut endpoint.url);
    let host = normalize_endpoint(endpoint)?;
    endpoint.url = format!("{}/{path}", endpoint.url);
    Ok(format!("{host}/{path}"))
}

/// Splits a registry's URL into its origin and its path, without `/v2/` and without the outer slashes.
pub(crate) fn split_path(url: &str) -> (&str, &str) {
    let host = url.find("://").map_or(0, |at| at + 3);
    let (origin, path) = url.split_at(url[host..].find('/').map_or(url.len(), |at| host + at));
    match path.trim_matches('/') {
        "v2" => (origin, ""),
        path => (origin, path.strip_prefix("v2/").unwrap_or(path)),
    }
}

// The errors do not quote the URL: it may contain a password.
fn parse_url(text: &str) -> std::result::Result<Url, Invalid> {
    let text = text.trim();
    let url = if text.contains("://") {
        Url::parse(text)
    } else {
        Url::parse(&format!("https://{text}"))
    };
    let url = url
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.query().is_none());
    match url.filter(|url| matches!(url.path().trim_end_matches('/'), "" | "/v2")) {
        Some(url) if url.username().is_empty() && url.password().is_none() => Ok(url),
        Some(_) => Err(Invalid("the registry's URL must not contain a login; give the username and password separately".to_owned())),
        None => Err(Invalid("expected a registry's URL without a path, such as https://ghcr.io".to_owned())),
    }
}

fn authorities(
    endpoint: &RemoteEndpoint,
) -> std::result::Result<Vec<CertificateDer<'static>>, Invalid> {
    if endpoint.ca_pem.is_empty() {
        return Ok(Vec::new());
    }
    trust::pem::certificates(endpoint.ca_pem.as_bytes())
        .map_err(|error| Invalid(format!("invalid CA: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(url: &str) -> Option<(String, String)> {
        let mut endpoint = RemoteEndpoint {
            url: url.to_owned(),
            ..RemoteEndpoint::default()
        };
        let namespace = normalize_endpoint(&mut endpoint).ok()?;
        Some((endpoint.url, namespace))
    }

    #[test]
    fn only_an_upstream_has_a_path() {
        for given in ["Harbor.test/team/a/", "https://harbor.test:443/v2/team/a"] {
            let url = given.to_owned();
            let mut endpoint = RemoteEndpoint {
                url,
                ..RemoteEndpoint::default()
            };
            assert_eq!(
                normalize_upstream(&mut endpoint).unwrap(),
                "harbor.test/team/a"
            );
            assert_eq!(
                (&*endpoint.url, normalized(given)),
                ("https://harbor.test/team/a", None)
            );
        }
    }

    #[test]
    fn urls_are_taken_as_people_write_them() {
        for (given, url, namespace) in [
            ("docker.io", HUB_URL, "docker.io"),
            ("https://registry-1.docker.io/v2/", HUB_URL, "docker.io"),
            (" HTTPS://GHCR.io:443/ ", "https://ghcr.io", "ghcr.io"),
            ("http://old:5000", "http://old:5000", "old:5000"),
        ] {
            assert_eq!(
                normalized(given),
                Some((url.to_owned(), namespace.to_owned()))
            );
        }
        for given in [
            "",
            "ftp://a",
            "https://a/team",
            "https://u:p@a",
            "https://a?x=1",
        ] {
            assert_eq!(normalized(given), None, "{given}");
        }
    }
}
