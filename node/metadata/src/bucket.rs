//! The resources that track the object storage bucket. They need feature level 4, and are not included in backups.

use oci::Digest;
use proto::resource::{
    BucketHistory, BucketScrub, BucketVersions, DamagedObject, StreamedObject, TrashedObject,
};

use crate::view::{MetadataView, ViewError};
use crate::{query, resource};

macro_rules! kind {
    ($(#[$doc:meta])* $kind:ident($body:ty) = $name:literal) => {
        crate::plain_kind! {
            $(#[$doc])* pub $kind($body) = $name,
            const IS_BOOKKEEPING: bool = true;
            // The bucket's lease must still be renewed while the feature level is below `FLOOR`.
            const FEATURE_LEVEL: u32 = crate::feature_level::GUARDS_LEVEL;
        }
    };
}

kind! {
    /// The heartbeats that this cluster has written to the bucket, or was about to write there. The cluster uses this
    /// history to verify that it still owns the bucket.
    History(BucketHistory) = "bucket-history"
}
kind! {
    /// Unneeded objects that will be deleted after the trash period, keyed by object key.
    Trash(TrashedObject) = "bucket-trash"
}
kind! {
    /// The objects whose key in the bucket contains no digest, because their upload began before the digest was known.
    /// Each record is named after the upload's ticket.
    Streamed(StreamedObject) = "bucket-object"
}
kind! {
    /// The objects that are missing from the bucket or corrupt. The bucket stays recorded as a holder of the affected
    /// blobs, so that an object is not deleted as garbage if it reappears.
    Damaged(DamagedObject) = "bucket-damage"
}
kind! {
    /// The progress of the scrub.
    Scrub(BucketScrub) = "bucket-scrub"
}
kind! {
    /// Records that the bucket keeps old versions of objects, and whether those versions expire.
    Versions(BucketVersions) = "bucket-versions"
}

/// Returns true if the blob's current object in the bucket is marked as missing or corrupt.
pub fn is_damaged(view: &dyn MetadataView, digest: &Digest) -> Result<bool, ViewError> {
    let Some(mark) = resource::get::<Damaged>(view, &digest.to_string())? else {
        return Ok(false);
    };
    Ok(query::object_ticket(view, digest)?
        .is_some_and(|ticket| ticket.as_u64() == mark.body.ticket))
}

/// Returns up to `limit` blobs whose objects are missing or corrupt, in digest order.
pub fn damaged(
    view: &dyn MetadataView,
    after: Option<&Digest>,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    let (mut found, mut after) = (Vec::new(), after.map(ToString::to_string));
    while found.len() < limit {
        let page = resource::list::<Damaged>(view, "", after.as_deref(), limit - found.len())?;
        let Some(last) = page.last() else { break };
        after = Some(last.name.clone());
        for digest in page.iter().flat_map(|mark| Digest::parse(&mark.name)) {
            found.extend(is_damaged(view, &digest)?.then_some(digest));
        }
    }
    Ok(found)
}

/// The maximum number of damaged objects that are counted. Counting needs a scan, which runs for every status request.
pub const DAMAGED_COUNTED_MAX: usize = 10_000;
