//! Many manifests and tags of many repositories in one entry.

use oci::{Digest, RepositoryName, Tag};

use super::{DeleteManifest, PutManifest, PutResource, RestoreManifest};
use crate::feature_level::GUARDS_LEVEL;
use crate::ids::{LogIndex, Timestamp};

/// Stores manifests, links their blobs from wherever the cluster has them, and changes tags: all of it, or nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    /// Without tags; children before their indexes.
    pub manifests: Vec<PutManifest>,
    /// Applied after the manifests.
    pub repositories: Vec<TagUpdates>,
    /// The state that the proposer decided on. None of the tags may have changed since.
    pub planned_at: LogIndex,
    /// Written with the rest. With it, no resource may have changed since `planned_at` either.
    pub record: Option<PutResource>,
    /// Deleted last, in this order. No tag or index may need them. Needs feature level 4.
    pub removed: Vec<DeleteManifest>,
    /// Restored before the tags change, in this order and without their tags. Needs feature level 4.
    pub restored: Vec<RestoreManifest>,
    /// Those in `removed` take their tags along, unless one was set after `planned_at`. Needs feature level 5.
    pub removes_tags: bool,
}

impl Publish {
    pub(crate) fn needs_guards(&self) -> bool {
        let mut tags = self.repositories.iter().flat_map(|one| &one.tags);
        !self.removed.is_empty()
            || !self.restored.is_empty()
            || self
                .record
                .as_ref()
                .is_some_and(|record| record.feature_level >= GUARDS_LEVEL)
            || tags.any(|tag| tag.source_time.is_some())
    }
}

/// Changes to the tags of one repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagUpdates {
    /// Where.
    pub repository: RepositoryName,
    /// Each tag once.
    pub tags: Vec<TagUpdate>,
}

/// Sets or deletes a tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagUpdate {
    /// Which.
    pub tag: Tag,
    /// `None` deletes it.
    pub digest: Option<Digest>,
    /// Whether it existed at `planned_at`.
    pub exists: bool,
    /// When an imported tag was set at its source. Needs feature level 4.
    pub source_time: Option<Timestamp>,
}
