//! The result that counts for an image: its own, or until it has one, a borrowed one. That is the result for the same digest in
//! another repository, so that a promoted image can be pulled at once. Everything that shows or enforces findings reads them here.

use std::ops::ControlFlow;

use metadata::policy::{ScanResults, image_name, parse_image_name, repositories_with};
use metadata::resource::{self, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use proto::resource::{ScanCounts, ScanResult};

use super::Read;

/// Repositories whose results are compared, on the path of a pull.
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

/// The repository whose result an image goes by, if that is not its own.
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

/// An empty result if the image has none.
pub(super) fn result(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Read<ScanResult> {
    let stored = own_or_borrowed::<ScanResults>(view, name, digest, |body| body.scanned_unix_ms)?;
    Ok(stored.map(|stored| stored.body).unwrap_or_default())
}

/// Of the result that the scan rules go by: the image's own, or else the newest in another repository.
pub fn counts_of(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Stored<ScanCounts>>, ViewError> {
    own_or_borrowed::<Counts>(view, name, digest, |body| body.scanned_unix_ms)
}

/// Visits the live images whose digest was scanned in any repository, in the order of [`image_name`], after the name `after`.
pub(super) fn visit_scanned(
    view: &dyn MetadataView,
    after: &str,
    mut visit: impl FnMut(RepositoryName, Digest) -> Read<ControlFlow<()>>,
) -> Read<()> {
    // From the first result of that digest, which may be lent to the repositories after the cursor.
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
