//! Warnings about the bucket, from what its leader has recorded.

use metadata::bucket::{History, Versions};
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;

use crate::Result;

const DAY_MS: u64 = 86_400_000;
/// A lifecycle rule that keeps versions longer keeps over half a million of the owner object.
const VERSION_AGE_MAX_MS: u64 = 35 * DAY_MS;

pub(super) fn warnings(view: &dyn MetadataView, now_ms: u64) -> Result<Vec<String>> {
    if metadata::query::cluster(view)?.is_none_or(|cluster| cluster.leaves_bucket) {
        return Ok(Vec::new());
    }
    let piles_up = resource::get::<Versions>(view, SINGLETON)?.is_some_and(|one| {
        !one.body.do_expire || now_ms.saturating_sub(one.body.since_unix_ms) > VERSION_AGE_MAX_MS
    });
    let went_back = resource::get::<History>(view, SINGLETON)?
        .is_some_and(|one| now_ms.abs_diff(one.body.rolled_back_unix_ms) < DAY_MS);
    let lines = [
        piles_up.then_some(
            "the bucket has versioning, and every heartbeat adds a version of argosy/owner; turn it off, or add a lifecycle rule \
             that expires noncurrent versions. This warning ends once a version has expired",
        ),
        went_back.then_some(
            "the bucket went back in time within the last day, as after its restore or a failover to a replica; what it lost is \
             written again from the nodes, or reported as lost",
        ),
    ];
    Ok(lines.into_iter().flatten().map(str::to_owned).collect())
}
