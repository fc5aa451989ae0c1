//! Typed, named resources: users, grants, secrets and other settings of the cluster.
//!
//! `apply` stores their bodies unread, so a new [`Kind`] needs no new command, table or codec.

use prost::Message;
use proto::record as pb;

use crate::codec::CodecError;
use crate::command::{Command, DeleteResource, PutResource};
use crate::feature_level::{RESOURCES_LEVEL, guards_if};
use crate::ids::LogIndex;
use crate::key::{self, Reader, Table};
use crate::kinds;
use crate::log::{self, MetadataLog};
use crate::record::RevisionRecord;
use crate::scan;
use crate::view::{MetadataView, ViewError};

pub use pb::LoginRequired;

/// The longest name of a resource.
pub const MAX_NAME_BYTES: usize = 1024;
/// The largest body of a resource.
pub const MAX_BODY_BYTES: usize = 256 * 1024;
/// The name of the only resource of a kind that has one for the whole cluster.
pub const SINGLETON: &str = "cluster";
/// The revision of a resource that does not exist.
pub const ABSENT: LogIndex = LogIndex(0);

/// Why a resource is refused, in words for whoever wrote it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

/// A type of resource. It is implemented by the resource's protobuf message, or by a wrapper of it. List it in
/// [`kinds::KINDS`].
pub trait Kind {
    /// The stored message.
    type Body: Message + Default;
    /// Part of every key and event; never changes.
    const NAME: &'static str;
    /// The feature level at which every node acts on this kind.
    const FEATURE_LEVEL: u32 = RESOURCES_LEVEL;
    /// Whether backups contain it. [`kinds::KINDS`] decides, and a kind that it lacks is backed up.
    const IN_BACKUPS: bool = match kinds::find(Self::NAME) {
        Some(declared) => declared.is_in_backups(),
        None => true,
    };
    /// Progress that the cluster notes for itself: writing it makes no event and leaves [`revision`] as it is.
    const IS_BOOKKEEPING: bool = false;

    /// The largest body.
    const MAX_BYTES: usize = MAX_BODY_BYTES;

    /// The level that this body needs: a higher one if it sets a field that a released version would ignore.
    fn feature_level(_body: &Self::Body) -> u32 {
        Self::FEATURE_LEVEL
    }

    /// The pattern of the team that it belongs to, where its name does not tell. Needs feature level 4.
    fn team(_body: &Self::Body) -> &str {
        ""
    }

    /// Runs before a resource is proposed.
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
    /// Unique within its kind.
    pub name: String,
    /// The entry that created it.
    pub created: LogIndex,
    /// The entry that last wrote it.
    pub revision: LogIndex,
    /// Its content.
    pub body: B,
}

/// The command that writes a resource, if its revision is still `expected`.
pub fn put<K: Kind>(
    name: &str,
    body: K::Body,
    expected: Option<LogIndex>,
) -> Result<Command, Invalid> {
    put_command::<K>(name, body, expected).map(Command::PutResource)
}

/// [`put`] as a part of another command.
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
                "this kind contradicts its entry in metadata::kinds"
            );
        }
    }
    K::validate(name, &body)?;
    if name.is_empty() || name.len() > MAX_NAME_BYTES || body.encoded_len() > K::MAX_BYTES {
        return Err(Invalid(format!(
            "a {} needs a name of 1 to {MAX_NAME_BYTES} bytes and may have {} bytes",
            K::NAME,
            K::MAX_BYTES
        )));
    }
    Ok(PutResource {
        kind: K::NAME.to_owned(),
        name: name.to_owned(),
        expected,
        body: body.encode_to_vec().into(),
        feature_level: K::feature_level(&body).max(guards_if(!K::team(&body).is_empty())),
        team: K::team(&body).to_owned(),
        summary: K::summary(&K::redact(body)),
        in_backups: K::IN_BACKUPS,
        is_bookkeeping: K::IS_BOOKKEEPING,
    })
}

/// The command that deletes a resource, if its revision is still `expected`.
pub fn delete<K: Kind>(name: &str, expected: Option<LogIndex>) -> Command {
    Command::DeleteResource(delete_command::<K>(name, expected))
}

/// [`delete`] as a part of another command.
pub fn delete_command<K: Kind>(name: &str, expected: Option<LogIndex>) -> DeleteResource {
    DeleteResource {
        kind: K::NAME.to_owned(),
        name: name.to_owned(),
        expected,
        is_bookkeeping: K::IS_BOOKKEEPING,
        team: String::new(),
    }
}

/// [`delete`] with an event that the resource's team may read.
pub fn delete_stored<K: Kind>(stored: &Stored<K::Body>) -> Command {
    Command::DeleteResource(DeleteResource {
        team: K::team(&stored.body).to_owned(),
        ..delete_command::<K>(&stored.name, None)
    })
}

/// One resource.
pub fn get<K: Kind>(
    view: &dyn MetadataView,
    name: &str,
) -> Result<Option<Stored<K::Body>>, ViewError> {
    let key = key::resource(K::NAME, name);
    let value = view.get(&key)?;
    Ok(value.map(|value| decode(&key, &value)).transpose()?)
}

/// Up to `limit` resources whose names start with `prefix`, in byte order, after the name `after`.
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

/// Up to `limit` items that `make` derives from the resources after the name `after`. It holds one body at a time.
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

/// A name with a revision: a changed resource has another.
pub type Version = (String, LogIndex);

/// All resources of a kind while this node leads with a quorum, and otherwise none.
#[allow(clippy::type_complexity, reason = "pairs for a supervisor")]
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

/// The last entry that changed any resource. Whatever was derived from resources holds while this stays the same.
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
