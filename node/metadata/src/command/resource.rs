//! Commands for resources and events. [`crate::resource`] builds the first two from typed values.

use bytes::Bytes;

use crate::ids::LogIndex;

/// Creates or replaces a resource.
#[derive(Clone, PartialEq, Eq)]
pub struct PutResource {
    /// [`Kind::NAME`](crate::resource::Kind::NAME).
    pub kind: String,
    /// Unique within the kind.
    pub name: String,
    /// The revision it must have; `None`: any.
    pub expected: Option<LogIndex>,
    /// The kind's message.
    pub body: Bytes,
    /// The redacted description for the event.
    pub summary: String,
    /// Whether backups contain it.
    pub in_backups: bool,
    /// The level that must be active.
    pub feature_level: u32,
    /// [`Kind::IS_BOOKKEEPING`](crate::resource::Kind::IS_BOOKKEEPING).
    pub is_bookkeeping: bool,
    /// [`Kind::team`](crate::resource::Kind::team), for the event.
    pub team: String,
}

/// The body may hold password hashes.
impl std::fmt::Debug for PutResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PutResource({} {:?})", self.kind, self.name)
    }
}

/// Deletes an existing resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteResource {
    /// [`Kind::NAME`](crate::resource::Kind::NAME).
    pub kind: String,
    /// Unique within the kind.
    pub name: String,
    /// The revision it must have; `None`: any.
    pub expected: Option<LogIndex>,
    /// [`Kind::IS_BOOKKEEPING`](crate::resource::Kind::IS_BOOKKEEPING).
    pub is_bookkeeping: bool,
    /// [`Kind::team`](crate::resource::Kind::team), for the event.
    pub team: String,
}

/// Records an administrative action that has no command of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordEvent {
    /// Such as `member.add`.
    pub action: String,
    /// What it was done to.
    pub target: String,
    /// Free text without secrets.
    pub detail: String,
}
