//! Accepts TLS connections with the node's current certificate.

use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use access::vault::Vault;
use metadata::log::MetadataLog;
use parking_lot::Mutex;
use runtime::Age as _;
use runtime::Shutdown;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{Acceptor, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, RootCertStore, ServerConfig};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use trust::pem;
use trust::x509::Certificate;

use crate::acme::Acme;
use crate::authority::Authority;
use crate::challenge::{self, Challenges};
use crate::error::TlsError;
use crate::options::{CertificateSource, TlsOptions};

/// A connection after its handshake.
pub struct Accepted {
    /// The established TLS stream, which reads and writes plaintext.
    pub stream: TlsStream<TcpStream>,
    /// The client's verified certificate.
    pub client: Option<Certificate>,
}

struct Active {
    key: Option<Arc<CertifiedKey>>,
    clients: Arc<dyn ClientCertVerifier>,
    /// The rustls configuration, or `None` until the node has a certificate.
    config: Option<Arc<ServerConfig>>,
    /// True if the certificate chains to a CA that the system trusts. It is computed on first use.
    is_public: Arc<OnceLock<bool>>,
}

impl Active {
    fn new(
        key: Option<Arc<CertifiedKey>>,
        clients: Arc<dyn ClientCertVerifier>,
    ) -> Result<Active, TlsError> {
        let config = key
            .clone()
            .map(|key| server_config(key, clients.clone(), &[b"h2", b"http/1.1"]));
        Ok(Active {
            config: config.transpose()?,
            key,
            clients,
            is_public: Arc::default(),
        })
    }

    /// Loads the configured files. `ordered` is the certificate to serve if the source is ACME or the cluster's CA
    /// instead of a file.
    fn load(options: &TlsOptions, ordered: Option<Arc<CertifiedKey>>) -> Result<Active, TlsError> {
        let key = match &options.certificate {
            CertificateSource::Files { certificate, key } => Some(load_pair(certificate, key)?),
            CertificateSource::Cluster(_) => ordered,
            CertificateSource::Acme(acme) => {
                acme.ca_file
                    .as_deref()
                    .map(pem::read_certificates)
                    .transpose()?;
                ordered
            }
        };
        Active::new(key, client_verifier(options)?)
    }
}

/// Anybody can cause a refusal, so at most one is logged in this time.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// One node's TLS server.
pub struct Tls {
    options: TlsOptions,
    challenges: Option<Challenges>,
    active: Mutex<Active>,
    /// Announces each reload of the files to the connections that have a client certificate.
    reloads: watch::Sender<()>,
    /// When a refused client certificate was last logged.
    refusal_logged_at: Mutex<Option<Instant>>,
}

impl TlsOptions {
    /// Checks that the configured certificate, key and CA files can be loaded.
    pub fn check_files(&self) -> Result<(), TlsError> {
        Active::load(self, None).map(drop)
    }
}

impl Tls {
    /// Loads the configured files. With ACME or the cluster's CA, also starts a task that renews the certificate until
    /// `work` shuts down.
    pub fn start(
        options: TlsOptions,
        log: Arc<dyn MetadataLog>,
        vault: Vault,
        work: &Shutdown,
    ) -> Result<Arc<Tls>, TlsError> {
        let acme = match &options.certificate {
            CertificateSource::Acme(acme) => Some(Acme::new(
                acme.clone(),
                log.clone(),
                vault.clone(),
                work.clock().clone(),
            )),
            CertificateSource::Files { .. } | CertificateSource::Cluster(_) => None,
        };
        let tls = Arc::new(Tls {
            active: Mutex::new(Active::load(&options, None)?),
            challenges: acme.is_some().then(|| Challenges::new(log.clone())),
            reloads: watch::Sender::new(()),
            refusal_logged_at: Mutex::default(),
            options,
        });
        if let CertificateSource::Cluster(hosts) = tls.options.certificate.clone() {
            let (tls, tasks) = (tls.clone(), work.clone());
            work.background("issue the certificate", async move {
                Authority(vault)
                    .run(&hosts, &*log, &tasks, |key| tls.install(key))
                    .await
            });
        }
        if let Some(acme) = acme {
            let (tls, tasks) = (tls.clone(), work.clone());
            work.background("renew the certificate", async move {
                acme.run(&tasks, |key| tls.install(key)).await
            });
        }
        Ok(tls)
    }

    /// Reloads the files with blocking I/O. After an error, the previous certificate stays in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = Active::load(&self.options, None)?;
        let mut active = self.active.lock();
        *active = Active::new(loaded.key.or_else(|| active.key.clone()), loaded.clients)?;
        self.reloads.send_replace(());
        Ok(())
    }

    /// Completes when the client CAs no longer accept `chain`. Never completes if the chain is empty.
    pub async fn distrusts(&self, chain: &[CertificateDer<'_>]) {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return std::future::pending().await;
        };
        let mut reloads = self.reloads.subscribe();
        // The first check covers a reload during the handshake.
        loop {
            let clients = self.active.lock().clients.clone();
            let verified = clients.verify_client_cert(leaf, intermediates, UnixTime::now());
            if verified.is_err() || reloads.changed().await.is_err() {
                return;
            }
        }
    }

    fn install(&self, key: Arc<CertifiedKey>) -> Result<(), TlsError> {
        let mut active = self.active.lock();
        *active = Active::new(Some(key), active.clients.clone())?;
        Ok(())
    }

    /// Returns the certificate in use, or `None` if none has been issued yet.
    pub fn certificate(&self) -> Option<Certificate> {
        let key = self.active.lock().key.clone()?;
        Certificate::parse(key.cert.first()?)
    }

    /// Whether the certificate in use is for this DNS name or IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let key = self.active.lock().key.clone();
        key.is_some_and(|key| {
            key.cert
                .first()
                .is_some_and(|leaf| trust::x509::is_valid_for(leaf, host))
        })
    }

    /// Returns an identifier for the CA of the current certificate, and whether the system's root CAs trust that
    /// certificate.
    pub fn issuer(&self) -> Option<(Vec<u8>, bool)> {
        // The cluster's CA keeps the same identifier across rotations, because clients are given both the old and the
        // new CA.
        if matches!(self.options.certificate, CertificateSource::Cluster(_)) {
            return Some((Vec::new(), false));
        }
        let active = self.active.lock();
        let (key, is_public) = (active.key.clone()?, active.is_public.clone());
        drop(active);
        let verify = || trust::x509::chains_to(&key.cert, trust::web::roots());
        Some((
            trust::x509::root_of(&key.cert)?,
            *is_public.get_or_init(verify),
        ))
    }

    /// Returns true if the node is still waiting for a certificate from the cluster's CA. It is always false with ACME,
    /// because the node must be ready before a load balancer sends it the challenges.
    pub fn awaits_authority(&self) -> bool {
        matches!(self.options.certificate, CertificateSource::Cluster(_))
            && self.active.lock().key.is_none()
    }

    /// Returns the response to the HTTP-01 challenge with this token, or `None` if no such challenge is pending.
    pub async fn key_authorization(&self, token: &str) -> Option<String> {
        self.challenges.as_ref()?.by_token(token).await
    }

    /// Performs the TLS handshake. Returns `None` if the connection only served a TLS-ALPN-01 challenge.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Option<Accepted>> {
        self.handshake(stream, true).await
    }

    /// Like [`Tls::accept`], but does not offer HTTP/2.
    pub async fn accept_http1(&self, stream: TcpStream) -> io::Result<Option<Accepted>> {
        self.handshake(stream, false).await
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        offers_http2: bool,
    ) -> io::Result<Option<Accepted>> {
        let address = stream.peer_addr()?.ip();
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let hello = start.client_hello();
        let is_challenge = hello.alpn().into_iter().flatten().eq([challenge::PROTOCOL]);
        if let Some(challenges) = self.challenges.as_ref().filter(|_| is_challenge) {
            let domain = hello.server_name().unwrap_or_default().to_lowercase();
            let key = challenges
                .certificate(&domain)
                .await
                .map_err(io::Error::other)?;
            let config = server_config(
                key,
                WebPkiClientVerifier::no_client_auth(),
                &[challenge::PROTOCOL],
            );
            start
                .into_stream(config.map_err(io::Error::other)?)
                .await?
                .shutdown()
                .await?;
            return Ok(None);
        }
        let config = self.active.lock().config.clone();
        let mut config = config.ok_or_else(|| io::Error::other("no certificate yet"))?;
        if !offers_http2 {
            Arc::make_mut(&mut config).alpn_protocols.clear();
        }
        if prefers_chacha(hello.cipher_suites()) {
            Arc::make_mut(&mut config).ignore_client_order = false;
        }
        let stream = start.into_stream(config).await;
        let stream = stream.inspect_err(|error| self.log_refusal(address, error))?;
        let chain = stream.get_ref().1.peer_certificates();
        let client = chain.and_then(|chain| Certificate::parse(chain.first()?));
        Ok(Some(Accepted { stream, client }))
    }

    /// Logs why a client's certificate was refused, because the client gets only a TLS alert.
    fn log_refusal(&self, address: IpAddr, error: &io::Error) {
        let cause = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::NoCertificatesPresented) => "the client sent none".to_owned(),
            Some(rustls::Error::InvalidCertificate(cause)) => format!("{:.300}", cause.to_string()),
            _ => return,
        };
        let mut logged_at = self.refusal_logged_at.lock();
        if logged_at.is_none_or(|at| at.age() >= REFUSAL_LOG_INTERVAL) {
            *logged_at = Some(runtime::now());
            tracing::warn!(
                client = %address,
                cause,
                "refused a client certificate; a client needs a valid certificate of version 3 that is not a CA, from a CA \
                 in tls.client_ca_file"
            );
        }
    }
}

/// Returns a crypto provider that prefers AES-128. It is faster than AES-256 (10 rounds instead of 14), and as strong
/// as the key exchange.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|one| !named(one.suite(), "AES_128"));
    Arc::new(provider)
}

/// Returns true if the client lists ChaCha20 first, as clients without AES hardware support do.
fn prefers_chacha(offered: &[CipherSuite]) -> bool {
    let first = offered.iter().find(|suite| named(**suite, "TLS13_"));
    let first = first.or_else(|| offered.iter().find(|suite| named(**suite, "TLS_")));
    first.is_some_and(|suite| named(*suite, "CHACHA20"))
}

fn named(suite: CipherSuite, part: &str) -> bool {
    suite.as_str().is_some_and(|name| name.contains(part))
}

fn server_config(
    key: Arc<CertifiedKey>,
    clients: Arc<dyn ClientCertVerifier>,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::unusable)?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.ignore_client_order = true;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

fn client_verifier(options: &TlsOptions) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let Some(path) = &options.client_ca_file else {
        return Ok(WebPkiClientVerifier::no_client_auth());
    };
    let mut roots = RootCertStore::empty();
    for certificate in pem::read_certificates(path)? {
        roots.add(certificate).map_err(TlsError::unusable)?;
    }
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    if !options.client_certificate_required {
        builder = builder.allow_unauthenticated();
    }
    builder.build().map_err(TlsError::unusable)
}

/// Combines a certificate chain with its private key. Fails if the key does not match the first certificate.
pub(crate) fn pair(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<CertifiedKey>, TlsError> {
    match CertifiedKey::from_der(chain, key, &provider()) {
        Ok(key) => Ok(Arc::new(key)),
        Err(rustls::Error::InconsistentKeys(_)) => Err(TlsError::KeyMismatch),
        Err(error) => Err(TlsError::unusable(error)),
    }
}

fn load_pair(certificate_file: &Path, key_file: &Path) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = pem::read_certificates(certificate_file)?;
    let key = pem::private_key(&pem::read(key_file)?).map_err(|error| error.in_file(key_file))?;
    let pair = pair(chain, key)?;
    let file = certificate_file.display();
    if let Some(leaf) = pair.cert.first().and_then(|leaf| Certificate::parse(leaf)) {
        if pair.cert.len() == 1 && !leaf.is_self_issued {
            tracing::warn!(%file, "the certificate has no chain; unless a root CA issued it, use the full chain (fullchain.pem)");
        }
        if leaf.not_after_ms < runtime::Clock::default().unix_ms() {
            tracing::warn!(%file, "the certificate has expired");
        }
    }
    // Only warn about a world-readable key, because cert-manager and Docker's guides create such files.
    if std::fs::metadata(key_file).is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
        tracing::warn!(file = %key_file.display(), "the private key is readable by every user");
    }
    Ok(pair)
}

#[cfg(test)]
mod tests {
    use CipherSuite::{TLS13_AES_256_GCM_SHA384 as AES, TLS13_CHACHA20_POLY1305_SHA256 as CHACHA};

    use super::*;

    #[test]
    fn aes_128_is_preferred_unless_the_client_lacks_aes_instructions() {
        assert_eq!(
            provider().cipher_suites[0].suite(),
            CipherSuite::TLS13_AES_128_GCM_SHA256
        );
        let (grease, older) = (
            CipherSuite::from(0x0a0a),
            CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        );
        let offers = [
            &[AES, CHACHA][..],
            &[grease, CHACHA, AES],
            &[older, AES],
            &[grease, older],
            &[],
        ];
        assert_eq!(
            offers.map(prefers_chacha),
            [false, true, false, true, false]
        );
    }
}
