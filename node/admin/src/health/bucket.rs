//! Health warnings about the object storage bucket, based on observations that the leader has recorded.

use metadata::bucket::{History, Versions};
use metadata::figures::DAY_MS;
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;

use crate::Result;

/// How long the bucket may keep old object versions before `health` warns. Every heartbeat adds a version of the object
/// `argosy/owner`, so over half a million accumulate in this time.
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
            "old versions of the object argosy/owner pile up, because the bucket has versioning \
             enabled and the cluster rewrites that object at every heartbeat. Turn versioning \
             off, or add a lifecycle rule that expires noncurrent versions. This warning ends \
             once an old version of that object has expired",
        ),
        went_back.then_some(
            "the bucket went back in time to an older state within the last 24 hours, perhaps \
             because it was restored or failed over to a replica. The nodes upload the missing \
             data again, and any data that no node has is reported as lost",
        ),
    ];
    Ok(lines.into_iter().flatten().map(str::to_owned).collect())
}
