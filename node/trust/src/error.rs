//! What can be wrong with secrets and certificates.

use std::path::{Path, PathBuf};

/// Why a secret or a certificate is not used.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// Others on the machine could read a secret.
    #[error(
        "{}: permissions are too open (mode {mode:03o}); restrict the file to the user that runs this process: \
         chmod 600 (or 440, for a Kubernetes secret volume with fsGroup)",
        path.display()
    )]
    Exposed {
        /// Which file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// A file is not what it should be. The message never shows what is in it.
    #[error("{}: {message}", path.display())]
    Malformed {
        /// Which file.
        path: PathBuf,
        /// What is wrong.
        message: String,
    },
    /// Whoever replaces a secret does not know all that is in the file.
    #[error("{}: the file contains an unexpected secret; another rotation is in progress or has \
         completed", .0.display())]
    UnknownSecret(PathBuf),
    /// With an authority of the operator's own there is no secret.
    #[error("the cluster uses an external CA and has no secret")]
    NoSecret,
    /// A certificate is of no node and of no operator.
    #[error("{0}")]
    Stranger(String),
    /// A certificate could not be made.
    #[error("failed to issue a certificate: {0}")]
    Issue(String),
    /// Certificate and key are no pair, or of a kind that is not supported.
    #[error("the certificates cannot be used: {0}")]
    Unusable(String),
    /// The cryptographic library failed.
    #[error("failed to encrypt a secret")]
    Encrypt,
}

/// Why a join token is refused.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// It is no token.
    #[error("join token is malformed or truncated")]
    Malformed,
    /// It was not issued with this cluster's secret.
    #[error("join token belongs to another cluster, or was issued with an older secret")]
    Foreign,
}

impl TrustError {
    pub(crate) fn file(path: &Path, source: std::io::Error) -> TrustError {
        TrustError::File {
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn malformed(path: &Path, message: impl Into<String>) -> TrustError {
        TrustError::Malformed {
            path: path.to_owned(),
            message: message.into(),
        }
    }
}
