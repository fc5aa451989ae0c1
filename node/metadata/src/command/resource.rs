//! Commands for resources and events. [`crate::resource`] builds `PutResource` and `DeleteResource` from typed values.

use bytes::Bytes;

use crate::ids::LogIndex;

/// Creates or replaces a resource.
#[derive(Clone, PartialEq, Eq)]
pub struct PutResource {
    /// The kind of the resource, from [`Kind::NAME`](crate::resource::Kind::NAME).
    pub kind: String,
    /// The name of the resource, unique within its kind.
    pub name: String,
    /// The revision that the resource must currently have, or `None` to write it unconditionally.
    pub expected: Option<LogIndex>,
    /// The content of the resource, as an encoded protobuf message.
    pub body: Bytes,
    /// A description of the resource for the audit event, with secrets removed.
    pub summary: String,
    /// True if backups include the resource.
    pub in_backups: bool,
    /// The feature level that must be active for this command.
    pub feature_level: u32,
    /// True if the write creates no audit event. See [`Kind::IS_BOOKKEEPING`](crate::resource::Kind::IS_BOOKKEEPING).
    pub is_bookkeeping: bool,
    /// The team to record in the audit event, from [`Kind::team`](crate::resource::Kind::team).
    pub team: String,
}

/// Omits the body, because it may contain password hashes.
impl std::fmt::Debug for PutResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PutResource({} {:?})", self.kind, self.name)
    }
}

/// Deletes an existing resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteResource {
    /// The kind of the resource, from [`Kind::NAME`](crate::resource::Kind::NAME).
    pub kind: String,
    /// The name of the resource, unique within its kind.
    pub name: String,
    /// The revision that the resource must currently have, or `None` to accept any revision.
    pub expected: Option<LogIndex>,
    /// True if the delete creates no audit event. See [`Kind::IS_BOOKKEEPING`](crate::resource::Kind::IS_BOOKKEEPING).
    pub is_bookkeeping: bool,
    /// The team to record in the audit event, from [`Kind::team`](crate::resource::Kind::team).
    pub team: String,
}

/// Records an administrative action that has no command of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordEvent {
    /// The name of the action, such as `member.add`.
    pub action: String,
    /// The object that the action was applied to.
    pub target: String,
    /// A free-text description. It must not contain secrets.
    pub detail: String,
    /// The digest of the image that the event concerns, or an empty string. Needs feature level 7.
    pub digest: String,
    /// The tags that the event concerns. Needs feature level 7.
    pub tags: Vec<String>,
}
