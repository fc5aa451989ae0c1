//! Commands of garbage collection, and those that bring back what was deleted.

use oci::{Digest, RepositoryName, Tag};

use crate::ids::{LogIndex, LogTime, RepositoryId};

/// How long things wait between the stages of garbage collection: log time, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcLimits {
    /// A link that no manifest needs, and a repository without content, before they are removed.
    pub grace_ms: u64,
    /// A blob that no repository links, before it is condemned.
    pub condemn_delay_ms: u64,
    /// A deleted manifest, before it can no longer be restored.
    pub undelete_ms: u64,
}

/// One bounded step of every stage but the last. Accepted when the epoch is the one in force and garbage collection
/// is not paused. What is due is decided at apply, so a step that is applied late or twice does no harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcStep {
    /// The epoch the proposer saw.
    pub epoch: u64,
    /// How long things wait.
    pub limits: GcLimits,
    /// At most this much work: 1 to `MAX_GC_BUDGET` items and references.
    pub budget: u32,
}

/// Deletes what passes the check at apply: condemned since then, quarantine over, no link, no manifest that names it.
/// Accepted as `GcStep` is, while no ticket for an export is open; what does not pass is left alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteBlobs {
    /// The epoch the proposer saw.
    pub epoch: u64,
    /// How long a blob stays condemned: log time, in milliseconds.
    pub quarantine_ms: u64,
    /// At most `MAX_BLOBS_PER_COMMAND`.
    pub blobs: Vec<CondemnedBlob>,
}

/// A condemned blob as the proposer saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CondemnedBlob {
    /// Which blob.
    pub digest: Digest,
    /// A blob that was rescued and condemned again has another time.
    pub condemned_since: LogTime,
}

/// Stops garbage collection. Another reason replaces the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PauseGc {
    /// For people; at most `MAX_REASON_BYTES`.
    pub reason: String,
}

/// Deletes what passes the check at apply: unneeded since then, for at least `min_age_ms`, and still so. Accepted as
/// `GcStep` is. Whether a repository takes part is the proposer's affair. They can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectManifests {
    /// The epoch the proposer saw.
    pub epoch: u64,
    /// How long a manifest was not needed: log time, in milliseconds.
    pub min_age_ms: u64,
    /// At most `MAX_MANIFESTS_PER_COMMAND`.
    pub manifests: Vec<UnneededManifest>,
}

/// A manifest without tag, index or subject, as the proposer saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnneededManifest {
    /// Where.
    pub repository: RepositoryId,
    /// Which manifest.
    pub digest: Digest,
    /// A manifest that was needed in between has another time.
    pub unneeded_since: LogTime,
}

/// Accepted when the manifest was deleted and not purged, every blob it names is linked and every child manifest is
/// there. Brings back the tags it had, but for those that exist now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreManifest {
    /// Where.
    pub repository: RepositoryName,
    /// Which manifest.
    pub digest: Digest,
}

/// Accepted when the history says where the tag pointed, and that manifest exists or can be restored, which is done
/// too. Without a revision, only a tag that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreTag {
    /// Where.
    pub repository: RepositoryName,
    /// Which tag.
    pub tag: Tag,
    /// Where it pointed at this log index; `None` for where it pointed last.
    pub revision: Option<LogIndex>,
}

/// Removes links before their grace period ends. Accepted as `GcStep` is; a link that was used since is left alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveLinks {
    /// The epoch the proposer saw.
    pub epoch: u64,
    /// At most `MAX_BLOBS_PER_COMMAND`.
    pub links: Vec<UnreferencedLink>,
}

/// A link that no manifest needs, as the proposer saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnreferencedLink {
    /// The start of its grace period, which a push, mount or touch restarts.
    pub since: LogTime,
    /// The repository that links the blob.
    pub repository: RepositoryId,
    /// The linked blob.
    pub digest: Digest,
}

/// Deletes the histories of tags that were deleted long ago.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgetTags {
    /// As in [`GcStep`].
    pub epoch: u64,
    /// One that has changed since keeps its history.
    pub tags: Vec<DeletedTag>,
}

/// A tag whose last change deleted it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedTag {
    /// Where it was.
    pub repository: RepositoryId,
    /// Its name.
    pub tag: Tag,
    /// The entry that deleted it.
    pub deleted_index: LogIndex,
}
