//! What a node's configuration says about TLS for clients.

use std::path::PathBuf;

/// TLS on the HTTP port.
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// Where the certificate comes from.
    pub certificate: CertificateSource,
    /// The CAs of client certificates; `None`: none is requested.
    pub client_ca_file: Option<PathBuf>,
    /// Whether a client without a certificate is refused.
    pub client_certificate_required: bool,
}

/// Where the certificate comes from.
#[derive(Clone, Debug)]
pub enum CertificateSource {
    /// PEM files, which may be the same.
    Files {
        /// The certificate, then its chain.
        certificate: PathBuf,
        /// Its key.
        key: PathBuf,
    },
    /// One order for the whole cluster.
    Acme(AcmeOptions),
    /// The cluster's own CA, for these names and addresses.
    Cluster(Vec<String>),
}

/// An ACME CA.
#[derive(Clone, Debug)]
pub struct AcmeOptions {
    /// In lower case, sorted.
    pub domains: Vec<String>,
    /// The CA's directory.
    pub directory_url: String,
    /// The account's contact.
    pub email: Option<String>,
    /// The CA of the directory's own certificate, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// How control of the domains is proved.
    pub challenge: ChallengeType,
}

/// How control of a domain is proved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChallengeType {
    /// RFC 8737, on port 443.
    TlsAlpn,
    /// RFC 8555, on port 80.
    Http,
}

impl TlsOptions {
    /// The files to watch.
    pub fn files(&self) -> Vec<PathBuf> {
        let own = match &self.certificate {
            CertificateSource::Files { certificate, key } => vec![certificate, key],
            CertificateSource::Acme(_) | CertificateSource::Cluster(_) => Vec::new(),
        };
        own.into_iter()
            .chain(&self.client_ca_file)
            .cloned()
            .collect()
    }
}
