//! What the state records about object storage, from feature level 4 on. None of it is in backups.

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
            const FEATURE_LEVEL: u32 = crate::feature_level::GUARDS_LEVEL;
        }
    };
}

kind! {
    /// The heartbeats by which this history knows that the bucket is its own.
    History(BucketHistory) = "bucket-history"
}
kind! {
    /// Garbage that waits out the trash period, by key.
    Trash(TrashedObject) = "bucket-trash"
}
kind! {
    /// Objects whose keys have no digest, by ticket.
    Streamed(StreamedObject) = "bucket-object"
}
kind! {
    /// Missing and corrupt objects. They stay recorded as holders, so that one that comes back is not garbage.
    Damaged(DamagedObject) = "bucket-damage"
}
kind! {
    /// The progress of the scrub.
    Scrub(BucketScrub) = "bucket-scrub"
}
kind! {
    /// What is known of the bucket's versioning.
    Versions(BucketVersions) = "bucket-versions"
}

/// Whether the blob's present object is missing or corrupt.
pub fn is_damaged(view: &dyn MetadataView, digest: &Digest) -> Result<bool, ViewError> {
    let Some(mark) = resource::get::<Damaged>(view, &digest.to_string())? else {
        return Ok(false);
    };
    Ok(query::object_ticket(view, digest)?
        .is_some_and(|ticket| ticket.as_u64() == mark.body.ticket))
}

/// Up to `limit` such blobs, by digest.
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

/// Counting them is a scan, which every status makes.
pub const DAMAGED_COUNTED_MAX: usize = 10_000;
