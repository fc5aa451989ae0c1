//! Looks up the scan result that applies to an image. All code that shows or enforces findings reads them through this
//! module.
//!
//! Until an image has been scanned in its own repository, it borrows the result for the same digest from another
//! repository, so that a promoted image can be pulled immediately.

use std::ops::ControlFlow;

use metadata::policy::{ScanResults, image_name, parse_image_name, repositories_with};
use metadata::resource::{self, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use proto::resource::{ScanCounts, ScanResult};

use super::Read;

/// The maximum number of scan results from other repositories that are compared for one digest. It is small because the
/// comparison runs during pulls.
const LENDERS_MAX: usize = 8;
const RESULTS_AT_ONCE: usize = 1000;

metadata::plain_kind! {
    Counts(ScanCounts) = "scan-result"
}

fn own_or_borrowed<K: Kind>(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
    scanned_unix_ms: fn(&K::Body) -> u64,
) -> Read<Option<Stored<K::Body>>> {
    if let Some(own) = resource::get::<K>(view, &image_name(name, digest))? {
        return Ok(Some(own));
    }
    let others = resource::list::<K>(view, &format!("{digest} "), None, LENDERS_MAX)?;
    Ok(others
        .into_iter()
        .filter(|other| scanned_unix_ms(&other.body) > 0)
        .max_by_key(|other| scanned_unix_ms(&other.body)))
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
    let stored = own_or_borrowed::<ScanResults>(view, name, digest, |body| body.scanned_unix_ms)?;
    Ok(stored.map(|stored| stored.body).unwrap_or_default())
}

/// Returns the finding counts from the image's own scan result. If there is none, uses the newest successful scan of
/// the same digest among the first `LENDERS_MAX` results from other repositories.
pub fn counts_of(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Stored<ScanCounts>>, ViewError> {
    own_or_borrowed::<Counts>(view, name, digest, |body| body.scanned_unix_ms)
}

/// Calls `visit` for each stored image whose digest was scanned in any repository. The images are ordered by
/// [`image_name`], starting after the cursor `after`.
pub(super) fn visit_scanned(
    view: &dyn MetadataView,
    after: &str,
    mut visit: impl FnMut(RepositoryName, Digest) -> Read<ControlFlow<()>>,
) -> Read<()> {
    // Start at the first result for the cursor's digest, because repositories after the cursor may use that result too.
    let mut cursor = after.split(' ').next().unwrap_or_default().to_owned();
    let mut visited = None;
    while let results @ [.., last] =
        &resource::list::<Counts>(view, "", Some(&cursor), RESULTS_AT_ONCE)?[..]
    {
        for (scanned_in, digest) in results.iter().filter_map(|one| parse_image_name(&one.name)) {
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
        cursor.clone_from(&last.name);
    }
    Ok(())
}
