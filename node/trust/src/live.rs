//! What a node proves itself with while it runs: secrets are replaced, and certificates of an operator's own authority
//! expire.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;

use crate::credentials::Credentials;
use crate::error::TrustError;
use crate::link::{Network, Tcp};
use crate::x509;

/// A peer that says nothing must not hold a place for ever (CVE-2026-73500).
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// `User-Agent` is the one header that tonic adds to every call of a connection.
const CLUSTER_PRODUCT: &str = "argosy-cluster/";

/// Callers whose certificates are remembered as good. Each node has one, and each `clusterctl` a new one.
const KNOWN_MAX: usize = 1024;

/// Credentials that may be replaced; every new connection, made or taken, uses those of the moment. Connections that exist
/// go on, and [`LiveCredentials::trusts`] says whose calls still count. Clones are the same.
#[derive(Clone)]
pub struct LiveCredentials(
    Arc<RwLock<Arc<Edition>>>,
    Arc<OnceLock<String>>,
    Arc<dyn Network>,
);

struct Edition {
    number: u64,
    credentials: Arc<Credentials>,
    acceptor: TlsAcceptor,
    callers: Arc<dyn ClientCertVerifier>,
    /// Certificates that were verified, and until when they are good, in milliseconds of unix time.
    known: Mutex<HashMap<CertificateDer<'static>, u64>>,
}

/// Never shows the key.
impl fmt::Debug for LiveCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

impl LiveCredentials {
    /// Begins with these.
    ///
    /// # Errors
    /// Certificate and key are no pair.
    pub fn new(credentials: Credentials) -> Result<LiveCredentials, TrustError> {
        let first = Edition::new(1, credentials)?;
        Ok(LiveCredentials(
            Arc::new(RwLock::new(Arc::new(first))),
            Arc::default(),
            Arc::new(Tcp),
        ))
    }

    /// Every [`Dialer::live`](crate::Dialer::live) of the result uses `network`.
    #[must_use]
    pub fn over(self, network: Arc<dyn Network>) -> LiveCredentials {
        LiveCredentials(self.0, self.1, network)
    }

    /// TCP, unless [`LiveCredentials::over`] gave another.
    pub fn network(&self) -> Arc<dyn Network> {
        self.2.clone()
    }

    /// From now on uses these.
    ///
    /// # Errors
    /// As [`LiveCredentials::new`]; those of before stay.
    pub fn replace(&self, credentials: Credentials) -> Result<(), TrustError> {
        let mut edition = self.0.write();
        *edition = Arc::new(Edition::new(edition.number + 1, credentials)?);
        Ok(())
    }

    /// Whether a caller would still be let in with this certificate, and what lies between it and an authority: it was good
    /// when his connection began.
    pub fn trusts(&self, chain: &[CertificateDer<'static>]) -> bool {
        let edition = self.edition();
        let Some((own, between)) = chain.split_first() else {
            return false;
        };
        let now = UnixTime::now();
        let known = || edition.known.lock();
        if known()
            .get(own)
            .is_some_and(|end_ms| now.as_secs() * 1000 < *end_ms)
        {
            return true;
        }
        let verified = edition.callers.verify_client_cert(own, between, now);
        if verified.is_ok() {
            let mut known = known();
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            let ends = chain.iter().map(|one| x509::not_after_ms(one));
            known.insert(own.clone(), ends.min().flatten().unwrap_or_default());
        }
        verified.is_ok()
    }

    /// From now on, new connections name this cluster: a restored one may have the same secret, addresses and node IDs.
    pub fn set_cluster(&self, cluster_id: &str) {
        self.1.get_or_init(|| cluster_id.to_owned());
    }

    /// The cluster that a caller's `User-Agent` names, if this node is in another.
    pub fn other_cluster<'a>(&self, user_agent: &'a str) -> Option<&'a str> {
        let theirs = user_agent
            .strip_prefix(CLUSTER_PRODUCT)?
            .split(' ')
            .next()?;
        self.1
            .get()
            .is_some_and(|ours| ours != theirs)
            .then_some(theirs)
    }

    pub(crate) fn user_agent(&self) -> Option<String> {
        self.1.get().map(|id| format!("{CLUSTER_PRODUCT}{id}"))
    }

    /// Those of the moment.
    pub fn get(&self) -> Arc<Credentials> {
        self.edition().credentials.clone()
    }

    /// Proves to a caller who this is. A caller without a certificate gets so far that it can be told so; whom to answer is
    /// the front's to decide.
    ///
    /// # Errors
    /// The caller went, said nothing for ten seconds, or has a certificate that nobody here trusts.
    pub async fn accept(&self, caller: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        self.accept_stream(caller).await
    }

    /// [`LiveCredentials::accept`] for any kind of connection.
    ///
    /// # Errors
    /// The same.
    pub async fn accept_stream<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        caller: S,
    ) -> io::Result<TlsStream<S>> {
        let handshake = self.edition().acceptor.accept(caller);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(done) => done,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Another number after each replacement.
    pub(crate) fn number(&self) -> u64 {
        self.edition().number
    }

    fn edition(&self) -> Arc<Edition> {
        self.0.read().clone()
    }
}

impl Edition {
    fn new(number: u64, credentials: Credentials) -> Result<Edition, TrustError> {
        let callers = callers(&credentials)?;
        Ok(Edition {
            number,
            acceptor: acceptor(&credentials, callers.clone())?,
            credentials: Arc::new(credentials),
            callers,
            known: Mutex::default(),
        })
    }
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(unusable)
}

/// Says who is let in.
fn callers(credentials: &Credentials) -> Result<Arc<dyn ClientCertVerifier>, TrustError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut authorities = RootCertStore::empty();
    authorities.add_parsable_certificates(certificates(&credentials.authorities_pem)?);
    WebPkiClientVerifier::builder_with_provider(authorities.into(), provider)
        .allow_unauthenticated()
        .build()
        .map_err(unusable)
}

fn acceptor(
    credentials: &Credentials,
    callers: Arc<dyn ClientCertVerifier>,
) -> Result<TlsAcceptor, TrustError> {
    let mut provider = aws_lc_rs::default_provider();
    // Every replicated byte is encrypted and decrypted, and this suite takes 10 rounds instead of 14.
    provider.cipher_suites.sort_by_key(|one| {
        one.suite() != tokio_rustls::rustls::CipherSuite::TLS13_AES_128_GCM_SHA256
    });
    let provider = Arc::new(provider);
    let own = certificates(&credentials.certificate_pem)?;
    let key = PrivateKeyDer::from_pem_slice(credentials.key_pem.as_bytes()).map_err(unusable)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_client_cert_verifier(callers)
        .with_single_cert(own, key)
        .map_err(unusable)?;
    config.ignore_client_order = true;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

fn unusable(error: impl fmt::Display) -> TrustError {
    TrustError::Unusable(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bearer, ClusterSecret, Dialer};

    #[test]
    fn a_certificate_without_its_key_changes_nothing() {
        let secret = ClusterSecret::generate();
        let issue = || Credentials::issue(&secret, Bearer::Node(1)).unwrap();
        let (first, second) = (issue(), issue());
        let half = Credentials {
            key_pem: first.key_pem.clone(),
            ..second.clone()
        };
        assert!(LiveCredentials::new(half.clone()).is_err());
        let live = LiveCredentials::new(first.clone()).unwrap();
        let dialer = Dialer::live(&live);
        let edition = dialer.edition();
        assert!(live.replace(half).is_err());
        assert_eq!((&*live.get(), dialer.edition()), (&first, edition));
        live.clone().replace(second.clone()).unwrap();
        assert_eq!(*live.get(), second);
        assert_ne!(
            dialer.edition(),
            edition,
            "kept connections must be made anew"
        );
    }

    #[test]
    fn only_a_caller_that_names_another_cluster_is_of_another() {
        let own = Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        let live = LiveCredentials::new(own).unwrap();
        assert_eq!(live.other_cluster("argosy-cluster/b tonic/1"), None);
        live.set_cluster("a");
        let own = live.user_agent().unwrap() + " tonic/1";
        let found =
            [&*own, "tonic/1", "argosy-cluster/b tonic/1"].map(|agent| live.other_cluster(agent));
        assert_eq!(found, [None, None, Some("b")]);
    }

    #[test]
    fn a_caller_counts_as_long_as_his_authority() {
        let (old, new) = (ClusterSecret::generate(), ClusterSecret::generate());
        let issue = |secret| Credentials::issue(secret, Bearer::Node(1)).unwrap();
        let chain = |secret| certificates(&issue(secret).certificate_pem).unwrap();
        let (of_old, of_new, both) = (chain(&old), chain(&new), old.before(&new));
        let live = LiveCredentials::new(issue(&old)).unwrap();
        for (secret, trusted) in [
            (&old, (true, false)),
            (&both, (true, true)),
            (&new, (false, true)),
        ] {
            live.replace(issue(secret)).unwrap();
            for _ in 0..2 {
                assert_eq!((live.trusts(&of_old), live.trusts(&of_new)), trusted);
            }
        }
        for _ in 0..KNOWN_MAX + 1 {
            assert!(live.trusts(&chain(&new)));
        }
        assert_eq!(live.edition().known.lock().len(), 2);
        assert!(!live.trusts(&[]));
    }
}
