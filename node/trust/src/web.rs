//! Shared HTTPS client setup for external servers, such as identity providers, webhook endpoints and telemetry
//! collectors.

mod addresses;
mod proxy;
mod verifier;

use std::sync::LazyLock;
use std::time::Duration;

pub use addresses::look_up;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
pub use rustls_pki_types::CertificateDer;
use rustls_pki_types::TrustAnchor;
pub use verifier::{names_a_host, tls_config};

use self::proxy::Proxies;
use self::verifier::names_a_server;
use crate::Cause;

/// The time for a connection. The host's addresses share it equally, so a dead one leaves time for the others.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

/// The system's root CAs. If the system has none, as in the container image, Mozilla's roots are used.
static ROOTS: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(|| {
    let system = rustls_native_certs::load_native_certs().certs;
    if system.is_empty() {
        webpki_root_certs::TLS_SERVER_ROOT_CERTS.to_vec()
    } else {
        system
    }
});

/// The server certificates in the system's trust store, whether self-signed or not. A server that presents one of these
/// certificates is trusted. curl and Docker trust such a server too.
static SELF_SIGNED_SERVERS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| Vec::from_iter(ROOTS.iter().filter(|root| names_a_server(root)).cloned()));

/// Returns the root CAs that are trusted by default.
pub fn roots() -> &'static [CertificateDer<'static>] {
    &ROOTS
}

/// Returns the default root CAs plus `more`, as trust anchors for tonic.
pub fn anchors(more: &[CertificateDer<'static>]) -> Vec<TrustAnchor<'static>> {
    let anchors = ROOTS
        .iter()
        .chain(more)
        .flat_map(webpki::anchor_from_trusted_cert);
    anchors.map(|anchor| anchor.to_owned()).collect()
}

/// Returns the default root CAs plus `more`, as certificates for reqwest.
pub fn certificates(more: &[CertificateDer<'static>]) -> Vec<reqwest::Certificate> {
    ROOTS
        .iter()
        .chain(more)
        .flat_map(|der| reqwest::Certificate::from_der(der))
        .collect()
}

/// Returns the proxy that the environment's variables choose for each URL.
pub fn proxy() -> reqwest::Proxy {
    let proxies = Proxies::of(|name| std::env::var(name).ok());
    reqwest::Proxy::custom(move |url| proxies.as_ref()?.choose(url))
}

/// Returns a builder for an HTTP client that follows no redirects. It trusts the default root CAs plus `more`, which
/// may contain CA certificates or servers' own certificates. It uses the proxies that the environment names, so call
/// `no_proxy` before you add another.
pub fn client(more: &[CertificateDer<'static>]) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("argosy/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .dns_resolver(addresses::Resolver)
        .connector_layer(tower::util::MapFutureLayer::new(addresses::learn))
        .proxy(proxy());
    let servers = Vec::from_iter(SELF_SIGNED_SERVERS.iter().chain(more).cloned());
    match servers
        .iter()
        .any(names_a_host)
        .then(|| tls_config(&ROOTS, &servers))
    {
        Some(Ok(tls)) => builder.tls_backend_preconfigured(tls),
        _ => builder.tls_certs_only(certificates(more)),
    }
}

/// Returns the pause that a response asks for in `Retry-After`, up to 15 minutes. A date counts from the response's own `Date`.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    let pause = match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => date(RETRY_AFTER)?.duration_since(date(DATE)?).ok()?,
    };
    Some(pause.min(Duration::from_mins(15)))
}

/// Generic advice for an untrusted certificate, for callers that do not know which setting holds the CA file.
pub const NAME_THE_CA: &str =
    "add the server's CA certificate to the CA file that is configured for this server";

/// Formats an error with its cause, and with advice if the cause is known. Libraries often leave the cause, such as an
/// unknown CA, out of their own message.
pub fn describe(error: &dyn std::error::Error) -> String {
    if let Some(cause) = Cause::behind(error) {
        return format!("{error}: {}", cause.explain(NAME_THE_CA));
    }
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
