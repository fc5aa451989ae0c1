//! The errors that keep a node from starting, or stop it.

use consensus::StartError;
use metadata::log::LogError;
use storage::error::{BlobError, StorageError};
use trust::TrustError;

/// Why a node does not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    /// The disk.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The blobs.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// Consensus.
    #[error(transparent)]
    Consensus(#[from] StartError),
    /// The secret of the cluster, or a certificate.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The certificate for clients.
    #[error("TLS: {0}")]
    Tls(#[from] tls::TlsError),
    /// A login source.
    #[error(transparent)]
    Logins(#[from] access::SourceError),
    /// A setting.
    #[error(transparent)]
    Config(#[from] crate::config::ConfigError),
    /// The bucket's settings.
    #[error("[bucket]: {0}")]
    Bucket(#[from] bucket::BucketError),
    /// The storage that is to be imported.
    #[error("storage.import_from: {0}")]
    Import(#[from] mirror::MirrorError),
    /// There is no secret.
    #[error(
        "cluster.secret_file is not set, but a multi-node cluster needs a secret; create one with `clusterctl certs \
         new --out FILE` and copy it to every node"
    )]
    NoSecret,
    /// A certificate is somebody else's.
    #[error("grpc.certificate_file was issued to {0}, not to this node")]
    NotOurs(trust::Bearer),
    /// The cluster does not take the join token.
    #[error("failed to join the cluster: {0}")]
    Join(String),
    /// Autopilot has removed this node. The next start empties its data directory, and enrolls it again.
    #[error("autopilot has removed this node; it rejoins as a new one at its next start")]
    Retired,
    /// This node must not serve. Its data directory is marked, so that the next start only says why.
    #[error("{0}")]
    Fenced(String),
    /// The data directory has the mark of a setup that has not ended.
    #[error("`argosy init` or `join` has not finished setting up {}; repeat that command", .0.display())]
    Unfinished(std::path::PathBuf),
    /// An address cannot be listened on.
    #[error("{key} = {address:?}: {source}")]
    Listen {
        /// Where the configuration names it.
        key: &'static str,
        /// The address.
        address: String,
        /// Why.
        source: std::io::Error,
    },
    /// The node stopped by itself, because going on could lose data.
    #[error("stopped: {0}")]
    Failed(LogError),
    /// A thread of the runtime broke.
    #[error("opening the stores was interrupted")]
    Interrupted,
    /// Signals cannot be waited for.
    #[error("failed to install signal handlers: {0}")]
    Signals(std::io::Error),
}

impl StartupError {
    /// Whether the data directory is to blame, so that looking at it helps.
    pub fn is_about_data(&self) -> bool {
        match self {
            StartupError::Storage(_) | StartupError::Blobs(_) | StartupError::Failed(_) => true,
            StartupError::Consensus(error) => match error {
                StartError::DiskReplaced { .. }
                | StartError::DiskWentBack { .. }
                | StartError::StateTooOld { .. }
                | StartError::LogLost { .. }
                | StartError::Storage(_)
                | StartError::View(_)
                | StartError::Raft(_) => true,
                StartError::Options(_)
                | StartError::Removed { .. }
                | StartError::TooOld { .. }
                | StartError::MembersDiffer { .. } => false,
            },
            StartupError::Trust(_)
            | StartupError::Tls(_)
            | StartupError::Logins(_)
            | StartupError::Config(_)
            | StartupError::Bucket(_)
            | StartupError::Import(_)
            | StartupError::NoSecret
            | StartupError::Retired
            | StartupError::Fenced(_)
            | StartupError::Unfinished(_)
            | StartupError::NotOurs(_)
            | StartupError::Join(_)
            | StartupError::Listen { .. }
            | StartupError::Interrupted
            | StartupError::Signals(_) => false,
        }
    }
}
