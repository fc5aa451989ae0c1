//! Applies changes to resources. When authentication is on, this module also rejects client writes that have no
//! principal.

use prost::Message as _;
use proto::record::Resource;

use super::{Refusal, Scope, quota};
use crate::command::{ChangeResources, Command, DeleteResource, PutResource};
use crate::ids::LogIndex;
use crate::key::{self, Table};
use crate::policy::Quotas;
use crate::record::RevisionRecord;
use crate::resource::{ABSENT, Kind, is_login_required};
use crate::response::{Rejection, Response};

pub(super) fn put(scope: &mut Scope<'_, '_>, command: &PutResource) -> Result<Response, Refusal> {
    scope.cluster()?;
    let key = key::resource(&command.kind, &command.name);
    let before = load_expected(scope, &key, command.expected)?;
    if before.is_none() && command.kind == Quotas::NAME {
        quota::created(scope, &command.name);
    }
    let record = Resource {
        created: before.map_or(scope.at.0, |before| before.created),
        revision: scope.at.0,
        in_backups: command.in_backups,
        body: command.body.clone(),
    };
    scope.save(key, &record);
    Ok(changed(scope, command.is_bookkeeping))
}

pub(super) fn delete(
    scope: &mut Scope<'_, '_>,
    command: &DeleteResource,
) -> Result<Response, Refusal> {
    let key = key::resource(&command.kind, &command.name);
    load_expected(scope, &key, command.expected)?
        .ok_or(Rejection::StaleResource { current: ABSENT })?;
    scope.delete(key);
    Ok(changed(scope, command.is_bookkeeping))
}

pub(super) fn change(
    scope: &mut Scope<'_, '_>,
    command: &ChangeResources,
) -> Result<Response, Refusal> {
    scope.all_or_nothing(|scope| {
        command
            .puts
            .iter()
            .try_for_each(|one| put(scope, one).map(drop))?;
        command
            .deletes
            .iter()
            .try_for_each(|one| delete(scope, one).map(drop))
    })
}

fn load_expected(
    scope: &Scope<'_, '_>,
    key: &[u8],
    expected: Option<LogIndex>,
) -> Result<Option<Resource>, Refusal> {
    let stored: Option<Resource> = scope.load(key)?;
    let current = stored
        .as_ref()
        .map_or(ABSENT, |stored| LogIndex(stored.revision));
    if expected.is_some_and(|expected| expected != current) {
        return Err(Rejection::StaleResource { current }.into());
    }
    Ok(stored)
}

fn changed(scope: &mut Scope<'_, '_>, is_bookkeeping: bool) -> Response {
    if is_bookkeeping {
        return Response::Done;
    }
    let record = RevisionRecord {
        changed_at: scope.at,
    };
    scope.save(key::single(Table::ResourceRevision), &record);
    Response::Done
}

pub(super) fn check_revision(scope: &Scope<'_, '_>, expected: LogIndex) -> Result<(), Refusal> {
    let current = crate::resource::revision(scope.state)?;
    if current != expected {
        return Err(Rejection::StaleResource { current }.into());
    }
    Ok(())
}

/// Rejects a client write that has no principal, if authentication is on. A node that has not applied `auth enable` yet
/// still proposes such writes, so they must be checked again here, in log order.
pub(super) fn check_principal(scope: &Scope<'_, '_>) -> Result<(), Refusal> {
    let is_client_write = matches!(
        scope.entry.command.inner(),
        Command::CommitBlob(_)
            | Command::MountBlob(_)
            | Command::UnlinkBlob(_)
            | Command::PutManifest(_)
            | Command::DeleteManifest(_)
            | Command::DeleteTag(_)
            | Command::RestoreTag(_)
    );
    if is_client_write && scope.entry.subject.is_empty() && is_login_required(scope.state)? {
        return Err(Rejection::LoginRequired.into());
    }
    Ok(())
}

/// Writes a resource that `apply` itself maintains.
pub(super) fn save<K: Kind>(scope: &mut Scope<'_, '_>, name: &str, body: &K::Body) {
    let record = Resource {
        created: scope.at.0,
        revision: scope.at.0,
        in_backups: true,
        body: body.encode_to_vec().into(),
    };
    scope.save(key::resource(K::NAME, name), &record);
}
