//! Stores scan results, and looks up the one that applies to an image. All code that shows or enforces findings reads
//! them through this module.
//!
//! Until an image has been scanned in its own repository, it borrows the result for the same digest from another
//! repository, so that a promoted image can be pulled immediately.

use std::collections::HashSet;
use std::ops::ControlFlow;

use metadata::command::{ChangeResources, Command};
use metadata::feature_level::{self, SCAN_STATUS_LEVEL};
use metadata::policy::{
    ScanResults, ScanStatuses, image_name, parse_image_name, repositories_with,
};
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use proto::resource::{ScanCounts, ScanResult, ScanStatus};

use super::Read;

/// The maximum number of scan results from other repositories that are compared for one digest. It is small because the
/// comparison runs during pulls.
const LENDERS_MAX: usize = 8;
const RESULTS_AT_ONCE: usize = 1000;

metadata::plain_kind! {
    pub(super) Counts(ScanCounts) = "scan-result"
}

/// A decoded scan result, with or without its findings.
trait Decoded {
    fn scanned_unix_ms(&self) -> u64;
    fn update(&mut self, status: ScanStatus);
}

impl Decoded for ScanResult {
    fn scanned_unix_ms(&self) -> u64 {
        self.scanned_unix_ms
    }

    fn update(&mut self, status: ScanStatus) {
        self.scanned_unix_ms = status.scanned_unix_ms;
        self.attempted_unix_ms = status.attempted_unix_ms;
        self.database_unix_ms = status.database_unix_ms;
        self.database_digest = status.database_digest;
        self.error = status.error;
        self.is_unscannable = status.is_unscannable;
        self.failures = status.failures;
    }
}

impl Decoded for ScanCounts {
    fn scanned_unix_ms(&self) -> u64 {
        self.scanned_unix_ms
    }

    fn update(&mut self, status: ScanStatus) {
        self.scanned_unix_ms = status.scanned_unix_ms;
        self.error = status.error;
    }
}

fn with_status<B: Decoded>(view: &dyn MetadataView, mut result: Stored<B>) -> Read<Stored<B>> {
    if let Some(status) = resource::get::<ScanStatuses>(view, &result.name)? {
        result.body.update(status.body);
    }
    Ok(result)
}

fn own_or_borrowed<K: Kind<Body: Decoded>>(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Read<Option<Stored<K::Body>>> {
    if let Some(own) = resource::get::<K>(view, &image_name(name, digest))? {
        return with_status(view, own).map(Some);
    }
    let others = resource::list::<K>(view, &format!("{digest} "), None, LENDERS_MAX)?;
    let others = others.into_iter().map(|other| with_status(view, other));
    Ok(others
        .collect::<Read<Vec<_>>>()?
        .into_iter()
        .filter(|other| other.body.scanned_unix_ms() > 0)
        .max_by_key(|other| other.body.scanned_unix_ms()))
}

/// Returns the result of the image's scans in this repository, or `None` if none has been attempted.
pub(super) fn own_result(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Read<Option<ScanResult>> {
    let own = resource::get::<ScanResults>(view, &image_name(name, digest))?;
    own.map(|own| Ok(with_status(view, own)?.body)).transpose()
}

/// Returns true if only the scan's status needs to be written. That is the case if the same findings are already
/// stored, and the active feature level allows storing the status in a separate record.
pub(super) fn is_unchanged(view: &dyn MetadataView, key: &str, result: &ScanResult) -> Read<bool> {
    let stored = resource::get::<ScanResults>(view, key)?.map(|stored| stored.body);
    let is_same = stored.is_some_and(|stored| {
        stored.findings_digest == result.findings_digest
            && stored.unsupported_os == result.unsupported_os
    });
    Ok(is_same && feature_level::is_active(view, SCAN_STATUS_LEVEL)?)
}

/// Returns the command that stores a result under `key`. Unchanged findings are not written again, because every node and
/// every edge receives each log entry.
pub(super) fn store_command(
    view: &dyn MetadataView,
    key: &str,
    result: ScanResult,
) -> Read<Result<Command, Invalid>> {
    if is_unchanged(view, key, &result)? {
        let status = ScanStatus {
            scanned_unix_ms: result.scanned_unix_ms,
            attempted_unix_ms: result.attempted_unix_ms,
            database_unix_ms: result.database_unix_ms,
            database_digest: result.database_digest,
            error: result.error,
            is_unscannable: result.is_unscannable,
            failures: result.failures,
        };
        return Ok(resource::put::<ScanStatuses>(key, status, None));
    }
    if resource::get::<ScanStatuses>(view, key)?.is_none() {
        return Ok(resource::put::<ScanResults>(key, result, None));
    }
    let put = resource::put_command::<ScanResults>(key, result, None);
    Ok(put.map(|put| {
        Command::ChangeResources(ChangeResources {
            puts: vec![put],
            deletes: vec![resource::delete_command::<ScanStatuses>(key, None)],
        })
    }))
}

/// Returns the other repository whose scan result the image uses. Returns `None` if the image has its own result, or no
/// result.
pub(super) fn lender(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Read<Option<RepositoryName>> {
    let holder = counts_of(view, name, digest)?.and_then(|stored| parse_image_name(&stored.name));
    Ok(holder
        .map(|(holder, _)| holder)
        .filter(|holder| holder != name))
}

/// Returns the scan result that applies to an image, or an empty result if there is none.
pub(super) fn result(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Read<ScanResult> {
    let stored = own_or_borrowed::<ScanResults>(view, name, digest)?;
    Ok(stored.map(|stored| stored.body).unwrap_or_default())
}

/// Returns the finding counts from the image's own scan result. If the image has no result in this repository, it looks
/// at the first `LENDERS_MAX` results for the same digest in other repositories, and uses the newest successful scan.
pub fn counts_of(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Stored<ScanCounts>>, ViewError> {
    own_or_borrowed::<Counts>(view, name, digest)
}

/// Returns the digests that have a scan result in any repository.
pub(super) fn scanned_digests(view: &dyn MetadataView) -> Read<HashSet<Digest>> {
    let digest_of = |result: Stored<ScanCounts>| Some(parse_image_name(&result.name)?.1);
    let digests = resource::select::<Counts, _>(view, None, usize::MAX, digest_of)?;
    Ok(HashSet::from_iter(digests))
}

/// Calls `visit` for each stored image whose digest was scanned in any repository, if `is_wanted` accepts one of the
/// results for that digest. The images are ordered by [`image_name`], starting after the cursor `after`.
pub(super) fn visit_scanned<K: Kind>(
    view: &dyn MetadataView,
    after: &str,
    is_wanted: impl Fn(&K::Body) -> bool,
    mut visit: impl FnMut(RepositoryName, Digest) -> Read<ControlFlow<()>>,
) -> Read<()> {
    // Start at the first result for the cursor's digest, because repositories after the cursor may use that result too.
    let mut cursor = after.split(' ').next().unwrap_or_default().to_owned();
    let mut visited = None;
    let name_if_wanted = |result: Stored<K::Body>| is_wanted(&result.body).then_some(result.name);
    while let names @ [.., last] =
        &resource::select::<K, _>(view, Some(&cursor), RESULTS_AT_ONCE, name_if_wanted)?[..]
    {
        for (scanned_in, digest) in names.iter().filter_map(|name| parse_image_name(name)) {
            if visited.replace(digest) == Some(digest) {
                continue;
            }
            for repository in repositories_with(view, &digest, &scanned_in)? {
                if image_name(&repository, &digest).as_str() > after
                    && visit(repository, digest)?.is_break()
                {
                    return Ok(());
                }
            }
        }
        if names.len() < RESULTS_AT_ONCE {
            break;
        }
        cursor.clone_from(last);
    }
    Ok(())
}
