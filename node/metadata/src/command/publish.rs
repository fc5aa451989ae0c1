//! The command that changes manifests and tags of many repositories in one log entry.

use oci::{Digest, RepositoryName, Tag};

use super::{DeleteManifest, PutManifest, PutResource, RestoreManifest};
use crate::ids::{LogIndex, Timestamp};

/// Atomically stores manifests, links the manifests' blobs into their repositories, and changes tags. The blobs must
/// already be stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    /// The manifests to store, without tags. A child manifest must come before the index that lists it.
    pub manifests: Vec<PutManifest>,
    /// The tag changes for each repository. They are applied after the manifests are stored.
    pub repositories: Vec<TagUpdates>,
    /// The log index of the state that the proposer read. If any tag in this command has changed since that index, the
    /// command is rejected.
    pub planned_at: LogIndex,
    /// The resource that records this import or release. It is stored atomically with the rest of the command. If the
    /// command is an import, it is rejected when any resource has changed since `planned_at`.
    pub record: Option<PutResource>,
    /// The manifests to delete, in this order, after all other changes. They must not be listed by any index. They must
    /// also have no tags, unless `removes_tags` is set.
    pub removed: Vec<DeleteManifest>,
    /// The deleted manifests to restore, in this order, before the tags are changed. Their former tags are not
    /// restored.
    pub restored: Vec<RestoreManifest>,
    /// True if the tags of the manifests in `removed` are deleted too. The command is rejected if one of those tags was
    /// set after `planned_at`.
    pub removes_tags: bool,
}

/// Changes to the tags of one repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagUpdates {
    /// The repository that contains the tags.
    pub repository: RepositoryName,
    /// The changes, at most one for each tag.
    pub tags: Vec<TagUpdate>,
}

/// Sets or deletes a tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagUpdate {
    /// The tag to set or delete.
    pub tag: Tag,
    /// The manifest that the tag will point to, or `None` to delete the tag.
    pub digest: Option<Digest>,
    /// True if the tag existed at the log index `planned_at`.
    pub exists: bool,
    /// The time at which an imported tag was set in the source registry.
    pub source_time: Option<Timestamp>,
}
