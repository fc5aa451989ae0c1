//! Typed, named resources: users, grants, secrets and other settings of the cluster.
//!
//! `apply` stores their bodies without decoding them, so a new [`Kind`] needs no new command, table or codec.

use prost::Message;
use proto::record as pb;

use crate::codec::CodecError;
use crate::command::{Command, DeleteResource, PutResource};
use crate::feature_level::FLOOR;
use crate::ids::LogIndex;
use crate::key::{self, Reader, Table};
use crate::kinds;
use crate::log::{self, MetadataLog};
use crate::record::RevisionRecord;
use crate::scan;
use crate::view::{MetadataView, ViewError};

pub use pb::LoginRequired;

/// The maximum length of a resource's name, in bytes.
pub const MAX_NAME_BYTES: usize = 1024;
/// The default maximum size of a resource's encoded body, in bytes.
pub const MAX_BODY_BYTES: usize = 256 * 1024;
/// The resource name used by kinds that have only one resource in the whole cluster.
pub const SINGLETON: &str = "cluster";
/// The revision of a resource that does not exist.
pub const ABSENT: LogIndex = LogIndex(0);

/// A validation error for a resource, with a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

/// A type of resource. This trait is implemented by the resource's protobuf message, or by a wrapper of that message.
/// List every new kind in [`kinds::KINDS`].
pub trait Kind {
    /// The stored message.
    type Body: Message + Default;
    /// The name of the kind. It is part of stored keys and events, so it must never change.
    const NAME: &'static str;
    /// The feature level from which all nodes support this kind.
    const FEATURE_LEVEL: u32 = FLOOR;
    /// True if backups include this kind. The value comes from [`kinds::KINDS`], and is true for a kind that is not
    /// listed there.
    const IN_BACKUPS: bool = match kinds::find(Self::NAME) {
        Some(declared) => declared.is_in_backups(),
        None => true,
    };
    /// True if the kind only records the cluster's internal progress. Writing it creates no event and does not change
    /// [`revision`].
    const IS_BOOKKEEPING: bool = false;

    /// The maximum size of the encoded body, in bytes.
    const MAX_BYTES: usize = MAX_BODY_BYTES;

    /// Returns the feature level that this body needs. Override it if a body can set a field that an older release
    /// would ignore.
    fn feature_level(_body: &Self::Body) -> u32 {
        Self::FEATURE_LEVEL
    }

    /// Returns the repository pattern of the team that owns the resource, for kinds whose names do not show the team.
    fn team(_body: &Self::Body) -> &str {
        ""
    }

    /// Returns true if this is an owner's rule that must not freeze or delete the scanner's database.
    fn spares_scan_database(_body: &Self::Body) -> bool {
        false
    }

    /// Validates a resource before it is proposed.
    fn validate(_name: &str, _body: &Self::Body) -> Result<(), Invalid> {
        Ok(())
    }

    /// Removes secrets and their hashes before a resource is shown.
    fn redact(body: Self::Body) -> Self::Body;

    /// Describes a redacted body for the audit log.
    fn summary(_body: &Self::Body) -> String {
        String::new()
    }
}

impl Kind for LoginRequired {
    type Body = LoginRequired;
    const NAME: &'static str = "auth";

    fn redact(body: LoginRequired) -> LoginRequired {
        body
    }
}

/// A resource as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored<B> {
    /// The name of the resource, unique within its kind.
    pub name: String,
    /// The index of the log entry that created the resource.
    pub created: LogIndex,
    /// The index of the log entry that last wrote the resource.
    pub revision: LogIndex,
    /// The decoded content of the resource.
    pub body: B,
}

/// Returns the command that writes a resource. If `expected` is given, the resource must still have that revision.
pub fn put<K: Kind>(
    name: &str,
    body: K::Body,
    expected: Option<LogIndex>,
) -> Result<Command, Invalid> {
    put_command::<K>(name, body, expected).map(Command::PutResource)
}

/// Like [`put`], but returns the bare `PutResource` for use inside another command.
pub fn put_command<K: Kind>(
    name: &str,
    body: K::Body,
    expected: Option<LogIndex>,
) -> Result<PutResource, Invalid> {
    const {
        if let Some(declared) = kinds::find(K::NAME) {
            assert!(
                declared.is_in_backups() == K::IN_BACKUPS
                    && declared.is_bookkeeping() == K::IS_BOOKKEEPING,
                "this resource kind's IN_BACKUPS or IS_BOOKKEEPING differs from its entry in \
                 metadata::kinds"
            );
        }
    }
    K::validate(name, &body)?;
    if name.is_empty() || name.len() > MAX_NAME_BYTES || body.encoded_len() > K::MAX_BYTES {
        return Err(Invalid(format!(
            "invalid {} resource: its name must have 1 to {MAX_NAME_BYTES} bytes, and its content \
             at most {} bytes",
            K::NAME,
            K::MAX_BYTES
        )));
    }
    Ok(PutResource {
        kind: K::NAME.to_owned(),
        name: name.to_owned(),
        expected,
        body: body.encode_to_vec().into(),
        feature_level: K::feature_level(&body),
        team: K::team(&body).to_owned(),
        summary: K::summary(&K::redact(body)),
        in_backups: K::IN_BACKUPS,
        is_bookkeeping: K::IS_BOOKKEEPING,
    })
}

/// Returns the command that deletes a resource. If `expected` is given, the resource must still have that revision.
pub fn delete<K: Kind>(name: &str, expected: Option<LogIndex>) -> Command {
    Command::DeleteResource(delete_command::<K>(name, expected))
}

/// Like [`delete`], but returns the bare `DeleteResource` for use inside another command.
pub fn delete_command<K: Kind>(name: &str, expected: Option<LogIndex>) -> DeleteResource {
    DeleteResource {
        kind: K::NAME.to_owned(),
        name: name.to_owned(),
        expected,
        is_bookkeeping: K::IS_BOOKKEEPING,
        team: String::new(),
    }
}

/// Like [`delete`], but lets the team that owns the resource read the audit event.
pub fn delete_stored<K: Kind>(stored: &Stored<K::Body>) -> Command {
    Command::DeleteResource(DeleteResource {
        team: K::team(&stored.body).to_owned(),
        ..delete_command::<K>(&stored.name, None)
    })
}

/// Returns the resource with this name, or `None` if it does not exist.
pub fn get<K: Kind>(
    view: &dyn MetadataView,
    name: &str,
) -> Result<Option<Stored<K::Body>>, ViewError> {
    let key = key::resource(K::NAME, name);
    let value = view.get(&key)?;
    Ok(value.map(|value| decode(&key, &value)).transpose()?)
}

/// Returns up to `limit` resources whose names start with `prefix`, in byte order, starting after the name `after`.
pub fn list<K: Kind>(
    view: &dyn MetadataView,
    prefix: &str,
    after: Option<&str>,
    limit: usize,
) -> Result<Vec<Stored<K::Body>>, ViewError> {
    let prefix = key::resource(K::NAME, prefix);
    let after = after.map(|after| key::resource(K::NAME, after));
    scan::page(view, &prefix, after.as_deref(), limit, |key, value| {
        Ok(Some(decode(key, value)?))
    })
}

/// Calls `make` for each resource after the name `after`, and returns up to `limit` of its `Some` results. Only one
/// resource body is in memory at a time.
pub fn select<K: Kind, T>(
    view: &dyn MetadataView,
    after: Option<&str>,
    limit: usize,
    mut make: impl FnMut(Stored<K::Body>) -> Option<T>,
) -> Result<Vec<T>, ViewError> {
    let after = after.map(|after| key::resource(K::NAME, after));
    scan::page(
        view,
        &key::resource(K::NAME, ""),
        after.as_deref(),
        limit,
        |key, value| Ok(make(decode(key, value)?)),
    )
}

/// A resource's name and revision, which together identify one version of it.
pub type Version = (String, LogIndex);

/// Returns all resources of a kind if this node is the leader and has a quorum. Otherwise it returns an empty list.
#[allow(
    clippy::type_complexity,
    reason = "`runtime::supervise` takes pairs of a key and an item"
)]
pub fn while_leading<K: Kind>(
    log: &dyn MetadataLog,
) -> Result<Vec<(Version, Stored<K::Body>)>, ViewError> {
    if !log.is_leader() || !log.has_quorum() {
        return Ok(Vec::new());
    }
    let all = log::read(log, |view| list::<K>(view, "", None, usize::MAX))?.into_iter();
    Ok(all
        .map(|one| ((one.name.clone(), one.revision), one))
        .collect())
}

/// Returns the index of the last log entry that changed a resource, other than internal bookkeeping. Data derived from
/// resources stays valid while this index is unchanged.
pub fn revision(view: &dyn MetadataView) -> Result<LogIndex, ViewError> {
    let record: Option<RevisionRecord> = scan::load(view, &key::single(Table::ResourceRevision))?;
    Ok(record.map_or(ABSENT, |record| record.changed_at))
}

/// Whether authentication is on.
pub fn is_login_required(view: &dyn MetadataView) -> Result<bool, ViewError> {
    scan::exists(view, &key::resource(LoginRequired::NAME, SINGLETON))
}

fn decode<B: Message + Default>(key: &[u8], value: &[u8]) -> Result<Stored<B>, CodecError> {
    let mut parts = Reader::new(Table::Resource, key)?;
    parts.counted_text()?;
    let record = pb::Resource::decode(value)?;
    Ok(Stored {
        name: parts.text()?.to_owned(),
        created: LogIndex(record.created),
        revision: LogIndex(record.revision),
        body: B::decode(record.body)?,
    })
}
