//! The resources that track a restore whose blobs did not fit on the first node of the new cluster (decision 76).
//!
//! While such a restore is pending, a blob without a holder is *unfilled*, which means that it is expected to come from
//! the backup store. It counts as lost only once `clusterctl backup fill` has failed to find it there.

use oci::Digest;
use proto::resource::{AbsentFromStore, PendingFill};

use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// Marks a restore as pending. This resource exists until every blob has been copied from the backup store, or is
    /// known to be absent from that store.
    pub Pending(PendingFill) = "pending-fill",
    const IS_BOOKKEEPING: bool = true;
}

crate::plain_kind! {
    /// Marks the blobs that the backup store lacks, keyed by digest. These marks are deleted after the restore has
    /// ended.
    pub Absent(AbsentFromStore) = "absent-from-store",
    const IS_BOOKKEEPING: bool = true;
}

/// Returns true if a blob that has no holder is unfilled, and false if it is lost.
pub fn is_unfilled(view: &dyn MetadataView, digest: &Digest) -> Result<bool, ViewError> {
    Ok(resource::get::<Pending>(view, SINGLETON)?.is_some()
        && resource::get::<Absent>(view, &digest.to_string())?.is_none())
}
