//! Commands of policies.

use oci::{Digest, RepositoryName, Tag};

use super::{DeleteResource, PutResource};
use crate::ids::{LogIndex, LogTime};

/// Writes and deletes resources: all of them, or none. No two have the same kind and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeResources {
    /// To create or replace.
    pub puts: Vec<PutResource>,
    /// To delete.
    pub deletes: Vec<DeleteResource>,
}

/// Deletes tags, and the manifests that only they needed. Rejected whole if one is immutable, is gone or has moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpireTags {
    /// Where.
    pub repository: RepositoryName,
    /// At most `MAX_EXPIRED_PER_COMMAND`.
    pub tags: Vec<Tag>,
    /// The state that the proposer decided on.
    pub planned_at: LogIndex,
    /// An administrator's rule deletes these tags, so owners' immutability does not keep them. Needs feature level 4.
    pub overrides_owners: bool,
    /// Images to delete too, each with the time since which nothing may have needed it. Needs feature level 4.
    pub untagged: Vec<(Digest, LogTime)>,
}

impl ExpireTags {
    /// The command as feature level 3 has it.
    pub fn new(repository: RepositoryName, tags: Vec<Tag>, planned_at: LogIndex) -> ExpireTags {
        ExpireTags {
            repository,
            tags,
            planned_at,
            overrides_owners: false,
            untagged: Vec::new(),
        }
    }
}
