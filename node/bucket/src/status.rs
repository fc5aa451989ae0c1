//! Reports whether the bucket is in use, and which nodes can reach it.

use metadata::bucket::{DAMAGED_COUNTED_MAX, Scrub, damaged};
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query;
use metadata::resource::{self, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use proto::admin::BucketStatus;
use proto::resource::BucketInUse;

metadata::plain_kind! {
    /// A record that exists while the cluster stores its blobs in the bucket.
    pub(crate) InUse(BucketInUse) = "bucket",
    fn summary(body: &BucketInUse) -> String {
        body.url.clone()
    }
}
metadata::plain_kind! {
    /// A record for each node that has connected to the bucket, keyed by node ID.
    pub(crate) Reached(BucketInUse) = "bucket-node",
    const IS_BOOKKEEPING: bool = true;
}

/// The bucket that the cluster keeps its blobs in.
pub fn in_use(view: &dyn MetadataView) -> std::result::Result<Option<BucketInUse>, ViewError> {
    Ok(resource::get::<InUse>(view, SINGLETON)?.map(|stored| stored.body))
}

/// Returns the IDs of the nodes that have not connected to `bucket` yet.
pub(crate) fn waiting(
    view: &dyn MetadataView,
    bucket: &BucketInUse,
) -> std::result::Result<Vec<u64>, ViewError> {
    // Compare URLs only during setup. Once the bucket is in use, its URL may change.
    let (mut waiting, is_in_use) = (Vec::new(), in_use(view)?.is_some());
    for node in query::nodes(view)? {
        if resource::get::<Reached>(view, &node.node.to_string())?.is_none_or(|reached| {
            reached.body.owner != bucket.owner || (!is_in_use && reached.body.url != bucket.url)
        }) {
            waiting.push(node.node.0);
        }
    }
    Ok(waiting)
}

/// Returns the bucket URL that all members use. If the members use different URLs, returns the URL with which the
/// bucket was set up.
fn address(view: &dyn MetadataView, bucket: BucketInUse) -> std::result::Result<String, ViewError> {
    let mut urls = Vec::new();
    for node in query::nodes(view)? {
        let reached = resource::get::<Reached>(view, &node.node.to_string())?;
        urls.push(reached.map(|reached| reached.body.url));
    }
    urls.dedup();
    Ok(match &mut urls[..] {
        [only] => only.take().unwrap_or(bucket.url),
        _ => bucket.url,
    })
}

/// Returns the bucket's status, including whether it is in use and how many blobs still have to be moved to it.
pub fn status(view: &dyn MetadataView) -> std::result::Result<BucketStatus, ViewError> {
    let used = in_use(view)?;
    let wanted = resource::list::<Reached>(view, "", None, 1)?
        .pop()
        .map(|stored| stored.body);
    let Some(bucket) = used.clone().or(wanted) else {
        return Ok(BucketStatus::default());
    };
    Ok(BucketStatus {
        is_in_use: used.is_some(),
        waiting_nodes: waiting(view, &bucket)?,
        url: address(view, bucket)?,
        damaged_blobs: damaged(view, None, DAMAGED_COUNTED_MAX)?.len() as u64,
        scrub: resource::get::<Scrub>(view, SINGLETON)?.map(|stored| stored.body),
        ..sizes(view)?
    })
}

/// Returns the part of the status that says what is in the bucket, what has yet to move there, and whether the cluster
/// is leaving the bucket.
pub(crate) fn sizes(view: &dyn MetadataView) -> std::result::Result<BucketStatus, ViewError> {
    let (mut status, topology) = (BucketStatus::default(), Topology::load(view)?);
    status.is_leaving = topology.leaves_bucket;
    for group in query::blob_groups(view)? {
        if group.holders.contains(&NodeId::BUCKET) {
            (status.blobs, status.bytes) = (
                status.blobs + group.held.blobs,
                status.bytes + group.held.bytes,
            );
        } else if topology.may_store(&group.rules, NodeId::BUCKET) {
            (status.blobs_to_move, status.bytes_to_move) = (
                status.blobs_to_move + group.held.blobs,
                status.bytes_to_move + group.held.bytes,
            );
        }
    }
    Ok(status)
}
