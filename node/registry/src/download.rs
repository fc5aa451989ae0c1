//! Decides where a client downloads a blob from: a node closer to the client, the bucket, or this node.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use oci::{Digest, RepositoryName};
use runtime::metrics::Counter;

use crate::{Caller, OpenBlob, Registry, Result, Seen};

/// The `User-Agent` substrings of clients that refuse redirects to private IP addresses. This covers the programs built
/// on go-containerregistry, such as crane, cosign, kaniko and Trivy. Trivy sends its own name since version 0.64.
const REFUSES_PRIVATE_ADDRESSES: [&str; 2] = ["go-containerregistry", "trivy/"];
/// The `User-Agent` substrings of clients that forward the `Authorization` header on a redirect within the same domain,
/// even to another port. This is the default behaviour of Go's HTTP client.
const KEEPS_LOGIN: [&str; 9] = [
    "containerd",
    "buildkit",
    "oras",
    "helm",
    "notation",
    "containers/",
    "skopeo",
    "buildah",
    "cri-o",
];

static REDIRECTS: LazyLock<Counter<2>> = LazyLock::new(|| {
    Counter::new(
        "argosy_redirects_total",
        "Downloads that were considered for a redirect, because a route or the bucket.redirect \
         setting applied. The outcome label shows whether the client was redirected, and if not, \
         why.",
        ["target", "outcome"],
    )
});

pub(crate) fn count(target: &str, outcome: &str) {
    REDIRECTS.add([target, outcome], 1);
}

/// How a client has reached this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Connection {
    /// The client connected without TLS.
    #[default]
    Plain,
    /// The client connected with TLS, and has accepted this node's certificate.
    Tls,
    /// The client connected through a proxy that terminates TLS, so it has seen only the proxy's certificate.
    TlsProxy,
}

/// The information about a client that decides whether it can be redirected. The default value is an unknown client,
/// which matches no route.
#[derive(Clone, Copy, Debug, Default)]
pub struct Client<'a> {
    /// The client's IP address. If this is `None`, the client is never redirected to another node.
    pub address: Option<IpAddr>,
    /// How the client connected, which indicates the certificates that it is likely to trust.
    pub connection: Connection,
    /// The host that the request was addressed to, with an optional port.
    pub host: &'a str,
    /// The request's `User-Agent` header.
    pub user_agent: &'a str,
    /// True if the request has an `Authorization` header.
    pub has_login: bool,
}

/// The host of a URL or of `HOST:PORT`.
fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    match authority.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => authority.split(':').next(),
    }
    .unwrap_or_default()
}

/// Whether the URL names a private, loopback or link-local IP address.
pub(crate) fn has_private_address(url: &str) -> bool {
    match host_of(url)
        .parse::<IpAddr>()
        .map(|address| address.to_canonical())
    {
        Ok(IpAddr::V4(address)) => {
            address.is_private() || address.is_loopback() || address.is_link_local()
        }
        Ok(IpAddr::V6(address)) => {
            address.is_unique_local() || address.is_loopback() || address.is_unicast_link_local()
        }
        Err(_) => false,
    }
}

impl Client<'_> {
    fn is_one_of(&self, programs: &[&str]) -> bool {
        let user_agent = self.user_agent.to_ascii_lowercase();
        programs.iter().any(|name| user_agent.contains(name))
    }

    /// Returns true if this client is known to refuse a redirect to `url`.
    pub(crate) fn refuses(&self, url: &str) -> bool {
        has_private_address(url)
            && host_of(url) != host_of(self.host)
            && self.is_one_of(&REFUSES_PRIVATE_ADDRESSES)
    }

    /// Returns true if `url` has an IPv6 address as its host and the client connected over IPv4, or the reverse. The
    /// client may then have no route to that host. Returns false for a loopback client, which has this node's routes.
    pub(crate) fn has_other_ip_version(&self, url: &str) -> bool {
        let (Some(own), Ok(target)) = (self.address, host_of(url).parse::<IpAddr>()) else {
            return false;
        };
        let own = own.to_canonical();
        !own.is_loopback() && own.is_ipv4() != target.to_canonical().is_ipv4()
    }

    /// Returns true if this client would forward its `Authorization` header to `url`. An object store rejects a request
    /// for a presigned URL that has this header.
    fn sends_login_to(&self, url: &str) -> bool {
        let target = format!(".{}", host_of(url)).to_ascii_lowercase();
        let domain = format!(".{}", host_of(self.host)).to_ascii_lowercase();
        self.has_login && target.ends_with(&domain) && self.is_one_of(&KEEPS_LOGIN)
    }
}

/// Where a client gets a stored blob.
#[allow(
    clippy::large_enum_variant,
    reason = "each request creates only one value and moves it once"
)]
pub enum Download {
    /// Redirect the client to the node with this base URL. The caller appends the blob's path.
    Node(String),
    /// Redirect the client to this presigned URL in the bucket.
    Bucket(String),
    /// Serve the blob from this node.
    Here(Seen<OpenBlob>),
}

impl Registry {
    /// Decides whether to redirect a download or to serve it from this node. A client cannot fall back after a failed
    /// redirect, so this node serves the blob whenever it has reason to expect such a failure.
    ///
    /// # Errors
    /// Returns the same errors as [`Registry::open_blob`].
    pub async fn download(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
        client: &Client<'_>,
    ) -> Result<Download> {
        if let Some(url) = self
            .route_download(caller, (repository, digest), client)
            .await?
        {
            return Ok(Download::Node(url));
        }
        if let Some(url) = self.blob_redirect(caller, repository, digest).await? {
            if client.refuses(&url) {
                count("bucket", "private-address");
            } else if client.has_other_ip_version(&url) {
                count("bucket", "ip-version");
            } else if client.sends_login_to(&url) {
                count("bucket", "same-host");
            } else {
                count("bucket", "redirected");
                return Ok(Download::Bucket(url));
            }
        }
        Ok(Download::Here(
            self.open_blob(caller, repository, digest).await?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(user_agent: &str) -> Client<'_> {
        Client {
            host: "Registry.example.com:5000",
            user_agent,
            has_login: true,
            ..Client::default()
        }
    }

    #[test]
    fn a_client_is_kept_from_an_address_of_the_other_ip_version() {
        for (address, url, expected) in [
            ("10.0.0.9", "https://[fd00::4]:5000", true),
            ("::ffff:10.0.0.9", "https://[fd00::4]:5000", true),
            ("fd00::9", "http://10.0.0.4:9000/bucket?signed", true),
            ("::ffff:10.0.0.9", "https://10.0.0.4:5000", false),
            ("fd00::9", "https://[fd00::4]:5000", false),
            ("10.0.0.9", "https://edge.example.com", false),
            ("::1", "https://10.0.0.4:5000", false),
        ] {
            let client = Client {
                address: Some(address.parse().unwrap()),
                ..Client::default()
            };
            assert_eq!(
                client.has_other_ip_version(url),
                expected,
                "{address} {url}"
            );
        }
    }

    #[test]
    fn only_known_clients_are_kept_from_private_addresses() {
        let crane = client("crane/0.21.6 go-containerregistry/v0.21.6");
        for (url, is_refused) in [
            ("https://10.0.0.4:5000", true),
            ("http://[fd00::1]:9000/bucket?signed", true),
            ("https://192.0.2.1", false),
            ("https://edge.example.com", false),
        ] {
            assert_eq!(crane.refuses(url), is_refused, "{url}");
            assert_eq!(client("trivy/0.71.0").refuses(url), is_refused, "{url}");
            assert!(!client("curl/8").refuses(url));
        }
        let on_same_host = Client {
            host: "10.0.0.4",
            ..crane
        };
        assert!(!on_same_host.refuses("https://10.0.0.4:5001"));
    }

    #[test]
    fn a_login_follows_within_the_domain() {
        let oras = client("oras/1.2.3");
        for (url, is_sent) in [
            ("http://registry.example.com:9000/bucket", true),
            ("https://s3.registry.example.com/bucket", true),
            ("https://myregistry.example.com/bucket", false),
        ] {
            assert_eq!(oras.sends_login_to(url), is_sent, "{url}");
            assert!(
                !Client {
                    has_login: false,
                    ..oras
                }
                .sends_login_to(url)
            );
            assert!(!client("docker/28.2.2 go/go1.24").sends_login_to(url));
        }
    }
}
