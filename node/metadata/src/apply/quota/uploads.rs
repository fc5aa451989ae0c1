//! Limits the blobs that were uploaded under a quota, and that no manifest has referenced yet. Together with the
//! quota's images, they may take twice its limit.
//!
//! Such a blob has a marker for each repository that it was uploaded to, and counts once. A manifest that references
//! the blob removes all of its markers, and the removal of a link removes that repository's marker.

use oci::{Digest, RepositoryName};
use proto::resource::{QuotaBlob, QuotaUsage};

use super::{SCANNER, quotas_of, require_room, usage};
use crate::apply::resource::save;
use crate::apply::{ApplyError, Refusal, Scope};
use crate::feature_level::QUOTA_UPLOADS_LEVEL;
use crate::ids::RepositoryId;
use crate::key;
use crate::policy::{self, QuotaBlobs, QuotaUsages, Quotas};
use crate::resource::{self, Kind as _};
use crate::response::Rejection;
use crate::scan;

/// Returns the name prefix of a blob's upload markers. The word `upload` distinguishes them from the markers of counted
/// blobs.
fn prefix(id: &str, digest: &Digest) -> String {
    format!("{id} upload {digest} ")
}

fn is_marked(scope: &Scope<'_, '_>, id: &str, digest: &Digest) -> Result<bool, ApplyError> {
    let markers = key::resource(QuotaBlobs::NAME, &prefix(id, digest));
    Ok(scan::first_key(scope.state, &markers)?.is_some())
}

/// An upload that every quota has room for, and that [`Upload::record`] has yet to write.
pub(in crate::apply) struct Upload {
    size_bytes: u64,
    /// The ID, the marker and the new usage of each quota that does not count the blob.
    changes: Vec<(String, String, QuotaUsage)>,
}

impl Upload {
    /// Refuses a blob that would take one of the repository's quotas, or the uploads under it, over their limit.
    pub(in crate::apply) fn check(
        scope: &mut Scope<'_, '_>,
        name: &RepositoryName,
        digest: &Digest,
        size_bytes: u64,
    ) -> Result<Upload, Refusal> {
        let mut uncounted = Vec::new();
        if scope.entry.subject != SCANNER {
            for quota in policy::matching::<Quotas>(scope.state, name)? {
                let id = policy::quota_id(&quota);
                if !policy::is_counted(scope.state, &id, digest)? {
                    let counted = usage(scope.state, &id)?;
                    require_room(&quota, counted.used_bytes, size_bytes)?;
                    uncounted.push((id, quota, counted));
                }
            }
        }
        let mut changes = Vec::new();
        for (id, quota, mut counted) in uncounted {
            if scope.level()? < QUOTA_UPLOADS_LEVEL {
                break;
            }
            let limit_bytes = quota.body.limit_bytes;
            if !is_marked(scope, &id, digest)? {
                let taken_bytes = counted.used_bytes.saturating_add(counted.uploaded_bytes);
                if size_bytes > limit_bytes.saturating_mul(2).saturating_sub(taken_bytes) {
                    return Err(Rejection::UploadsExceedQuota {
                        rule: quota.name,
                        uploaded_bytes: counted.uploaded_bytes,
                    }
                    .into());
                }
                counted.uploaded_bytes += size_bytes;
            }
            let marker = prefix(&id, digest) + name.as_str();
            changes.push((id, marker, counted));
        }
        Ok(Upload {
            size_bytes,
            changes,
        })
    }

    pub(in crate::apply) fn record(self, scope: &mut Scope<'_, '_>) {
        let size_bytes = self.size_bytes;
        for (id, marker, counted) in self.changes {
            save::<QuotaBlobs>(scope, &marker, &QuotaBlob { size_bytes });
            save::<QuotaUsages>(scope, &id, &counted);
        }
    }
}

/// Removes a blob's markers, because a manifest now references the blob.
pub(super) fn referenced(
    scope: &mut Scope<'_, '_>,
    (id, counted): (&str, &mut QuotaUsage),
    digest: &Digest,
) -> Result<(), ApplyError> {
    let markers = resource::list::<QuotaBlobs>(scope.state, &prefix(id, digest), None, usize::MAX)?;
    let size_bytes = markers.first().map_or(0, |marker| marker.body.size_bytes);
    counted.uploaded_bytes = counted.uploaded_bytes.saturating_sub(size_bytes);
    for marker in markers {
        scope.delete(key::resource(QuotaBlobs::NAME, &marker.name));
    }
    Ok(())
}

/// Removes the markers of a link that is being removed. Call it while the repository still exists.
pub(in crate::apply) fn unlinked(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
) -> Result<(), ApplyError> {
    let Some((name, quotas)) = quotas_of(scope, repository)? else {
        return Ok(());
    };
    for id in quotas.iter().map(policy::quota_id) {
        let marker = prefix(&id, digest) + name.as_str();
        let Some(stored) = resource::get::<QuotaBlobs>(scope.state, &marker)? else {
            continue;
        };
        scope.delete(key::resource(QuotaBlobs::NAME, &marker));
        if !is_marked(scope, &id, digest)? {
            let mut counted = usage(scope.state, &id)?;
            counted.uploaded_bytes = counted
                .uploaded_bytes
                .saturating_sub(stored.body.size_bytes);
            save::<QuotaUsages>(scope, &id, &counted);
        }
    }
    Ok(())
}
