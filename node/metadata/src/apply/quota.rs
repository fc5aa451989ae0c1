//! Tracks and enforces quotas. A quota counts each blob once, and only while a live manifest references it, so deleting
//! an image frees quota immediately.
//!
//! A marker is stored for each combination of quota, blob and repository, which makes counting idempotent. A new quota
//! can therefore count the existing blobs in bounded steps while pushes and deletes continue.

mod uploads;

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, RepositoryName, glob_matches};
use proto::resource::{Quota, QuotaBlob, QuotaUsage};

pub(super) use self::uploads::{Upload, unlinked};
use super::resource::save;
use super::{ApplyError, Refusal, Scope};
use crate::event::{self, Event};
use crate::feature_level::QUOTA_WARNINGS_LEVEL;
use crate::ids::RepositoryId;
use crate::key::{self, Table};
use crate::policy::{self, QuotaBlobs, QuotaUsages, Quotas};
use crate::query::{self, browse};
use crate::record::{BlobRecord, EdgeKind, RepositoryStateRecord};
use crate::resource::{self, Kind as _, Stored};
use crate::response::{Rejection, Response};
use crate::scan;
use crate::view::MetadataView;

/// The principal of the vulnerability scanner. Its reports are stored even if they exceed a quota.
pub const SCANNER: &str = "scanner";
/// The maximum number of links, repositories or markers that one counting step processes.
const STEP: usize = 500;

/// Refuses blobs that would take the repository over a quota.
pub(super) fn check(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    blobs: impl IntoIterator<Item = (Digest, u64)>,
) -> Result<(), Refusal> {
    if scope.entry.subject == SCANNER {
        return Ok(());
    }
    check_in(scope.state, name, blobs)
}

/// If one of the repository's quotas is full, returns the rejection that a push of any new blob would get. Otherwise
/// returns `None`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn full_quota(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Result<Option<Rejection>, ApplyError> {
    match check_in(
        view,
        name,
        [(Digest::of(oci::Algorithm::Sha512, b"a new blob"), 1)],
    ) {
        Ok(()) => Ok(None),
        Err(Refusal::Rejected(rejection)) => Ok(Some(rejection)),
        Err(Refusal::Fatal(error)) => Err(error),
    }
}

fn check_in(
    view: &dyn MetadataView,
    name: &RepositoryName,
    blobs: impl IntoIterator<Item = (Digest, u64)>,
) -> Result<(), Refusal> {
    let quotas = policy::matching::<Quotas>(view, name)?;
    if quotas.is_empty() {
        return Ok(());
    }
    let blobs: BTreeMap<Digest, u64> = blobs.into_iter().collect();
    for quota in quotas {
        let (id, mut needed_bytes) = (policy::quota_id(&quota), 0_u64);
        for (digest, size_bytes) in &blobs {
            if !policy::is_counted(view, &id, digest)? {
                needed_bytes = needed_bytes.saturating_add(*size_bytes);
            }
        }
        require_room(&quota, usage(view, &id)?.used_bytes, needed_bytes)?;
    }
    Ok(())
}

fn require_room(quota: &Stored<Quota>, used_bytes: u64, needed_bytes: u64) -> Result<(), Refusal> {
    let limit_bytes = quota.body.limit_bytes;
    if needed_bytes > limit_bytes.saturating_sub(used_bytes) {
        return Err(Rejection::QuotaExceeded {
            rule: quota.name.clone(),
            used_bytes,
            limit_bytes,
            needed_bytes,
        }
        .into());
    }
    Ok(())
}

/// Like [`check`], but for blobs that are already stored, whose sizes are read from the state.
pub(super) fn check_stored(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    digests: &[Digest],
) -> Result<(), Refusal> {
    let sized = |digest: &Digest| {
        Ok((
            *digest,
            scope
                .load::<BlobRecord>(&key::blob(digest))?
                .map_or(0, |blob| blob.size_bytes),
        ))
    };
    check(
        scope,
        name,
        digests
            .iter()
            .map(sized)
            .collect::<Result<Vec<_>, ApplyError>>()?,
    )
}

/// Runs `change`, and rejects the change if the total bytes that it adds would exceed a quota of one of the
/// repositories in `names`. After a rejection, the caller must discard the writes of `change`.
pub(super) fn check_total(
    scope: &mut Scope<'_, '_>,
    names: BTreeSet<&RepositoryName>,
    change: impl FnOnce(&mut Scope<'_, '_>) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let mut before = BTreeMap::new();
    for name in names {
        for quota in policy::matching::<Quotas>(scope.state, name)? {
            let id = policy::quota_id(&quota);
            let used_bytes = usage(scope.state, &id)?.used_bytes;
            before.insert(id, (quota, used_bytes));
        }
    }
    change(scope)?;
    for (id, (quota, used_bytes)) in before {
        let needed_bytes = usage(scope.state, &id)?
            .used_bytes
            .saturating_sub(used_bytes);
        require_room(&quota, used_bytes, needed_bytes)?;
    }
    Ok(())
}

/// A repository's name, and the quotas that match it.
type Matched = (RepositoryName, Vec<Stored<Quota>>);

/// Returns `None` if the cluster has no quota at all, which saves looking up the name.
fn quotas_of(
    scope: &Scope<'_, '_>,
    repository: RepositoryId,
) -> Result<Option<Matched>, ApplyError> {
    if scan::first_key(scope.state, &key::resource(Quotas::NAME, ""))?.is_none() {
        return Ok(None);
    }
    let state: RepositoryStateRecord = scope.load_promised(
        &key::repository_state(repository),
        "a repository has no state record",
    )?;
    let quotas = policy::matching::<Quotas>(scope.state, &state.name)?;
    Ok(Some((state.name, quotas)))
}

/// Updates the quota usage for `blobs`. Call it after adding or removing a manifest's references to them.
pub(super) fn recount(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    blobs: &[Digest],
) -> Result<(), ApplyError> {
    let Some((name, quotas)) = quotas_of(scope, repository)? else {
        return Ok(());
    };
    for quota in quotas {
        let id = policy::quota_id(&quota);
        let mut counted = usage(scope.state, &id)?;
        for digest in blobs {
            let is_named = is_named_as_blob(scope, repository, digest)?;
            count(scope, (&id, &mut counted), &name, digest, is_named)?;
        }
        warn_if_nearly_full(scope, &quota, &mut counted)?;
        save::<QuotaUsages>(scope, &id, &counted);
    }
    Ok(())
}

/// Adds a warning event to the log entry if the quota has become nearly full. The next warning comes only after the
/// usage has fallen below 80%, so that the warning is not repeated while pushes and deletes keep crossing the
/// threshold.
fn warn_if_nearly_full(
    scope: &mut Scope<'_, '_>,
    quota: &Stored<Quota>,
    counted: &mut QuotaUsage,
) -> Result<(), ApplyError> {
    let (used_bytes, limit_bytes) = (counted.used_bytes, quota.body.limit_bytes);
    if used_bytes < limit_bytes - limit_bytes / 5 {
        counted.is_warned = false;
    } else if !counted.is_warned
        && policy::is_nearly_full(used_bytes, limit_bytes)
        && scope.level()? >= QUOTA_WARNINGS_LEVEL
    {
        counted.is_warned = true;
        let percent = u128::from(used_bytes) * 100 / u128::from(limit_bytes);
        scope.warnings.push(Event {
            action: event::QUOTA_WARNING.to_owned(),
            target: quota.name.clone(),
            detail: format!("{percent}% used: {used_bytes} of {limit_bytes} bytes"),
            ..Event::default()
        });
    }
    Ok(())
}

/// Stores an empty usage record for a quota that the current log entry creates.
pub(super) fn created(scope: &mut Scope<'_, '_>, repositories: &str) {
    let usage = QuotaUsage {
        repositories: repositories.to_owned(),
        ..QuotaUsage::default()
    };
    save::<QuotaUsages>(scope, &policy::quota_id_of(scope.at, repositories), &usage);
}

/// Counts the next batch of existing blobs for a new quota, or deletes the next batch of markers of a removed quota.
pub(super) fn step(scope: &mut Scope<'_, '_>, id: &str) -> Result<Response, Refusal> {
    let Some(mut counted) =
        resource::get::<QuotaUsages>(scope.state, id)?.map(|stored| stored.body)
    else {
        return Ok(Response::Done);
    };
    let quota = resource::get::<Quotas>(scope.state, &counted.repositories)?;
    let Some(quota) = quota.filter(|quota| policy::quota_id(quota) == id) else {
        let markers = resource::list::<QuotaBlobs>(scope.state, &format!("{id} "), None, STEP)?;
        if markers.len() < STEP {
            scope.delete(key::resource(QuotaUsages::NAME, id));
        }
        markers
            .iter()
            .for_each(|marker| scope.delete(key::resource(QuotaBlobs::NAME, &marker.name)));
        return Ok(Response::Done);
    };
    if !counted.is_counted {
        count_some(scope, id, &mut counted)?;
        warn_if_nearly_full(scope, &quota, &mut counted)?;
        save::<QuotaUsages>(scope, id, &counted);
    }
    Ok(Response::Done)
}

fn count_some(
    scope: &mut Scope<'_, '_>,
    id: &str,
    counted: &mut QuotaUsage,
) -> Result<(), ApplyError> {
    let (pattern, mut left) = (counted.repositories.clone(), STEP);
    let prefix = pattern.split('*').next().unwrap_or_default();
    while left > 0 {
        if let Some(name) = RepositoryName::parse(&counted.repository)
            .ok()
            .filter(|name| glob_matches(&pattern, name.as_str()))
            && let Some(repository) = scope.repository(&name)?
        {
            let links = key::of_repository(Table::Link, repository);
            let after =
                Digest::from_key(&counted.digest).map(|digest| key::link(repository, &digest));
            let page = scan::page(scope.state, &links, after.as_deref(), left, |key, _| {
                Ok(key.get(links.len()..).and_then(Digest::from_key))
            })?;
            for digest in &page {
                let is_named = is_named_as_blob(scope, repository, digest)?;
                count(scope, (id, counted), &name, digest, is_named)?;
                counted.digest = digest.to_key().into();
            }
            if page.len() == left {
                break;
            }
            left -= page.len();
        }
        let after = Some(counted.repository.as_str()).filter(|name| !name.is_empty());
        let Some(next) = browse::repositories(scope.state, &[prefix], after, 1, true, |_| true)?
            .0
            .pop()
        else {
            counted.is_counted = true;
            break;
        };
        (counted.repository, counted.digest, left) =
            (next.to_string(), bytes::Bytes::new(), left - 1);
    }
    Ok(())
}

fn count(
    scope: &mut Scope<'_, '_>,
    (id, counted): (&str, &mut QuotaUsage),
    name: &RepositoryName,
    digest: &Digest,
    is_named: bool,
) -> Result<(), ApplyError> {
    let marker = format!("{id} {digest} {name}");
    match (resource::get::<QuotaBlobs>(scope.state, &marker)?, is_named) {
        (None, true) => {
            let size_bytes = query::blob(scope.state, digest)?.map_or(0, |blob| blob.size_bytes);
            counted.used_bytes += if policy::is_counted(scope.state, id, digest)? {
                0
            } else {
                size_bytes
            };
            save::<QuotaBlobs>(scope, &marker, &QuotaBlob { size_bytes });
            uploads::referenced(scope, (id, counted), digest)?;
        }
        (Some(stored), false) => {
            scope.delete(key::resource(QuotaBlobs::NAME, &marker));
            if !policy::is_counted(scope.state, id, digest)? {
                counted.used_bytes = counted.used_bytes.saturating_sub(stored.body.size_bytes);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns true if a manifest of the repository references `digest` as a blob. An index may list the same digest as a
/// child manifest, which does not count.
fn is_named_as_blob(
    scope: &Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
) -> Result<bool, ApplyError> {
    let (edges, as_child) = (key::edges_of(digest, repository), EdgeKind::Child.encode());
    let found = scan::page(scope.state, &edges, None, 1, |_, kind| {
        Ok((kind != as_child).then_some(()))
    })?;
    Ok(!found.is_empty())
}

fn usage(view: &dyn MetadataView, id: &str) -> Result<QuotaUsage, ApplyError> {
    let stored = resource::get::<QuotaUsages>(view, id)?;
    stored.map(|stored| stored.body).ok_or(ApplyError::Broken {
        law: "a quota has no usage record",
    })
}
