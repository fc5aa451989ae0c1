//! The errors that keep a node from starting, or stop it.

use consensus::StartError;
use metadata::log::LogError;
use storage::error::{BlobError, StorageError};
use trust::TrustError;

/// An error that keeps a node from starting, or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    /// The cluster's settings cannot be read from this node's state.
    #[error("failed to read the cluster's settings: {0}")]
    Settings(String),
    /// The data directory or one of its databases cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The blob store cannot be used.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// Raft failed to start.
    #[error(transparent)]
    Consensus(#[from] StartError),
    /// The cluster secret or a node certificate cannot be used.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The TLS certificate of the HTTP port cannot be used.
    #[error("TLS: {0}")]
    Tls(#[from] tls::TlsError),
    /// A login source, such as LDAP or an htpasswd file, cannot be loaded.
    #[error(transparent)]
    Logins(#[from] access::SourceError),
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] crate::config::ConfigError),
    /// The bucket cannot be opened with the configured settings.
    #[error("[bucket]: {0}")]
    Bucket(#[from] bucket::BucketError),
    /// The storage in `storage.import_from` cannot be opened.
    #[error("storage.import_from: {0}")]
    Import(#[from] registry::content::ContentError),
    /// The cluster has several nodes, but no cluster secret is configured.
    #[error(
        "cluster.secret_file is not set, but a multi-node cluster needs a secret; create one with `clusterctl certs \
         new --out FILE` and copy it to every node"
    )]
    NoSecret,
    /// The gRPC certificate was issued to another node or to an operator.
    #[error("grpc.certificate_file was issued to {0}, not to this node")]
    NotOurs(trust::Bearer),
    /// The join token could not be exchanged for the cluster secret.
    #[error("failed to join the cluster: {0}")]
    Join(String),
    /// Autopilot has removed this node. At its next start, the node enrolls again under a new ID and keeps its blobs.
    #[error("autopilot has removed this node; it rejoins under a new node ID at its next start")]
    Retired,
    /// This node's data conflicts with its cluster, so it must not serve. Its data directory is marked, and after a
    /// restart the node only reports this reason.
    #[error("{0}")]
    Fenced(String),
    /// `argosy init` or `argosy join` has not finished setting up this data directory.
    #[error("`argosy init` or `join` has not finished setting up {}; repeat that command", .0.display())]
    Unfinished(std::path::PathBuf),
    /// An earlier release served other machines without a login, and this one would turn them away.
    #[error(
        "other machines reach this node on {listen}, directly or through a proxy, without authentication. \
         The earlier release served them, but this release would serve only its own machine. \
         The data is unchanged. Choose one of these:\n  \
         - Require logins: add a user with a grant, run `clusterctl auth enable`, and start this node again. \
         To run those commands, first start this node with --http 127.0.0.1:{port} and \
         ARGOSY__HTTP__OPEN=false.\n  \
         - Let everybody pull, push and delete, as before: add --open, or set http.open = true \
         (ARGOSY__HTTP__OPEN=true).\n  \
         - Serve only this machine: set http.open = false.\n  \
         - Roll back: start the earlier release again. Unless the upgrade is held, this is no longer possible \
         once every node has run this release."
    )]
    WasOpen {
        /// The value of `http.listen`.
        listen: String,
        /// The port of that address.
        port: String,
    },
    /// An address cannot be listened on.
    #[error("{key} = {address:?}: {source}{}", listen_hint(source))]
    Listen {
        /// The configuration key that holds the address.
        key: &'static str,
        /// The configured listen address.
        address: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The node stopped itself, because continuing could lose data.
    #[error("stopped: {0}")]
    Failed(LogError),
    /// A blocking task panicked or was cancelled.
    #[error("opening the stores was interrupted")]
    Interrupted,
    /// The signal handlers cannot be installed.
    #[error("failed to install signal handlers: {0}")]
    Signals(std::io::Error),
}

impl StartupError {
    /// Returns true if the error concerns the data directory, so that running `argosy fsck` may help.
    pub fn is_about_data(&self) -> bool {
        match self {
            StartupError::Storage(_)
            | StartupError::Blobs(_)
            | StartupError::Failed(_)
            | StartupError::Settings(_) => true,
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
            | StartupError::WasOpen { .. }
            | StartupError::Listen { .. }
            | StartupError::Interrupted
            | StartupError::Signals(_) => false,
        }
    }
}

fn listen_hint(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::AddrNotAvailable {
        "; this machine does not have that address. If its address has changed, put the new one in \
         the configuration"
    } else {
        ""
    }
}
