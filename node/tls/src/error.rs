//! The error type of the `tls` crate.

use access::vault::VaultError;
use metadata::log::LogError;
use metadata::resource::Invalid;
use metadata::view::ViewError;
use trust::TrustError;
use trust::pem::PemError;

/// An error from loading, issuing or ordering a TLS certificate.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or malformed.
    #[error(transparent)]
    File(#[from] TrustError),
    /// The key belongs to another certificate.
    #[error(
        "the private key does not match the first certificate; put the server's certificate before its chain"
    )]
    KeyMismatch,
    /// rustls rejects the key or a certificate.
    #[error("the certificate or key is unusable: {0}")]
    Unusable(String),
    /// A certificate or key from the CA or from the replicated state is not valid PEM.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// The ACME server refused or is unreachable.
    #[error("{0}")]
    Acme(String),
    /// A stored secret cannot be read or written.
    #[error(transparent)]
    Vault(#[from] VaultError),
    /// A Raft write or linearizable read failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state cannot be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// A challenge cannot be stored.
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

impl TlsError {
    pub(crate) fn unusable(error: impl ToString) -> TlsError {
        TlsError::Unusable(error.to_string())
    }
}

impl From<instant_acme::Error> for TlsError {
    fn from(error: instant_acme::Error) -> TlsError {
        TlsError::Acme(trust::web::describe(&error))
    }
}
