//! What clients of other people's HTTPS servers share: identity providers, webhooks and collectors.

mod verifier;

use std::sync::LazyLock;

pub use rustls_pki_types::CertificateDer;
use rustls_pki_types::TrustAnchor;
pub use verifier::{names_a_host, tls_config};

use self::verifier::names_a_server;
use crate::Cause;

/// The system's CAs, or Mozilla's where it has none, as in the container image.
static ROOTS: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(|| {
    let system = rustls_native_certs::load_native_certs().certs;
    if system.is_empty() {
        webpki_root_certs::TLS_SERVER_ROOT_CERTS.to_vec()
    } else {
        system
    }
});

/// Server certificates that somebody has added to the system's CAs, as curl and Docker accept them.
static SELF_SIGNED_SERVERS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| Vec::from_iter(ROOTS.iter().filter(|root| names_a_server(root)).cloned()));

/// The public CAs.
pub fn roots() -> &'static [CertificateDer<'static>] {
    &ROOTS
}

/// The public CAs and `more`, for tonic.
pub fn anchors(more: &[CertificateDer<'static>]) -> Vec<TrustAnchor<'static>> {
    let anchors = ROOTS
        .iter()
        .chain(more)
        .flat_map(webpki::anchor_from_trusted_cert);
    anchors.map(|anchor| anchor.to_owned()).collect()
}

/// The public CAs and `more`, for reqwest.
pub fn certificates(more: &[CertificateDer<'static>]) -> Vec<reqwest::Certificate> {
    ROOTS
        .iter()
        .chain(more)
        .flat_map(|der| reqwest::Certificate::from_der(der))
        .collect()
}

/// A client that also trusts `more`, as CAs or as a server's own certificate, and follows no redirect.
pub fn client(more: &[CertificateDer<'static>]) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("argosy/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none());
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

/// The remedy for an untrusted certificate, where the setting's name is not known.
pub const NAME_THE_CA: &str = "name its CA in the CA file for this server";

/// An error with its cause and a remedy: libraries keep the cause, such as an unknown CA, out of their own message.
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
