//! Commands for garbage collection, and for restoring deleted manifests and tags.

use oci::{Digest, RepositoryName, Tag};

use crate::ids::{LogIndex, LogTime, RepositoryId};

/// The delays between the stages of garbage collection, in milliseconds of log time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcLimits {
    /// How long an unreferenced blob link or an empty repository is kept before it is removed.
    pub grace_ms: u64,
    /// How long a blob that no repository links waits before it is condemned (scheduled for deletion).
    pub condemn_delay_ms: u64,
    /// How long a deleted manifest can still be restored.
    pub undelete_ms: u64,
}

/// Does a bounded amount of work in every stage of garbage collection, except for the final deletion of blobs.
///
/// The command is rejected if its epoch is not current or if garbage collection is paused. `apply` decides which items
/// are due, so a step that is applied late or twice does no harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcStep {
    /// The garbage collection epoch that the proposer read.
    pub epoch: u64,
    /// The delays between the stages of garbage collection.
    pub limits: GcLimits,
    /// The maximum number of items and references to process, from 1 to `MAX_GC_BUDGET`.
    pub budget: u32,
}

/// Deletes condemned blobs whose quarantine period is over. `apply` checks each blob again, and skips it if its
/// `condemned_since` has changed, if a repository links it, or if a manifest references it.
///
/// The command is rejected in the same cases as `GcStep`, and also while an export ticket is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteBlobs {
    /// The garbage collection epoch that the proposer read.
    pub epoch: u64,
    /// How long a blob stays condemned before it may be deleted, in milliseconds of log time.
    pub quarantine_ms: u64,
    /// The blobs to delete, at most `MAX_BLOBS_PER_COMMAND`.
    pub blobs: Vec<CondemnedBlob>,
}

/// A blob that was condemned (scheduled for deletion) when the proposer read the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CondemnedBlob {
    /// The digest of the blob.
    pub digest: Digest,
    /// The time at which the blob was condemned. If the blob has since been reused and condemned again, this time
    /// differs from the stored time, and `apply` skips the blob.
    pub condemned_since: LogTime,
}

/// Pauses garbage collection. If it is already paused, the new reason replaces the old one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PauseGc {
    /// The reason to show to operators, at most `MAX_REASON_BYTES` long.
    pub reason: String,
}

/// Deletes manifests that nothing has needed for at least `min_age_ms`. `apply` checks each manifest again, and skips
/// it if it was needed in the meantime. The deleted manifests can be restored.
///
/// The proposer decides which repositories to collect. The command is rejected in the same cases as `GcStep`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectManifests {
    /// The garbage collection epoch that the proposer read.
    pub epoch: u64,
    /// How long a manifest must have been unneeded, in milliseconds of log time.
    pub min_age_ms: u64,
    /// The manifests to delete, at most `MAX_MANIFESTS_PER_COMMAND`.
    pub manifests: Vec<UnneededManifest>,
}

/// A manifest that no tag, index or subject needed when the proposer read the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnneededManifest {
    /// The repository that contains the manifest.
    pub repository: RepositoryId,
    /// The digest of the manifest.
    pub digest: Digest,
    /// The time at which the manifest became unneeded. If the manifest has been needed again since then, this time
    /// differs from the stored time, and `apply` skips the manifest.
    pub unneeded_since: LogTime,
}

/// Restores a deleted manifest with its former tags, except for tags that have been created again.
///
/// The manifest must not have been purged, and all of its blobs must be in the repository. Its child manifests must be
/// in the repository too, unless the manifest is an index that was allowed to be incomplete when it was stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreManifest {
    /// The repository from which the manifest was deleted.
    pub repository: RepositoryName,
    /// The digest of the manifest.
    pub digest: Digest,
}

/// Points a tag back to a manifest from its history, and restores that manifest if it was deleted.
///
/// The command is rejected if the history has no such entry, or if the manifest can no longer be restored. If no
/// revision is given, the tag must not currently exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreTag {
    /// The repository of the tag.
    pub repository: RepositoryName,
    /// The tag to restore.
    pub tag: Tag,
    /// The tag is restored to the manifest that it pointed to at this log index. `None` selects the last manifest that
    /// the tag pointed to.
    pub revision: Option<LogIndex>,
}

/// Removes unreferenced blob links before their grace period ends. A link is skipped if it was used after the proposer
/// read it. The command is rejected in the same cases as `GcStep`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveLinks {
    /// The garbage collection epoch that the proposer read.
    pub epoch: u64,
    /// The links to remove, at most `MAX_BLOBS_PER_COMMAND`.
    pub links: Vec<UnreferencedLink>,
}

/// A link from a repository to a blob. No manifest needed this link when the proposer read the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnreferencedLink {
    /// The start of the link's grace period. Pushing, mounting or touching the blob restarts the period.
    pub since: LogTime,
    /// The repository that links the blob.
    pub repository: RepositoryId,
    /// The linked blob.
    pub digest: Digest,
}

/// Deletes the histories of tags that were deleted long ago.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgetTags {
    /// The garbage collection epoch that the proposer read.
    pub epoch: u64,
    /// The tags whose histories to delete. A tag is skipped if it has changed since the proposer read it.
    pub tags: Vec<DeletedTag>,
}

/// A tag whose last change deleted it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedTag {
    /// The repository that contained the tag.
    pub repository: RepositoryId,
    /// The name of the tag.
    pub tag: Tag,
    /// The index of the log entry that deleted the tag.
    pub deleted_index: LogIndex,
}
