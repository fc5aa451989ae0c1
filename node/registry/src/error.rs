//! What a request can end with. The fronts map these to HTTP and gRPC; nothing here knows either.

use metadata::ids::NodeId;
use metadata::log::LogError;
use metadata::response::Rejection;
use metadata::view::ViewError;
use oci::{Digest, ParseError, Reference, Tag};
use replication::error::ReplicationError;
use storage::error::BlobError;

/// Why a registry operation failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The repository does not exist.
    #[error("the repository is unknown")]
    RepositoryUnknown,
    /// The repository does not have the blob.
    #[error("the blob {0} is unknown to the repository")]
    BlobUnknown(Digest),
    /// The repository names the blob, but no node holds a copy.
    #[error("the blob {0} is lost: no node holds a copy; push the image again")]
    BlobLost(Digest),
    /// The repository names the blob, and a restore has yet to copy it from the backup store.
    #[error("the blob {0} has not been restored from the backup yet; try again later")]
    BlobUnfilled(Digest),
    /// The repository does not have the manifest or tag.
    #[error("the manifest {reference} is unknown to the repository")]
    ManifestUnknown {
        /// Tag or digest, as asked for.
        reference: String,
    },
    /// The upload session does not exist, is finished, or belongs to another repository.
    #[error("the upload is unknown")]
    UploadUnknown,
    /// A chunk does not start where the upload stands.
    #[error("the chunk does not start at offset {offset_bytes}")]
    RangeInvalid {
        /// Where it stands.
        offset_bytes: u64,
    },
    /// A body is not as long as its headers say.
    #[error("the body length does not match the request headers")]
    SizeInvalid {
        /// Where the upload stands.
        offset_bytes: u64,
    },
    /// The blob is larger than the limit; its upload is over.
    #[error("the blob is larger than {limit_bytes} bytes")]
    BlobTooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// The content does not hash to the digest.
    #[error("the content does not match the digest")]
    DigestInvalid,
    /// The body ended before its announced length; what arrived is kept.
    #[error("the request body ended early")]
    BodyInterrupted,
    /// The manifest cannot be accepted.
    #[error("{0}")]
    ManifestInvalid(ParseError),
    /// The manifest is larger than the limit.
    #[error("the manifest is larger than {limit_bytes} bytes")]
    ManifestTooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// Blobs or manifests named by a manifest are not in the repository.
    #[error("the manifest references content that is not in the repository")]
    ReferencesUnknown(Vec<Digest>),
    /// A pushed manifest references a blob of which no intact copy is left.
    #[error(
        "the layer {0} is lost or damaged in the registry; upload it again, and then push the manifest"
    )]
    ReferenceDamaged(Digest),
    /// A descriptor claims a wrong size.
    #[error("the size of {digest} is {actual_bytes} bytes, but the manifest says {claimed_bytes}")]
    ReferenceSizeInvalid {
        /// Which content.
        digest: Digest,
        /// What the manifest says.
        claimed_bytes: u64,
        /// What is stored.
        actual_bytes: u64,
    },
    /// A manifest of the repository names the blob.
    #[error("the blob is referenced by manifest {manifest}")]
    BlobReferenced {
        /// One such manifest.
        manifest: Digest,
    },
    /// `If-Match` or `If-None-Match` did not hold.
    #[error("the precondition failed")]
    PreconditionFailed {
        /// Where the tag points now.
        current: Option<Digest>,
    },
    /// The push would move a tag, and the caller may only create tags.
    #[error("tag {0} exists, and overwriting it needs the role push")]
    OverwriteDenied(Tag),
    /// An immutable tag or a quota refuses it.
    #[error("{0}")]
    Denied(String),
    /// Authentication was turned on while an anonymous write was under way.
    #[error("authentication required")]
    LoginRequired,
    /// Pushes and deletes are switched off.
    #[error("the registry is read-only")]
    ReadOnly,
    /// Maintenance mode is on. Any operation that can fail with `ReadOnly` can also fail with this error. The text
    /// includes the administrator's message.
    #[error("{0}")]
    Maintenance(String),
    /// Deletes are switched off.
    #[error("deletion is disabled")]
    DeletesDisabled,
    /// Too much at once; the client may retry.
    #[error("too many requests")]
    Overloaded,
    /// The blob directory of this node takes no writes; other nodes take the upload.
    #[error("this node cannot accept uploads: its blob directory is failing, stalled or read-only")]
    Unwritable,
    /// No space is left on enough nodes.
    #[error("no space left")]
    NoSpace,
    /// Fewer nodes than W took the bytes in time; the client may retry.
    #[error("{reached} of {wanted} copies became durable")]
    TooFewCopies {
        /// Durable copies.
        reached: u32,
        /// W.
        wanted: u32,
    },
    /// Too few copies can be made while these nodes are down; the client may retry.
    #[error("not enough copies can be made while nodes are down: {}", listed(.0))]
    NodesDown(Vec<NodeId>),
    /// Object storage did not take the blob; the client may retry.
    #[error("the bucket is unavailable")]
    BucketUnavailable,
    /// The node that owns the upload is unreachable; the client may retry or start anew.
    #[error("the node that holds the upload is unreachable")]
    OwnerUnreachable,
    /// The log could not decide; the client may retry.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(#[source] LogError),
    /// Content that is acknowledged could not be read now.
    #[error("no holder of {0} is reachable")]
    ContentUnavailable(Digest),
    /// A failure of this node. The text is for the log only.
    #[error("internal: {0}")]
    Internal(String),
}

/// What a command was about, for refusals that do not repeat it.
pub(crate) enum About<'a> {
    /// A blob of a repository.
    Blob(&'a Digest),
    /// A manifest or a tag, as the client named it.
    Manifest(&'a Reference),
    /// Tickets, holders: nothing a client named.
    Upkeep,
}

/// What the refusal of a command means to the client who caused it.
pub(crate) fn refused(rejection: Rejection, about: &About<'_>) -> RegistryError {
    match rejection {
        Rejection::RepositoryUnknown => match about {
            // A blob is looked up by its digest; that its repository is missing too tells the client nothing new.
            About::Blob(digest) => RegistryError::BlobUnknown(**digest),
            About::Manifest(_) | About::Upkeep => RegistryError::RepositoryUnknown,
        },
        Rejection::BlobUnknown => match about {
            About::Blob(digest) => RegistryError::BlobUnknown(**digest),
            About::Manifest(_) | About::Upkeep => unexpected(&rejection),
        },
        Rejection::ManifestUnknown | Rejection::TagUnknown => match about {
            About::Manifest(reference) => RegistryError::ManifestUnknown {
                reference: reference.to_string(),
            },
            About::Blob(_) | About::Upkeep => unexpected(&rejection),
        },
        Rejection::ReferencesUnknown(digests) => RegistryError::ReferencesUnknown(digests),
        Rejection::SizeMismatch {
            digest,
            claimed_bytes,
            actual_bytes,
        } => RegistryError::ReferenceSizeInvalid {
            digest,
            claimed_bytes,
            actual_bytes,
        },
        Rejection::BlobReferenced { manifest } => RegistryError::BlobReferenced { manifest },
        Rejection::PreconditionFailed { current } => RegistryError::PreconditionFailed { current },
        Rejection::OverwriteDenied(tag) => RegistryError::OverwriteDenied(tag),
        Rejection::Kept(_) | Rejection::Immutable { .. } | Rejection::QuotaExceeded { .. } | Rejection::UploadsExceedQuota { .. } => RegistryError::Denied(describe(&rejection)),
        Rejection::LoginRequired => RegistryError::LoginRequired,
        Rejection::TicketClosed(_) => RegistryError::UploadUnknown,
        Rejection::TooFewCopies { reached, wanted } => {
            RegistryError::TooFewCopies { reached, wanted }
        }
        // The request was sent to the log for longer than answers are remembered: it may have been applied.
        Rejection::RequestTooOld => RegistryError::Unavailable(LogError::OutcomeUnknown),
        Rejection::NotInitialized => RegistryError::Unavailable(LogError::NoLeader),
        // This node is not registered yet, so it cannot hold anything; it may be in a moment.
        Rejection::NodeUnknown(_) => RegistryError::Unavailable(LogError::Lagging),
        // What a removed node is asked for, others do.
        Rejection::NodeRemoved(_) => RegistryError::Unavailable(LogError::ShuttingDown),
        Rejection::AlreadyInitialized
        | Rejection::DiskMismatch(_)
        | Rejection::NodeTooOld(_)
        | Rejection::NodeNotUp(_)
        | Rejection::NodeHoldsCopies(_)
        | Rejection::NotAHolder(_)
        | Rejection::OutOfBounds
        // Only operators and the cluster itself cause these.
        | Rejection::StaleEpoch { .. }
        | Rejection::GcPaused
        | Rejection::BlobsHeld
        | Rejection::NotDeleted
        | Rejection::StaleRules { .. }
        | Rejection::NodeOutsideRegions(_)
        | Rejection::StaleResource { .. }
        | Rejection::TokenExpired
        | Rejection::TokenUsed { .. } => unexpected(&rejection),
    }
}

/// The rejection's own text, with sizes as people read them.
pub fn describe(rejection: &Rejection) -> String {
    let size = |bytes: &u64| bytesize::ByteSize(*bytes).display().iec();
    match rejection {
        Rejection::QuotaExceeded {
            rule,
            used_bytes,
            limit_bytes,
            needed_bytes,
        } => format!(
            "the quota of {rule} is exceeded: {} of {} are used, and this needs {} more",
            size(used_bytes),
            size(limit_bytes),
            size(needed_bytes)
        ),
        Rejection::UploadsExceedQuota {
            rule,
            uploaded_bytes,
        } => format!(
            "the quota of {rule} is exceeded: blobs that were uploaded without a manifest take {}, \
             and this upload would bring them and the images to more than twice the quota. Delete \
             images, wait for garbage collection, or ask an administrator to run `clusterctl gc run \
             --now --abandon-pushes`",
            size(uploaded_bytes)
        ),
        other => other.to_string(),
    }
}

fn listed(nodes: &[NodeId]) -> String {
    let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    nodes.join(", ")
}

fn unexpected(rejection: &Rejection) -> RegistryError {
    RegistryError::Internal(format!("command rejected: {rejection}"))
}

/// The log gave no answer. None of its reasons is the client's fault, and each may pass.
pub(crate) fn no_answer(error: LogError) -> RegistryError {
    RegistryError::Unavailable(error)
}

/// The state could not be read.
pub(crate) fn unreadable(error: ViewError) -> RegistryError {
    RegistryError::Internal(error.to_string())
}

/// The blob store of this node could not take or keep bytes.
pub(crate) fn not_stored(error: BlobError) -> RegistryError {
    match error {
        BlobError::NoSpace => RegistryError::NoSpace,
        BlobError::DigestMismatch { .. } => RegistryError::DigestInvalid,
        // An earlier request to the same upload is still ending.
        BlobError::InUse { .. } => RegistryError::Overloaded,
        error if error.is_failing_disk() => {
            tracing::error!(%error, "failed to write to the blob directory");
            RegistryError::Unwritable
        }
        BlobError::Io { .. }
        | BlobError::Corrupt { .. }
        | BlobError::Gone
        | BlobError::View(_)
        | BlobError::Failed
        | BlobError::Index(_) => RegistryError::Internal(error.to_string()),
    }
}

/// Copies could not be made.
pub(crate) fn not_copied(error: ReplicationError) -> RegistryError {
    match error {
        ReplicationError::TooFewCopies { reached, wanted } => {
            RegistryError::TooFewCopies { reached, wanted }
        }
        ReplicationError::NodesDown(nodes) => RegistryError::NodesDown(nodes),
        ReplicationError::NodesFull(nodes) => {
            tracing::warn!(
                nodes = listed(&nodes),
                "failed to copy a blob: the disks are full"
            );
            RegistryError::NoSpace
        }
        ReplicationError::NoSource(digest) | ReplicationError::Interrupted(digest) => {
            RegistryError::ContentUnavailable(digest)
        }
        ReplicationError::State(error) => unreadable(error),
        ReplicationError::Local(error) => not_stored(error),
        ReplicationError::ShuttingDown => RegistryError::Unavailable(LogError::ShuttingDown),
    }
}
