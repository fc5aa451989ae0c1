//! What `apply` answers.

use oci::{Digest, Tag};

use crate::ids::{LogIndex, NodeId, RepositoryId, TicketId};

/// The outcome of a command that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Done; there is nothing more to say.
    Done,
    /// `OpenTickets`: the first of `count` consecutive tickets.
    TicketsOpened {
        /// First ticket.
        first: TicketId,
        /// How many.
        count: u32,
    },
    /// `CommitBlob`: the blob is visible.
    BlobCommitted {
        /// For nodes that receive their copy later; `None` when there are no stragglers.
        repair_ticket: Option<TicketId>,
    },
    /// `MountBlob`: the blob is visible in the target.
    BlobMounted {
        /// Its length.
        size_bytes: u64,
    },
    /// `PutManifest`: the manifest is visible and the tags point to it.
    ManifestPut,
    /// `AddPlacements`: what became of each, in their order.
    PlacementsAdded(Vec<Result<(), Rejection>>),
    /// `GcStep`: what was done.
    GcStepped(GcStepped),
    /// `DeleteBlobs`: what passed the check.
    BlobsDeleted(BlobsDeleted),
    /// `CollectManifests`: what passed the check.
    ManifestsCollected(Vec<CollectedManifest>),
    /// `RestoreManifest`: the manifest is visible again.
    ManifestRestored {
        /// The tags that point to it again.
        tags: Vec<Tag>,
    },
    /// `RestoreTag`: the tag exists again.
    TagRestored {
        /// Where it points.
        digest: Digest,
        /// Whether the manifest had to be restored, too.
        is_manifest_restored: bool,
    },
    /// The command was refused and changed nothing.
    Rejected(Rejection),
}

/// What one step of garbage collection did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcStepped {
    /// Deleted manifests that can no longer be restored.
    pub purged_manifests: u64,
    /// Referrers reviewed because their subject appeared or vanished.
    pub reviewed_referrers: u64,
    /// Links that no manifest needed.
    pub removed_links: u64,
    /// Blobs that no repository links.
    pub condemned_blobs: u64,
    /// Repositories without content.
    pub removed_repositories: u64,
    /// The budget ended before the work did.
    pub is_more_due: bool,
}

/// Blobs that are gone from the state; each node unlinks its copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlobsDeleted {
    /// Which, in the order of the command.
    pub digests: Vec<Digest>,
    /// Their lengths, each blob once.
    pub blob_bytes: u64,
    /// Their lengths, each counted copy: what is freed on the disks of the cluster.
    pub copy_bytes: u64,
}

/// A manifest deleted because nothing needed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectedManifest {
    /// Where.
    pub repository: RepositoryId,
    /// Which.
    pub digest: Digest,
}

/// Why a command was refused. Holds names and digests, never sentences: the edge writes those.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The cluster was initialised before.
    #[error("the cluster is already initialised")]
    AlreadyInitialized,
    /// No `InitializeCluster` was applied yet.
    #[error("the cluster is not initialised")]
    NotInitialized,
    /// The repository does not exist.
    #[error("repository unknown")]
    RepositoryUnknown,
    /// The repository does not link the blob.
    #[error("blob unknown")]
    BlobUnknown,
    /// The repository does not hold the manifest.
    #[error("manifest unknown")]
    ManifestUnknown,
    /// The repository has no such tag.
    #[error("tag unknown")]
    TagUnknown,
    /// Blobs or child manifests that the repository does not have, in the order of the manifest.
    #[error("the manifest references {} unknown blobs or manifests", .0.len())]
    ReferencesUnknown(Vec<Digest>),
    /// A descriptor claims another size than the blob has.
    #[error("the size of {digest} is {actual_bytes} bytes, not {claimed_bytes}")]
    SizeMismatch {
        /// Which blob.
        digest: Digest,
        /// What the descriptor says.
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
    /// A precondition did not hold.
    #[error("the precondition failed")]
    PreconditionFailed {
        /// Where the tag points now.
        current: Option<Digest>,
    },
    /// The ticket expired, was closed or never existed.
    #[error("ticket {0} is not open")]
    TicketClosed(TicketId),
    /// Fewer durable copies than W.
    #[error("{reached} of {wanted} copies")]
    TooFewCopies {
        /// Copies counted.
        reached: u32,
        /// W.
        wanted: u32,
    },
    /// The node was never registered.
    #[error("node {0} is unknown")]
    NodeUnknown(NodeId),
    /// The node is down or drains: it gets no new copies.
    #[error("node {0} is not up")]
    NodeNotUp(NodeId),
    /// The node cannot be forgotten while copies are counted on it.
    #[error("node {0} still holds counted copies")]
    NodeHoldsCopies(NodeId),
    /// The node was removed. Its number is never used again.
    #[error("node {0} was removed")]
    NodeRemoved(NodeId),
    /// The node's program does not know the feature level that is, or should be, in force.
    #[error("node {0} runs a version that is too old")]
    NodeTooOld(NodeId),
    /// The node is registered with another disk.
    #[error("node {0} is registered with another disk")]
    DiskMismatch(NodeId),
    /// The node is no holder of the blob.
    #[error("node {0} holds no counted copy")]
    NotAHolder(NodeId),
    /// The counts cannot be fulfilled, or too many items were given.
    #[error("the command has too many items, or a value outside the allowed range")]
    OutOfBounds,
    /// The request is older than the answers still remembered for its node.
    #[error("the request is too old to be retried")]
    RequestTooOld,
    /// The step belongs to another epoch of garbage collection.
    #[error("the garbage collection command is outdated: the current epoch is {current}")]
    StaleEpoch {
        /// The one in force.
        current: u64,
    },
    /// Garbage collection is paused.
    #[error("garbage collection is paused")]
    GcPaused,
    /// A backup is being made: its blobs must not be deleted.
    #[error("blob deletion is suspended while a backup is running")]
    BlobsHeld,
    /// What should be restored is there.
    #[error("nothing to restore: the tag or manifest is not deleted")]
    NotDeleted,
    /// The rules of placement were changed since the proposer read them.
    #[error("the placement rules changed concurrently and are now at revision {current}")]
    StaleRules {
        /// The one in force.
        current: LogIndex,
    },
    /// No repository that links the blob allows a copy in the region of the node.
    #[error("no rule allows a copy on node {0}")]
    NodeOutsideRegions(NodeId),
    /// The join token is not good any more.
    #[error("the join token has expired")]
    TokenExpired,
    /// Another data directory brought the join token before.
    #[error("this join token was already used by {by}")]
    TokenUsed {
        /// The address it asked from.
        by: String,
    },
    /// The resource does not have the expected revision.
    #[error("the resource changed concurrently and is now at revision {current}")]
    StaleResource {
        /// Its revision; 0 if it does not exist.
        current: LogIndex,
    },
    /// A write without a principal came after authentication was turned on.
    #[error("authentication is required")]
    LoginRequired,
    /// The push would move a tag, and the pusher may only create tags.
    #[error("tag {0} exists and may not be overwritten")]
    OverwriteDenied(Tag),
    /// It would move or delete an immutable tag, or what such a tag needs.
    #[error("the tag {tag} is immutable by the rule '{rule}'")]
    Immutable {
        /// The tag.
        tag: Tag,
        /// Its repository pattern and tag pattern.
        rule: String,
    },
    /// An automatic delete would take what this image set names.
    #[error("the image set {0} protects the image from automatic deletion")]
    Kept(String),
    /// It would take a repository over a quota.
    #[error(
        "the quota of {rule} is exceeded: {used_bytes} of {limit_bytes} bytes are used, and this needs {needed_bytes} more"
    )]
    QuotaExceeded {
        /// Its repository pattern.
        rule: String,
        /// Before the command.
        used_bytes: u64,
        /// The quota.
        limit_bytes: u64,
        /// Of the blobs that the quota has not counted.
        needed_bytes: u64,
    },
    /// The quota's images and its blobs that no manifest has referenced yet would together exceed twice its limit.
    #[error(
        "the quota of {rule} is exceeded: {uploaded_bytes} bytes were uploaded without a manifest"
    )]
    UploadsExceedQuota {
        /// The quota's repository pattern.
        rule: String,
        /// The size of those blobs before the command.
        uploaded_bytes: u64,
    },
}

/// A response and the log index that decided it: the revision clients see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Index of the entry. For a repeated request: of the entry that was applied first.
    pub index: LogIndex,
    /// What was decided.
    pub response: Response,
}
