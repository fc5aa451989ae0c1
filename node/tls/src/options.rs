//! The validated TLS settings of a node's HTTP port.

use std::path::PathBuf;

/// The TLS settings of the HTTP port.
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// Where the certificate comes from.
    pub certificate: CertificateSource,
    /// A file with the CAs that issue client certificates. If it is `None`, clients are not asked for a certificate.
    pub client_ca_file: Option<PathBuf>,
    /// Whether a client without a certificate is refused.
    pub client_certificate_required: bool,
}

/// The source of the HTTP port's TLS certificate.
#[derive(Clone, Debug)]
pub enum CertificateSource {
    /// The certificate and key are read from PEM files. Both may be in the same file.
    Files {
        /// The file with the certificate, followed by its chain.
        certificate: PathBuf,
        /// The file with the private key.
        key: PathBuf,
    },
    /// An ACME CA issues one certificate that all nodes share.
    Acme(AcmeOptions),
    /// The cluster's own CA issues a certificate for these DNS names and IP addresses.
    Cluster(Vec<String>),
}

/// The settings for ordering a certificate from an ACME CA.
#[derive(Clone, Debug)]
pub struct AcmeOptions {
    /// The DNS names to order the certificate for, in lower case and sorted.
    pub domains: Vec<String>,
    /// The URL of the CA's ACME directory.
    pub directory_url: String,
    /// The contact address of the ACME account.
    pub email: Option<String>,
    /// A file with the root certificate to trust when connecting to the ACME server, instead of the system's roots.
    pub ca_file: Option<PathBuf>,
    /// The ACME challenge that proves to the CA that the cluster controls the domains.
    pub challenge: ChallengeType,
}

/// The ACME challenge that proves to the CA that the cluster controls a domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChallengeType {
    /// The TLS-ALPN-01 challenge (RFC 8737), which the CA checks on port 443.
    TlsAlpn,
    /// The HTTP-01 challenge (RFC 8555), which the CA checks on port 80.
    Http,
}

impl TlsOptions {
    /// Returns the certificate, key and CA files that must be watched for changes.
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
