//! Commands that change policies and apply retention rules.

use oci::{Digest, RepositoryName, Tag};

use super::{DeleteResource, PutResource};
use crate::ids::{LogIndex, LogTime};

/// Writes and deletes several resources atomically. Each resource may appear only once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeResources {
    /// The resources to create or replace.
    pub puts: Vec<PutResource>,
    /// The resources to delete.
    pub deletes: Vec<DeleteResource>,
}

/// Deletes tags, and the manifests that only those tags needed. The whole command is rejected if any of the tags is
/// protected, no longer exists or has moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpireTags {
    /// The repository that contains the tags.
    pub repository: RepositoryName,
    /// The tags to delete. Together with `untagged`, there may be at most `MAX_EXPIRED_PER_COMMAND`.
    pub tags: Vec<Tag>,
    /// The log index of the state from which the proposer chose the tags.
    pub planned_at: LogIndex,
    /// True if an administrator's rule deletes these tags. Such a rule overrides the immutability rules of repository
    /// owners. Needs feature level 4.
    pub overrides_owners: bool,
    /// Untagged images to delete as well, each with the time at which it became unneeded. The command is rejected if
    /// that time has changed. Needs feature level 4.
    pub untagged: Vec<(Digest, LogTime)>,
}

impl ExpireTags {
    /// Creates a command that uses only the fields available at feature level 3.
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
