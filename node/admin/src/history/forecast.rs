//! Records the space on each node's disk, and estimates when the first disk will be full.

use std::collections::BTreeMap;

use input::counted;
use metadata::figures::{self, Day, Edits, Series};
use metadata::ids::NodeId;
use metadata::view::MetadataView;
use metadata::{bucket, query, resource};
use proto::admin::DiskForecast;

use super::{figure, levels};
use crate::Result;
use crate::cluster::Nodes;
use crate::health::same_cluster;

/// The rate is the average of at most this many days, so that it follows a change in use.
const WINDOW_DAYS: u64 = 14;
/// Use differs between the days of a week, so a shorter history gives no estimate.
const WINDOW_MIN_DAYS: u64 = 7;
const HORIZON_DAYS: u64 = 3650;

/// Returns true if the blobs are in a bucket. The nodes' disks are then caches, which do not overflow.
pub(super) fn uses_bucket(view: &dyn MetadataView) -> Result<bool> {
    Ok(
        !resource::list::<bucket::History>(view, "", None, 1)?.is_empty()
            && query::cluster(view)?.is_some_and(|cluster| !cluster.leaves_bucket),
    )
}

/// Sets today's figures of the reachable nodes that store blobs.
pub(super) async fn measure(nodes: &dyn Nodes, today: Day, edits: &mut Edits) -> Result<()> {
    let (statuses, usages) = tokio::join!(nodes.statuses(), nodes.usages());
    let ((own, others), mut all_free) = (statuses?, Some(0));
    for member in own.members.iter().filter(|member| member.duty == "hold") {
        let node = NodeId(member.id);
        let disk = same_cluster(&own, &others)
            .find(|status| status.node_id == member.id)
            .and_then(|status| status.disk);
        let usage = usages.iter().find(|(id, _)| *id == node);
        let free = usage.and_then(|(_, usage)| usage.as_ref()?.node?.room_bytes);
        if let Some((disk, free)) = disk.zip(free) {
            edits.set(Series::Free(node), today, free);
            edits.set(
                Series::Used(node),
                today,
                disk.total_bytes.saturating_sub(disk.free_bytes),
            );
        }
        // A sum without an unreachable node would look like a sudden loss of space.
        all_free = all_free.zip(free).map(|(sum, free)| sum + free);
    }
    if let Some(bytes) = all_free {
        edits.set(Series::AllFree, today, bytes);
    }
    Ok(())
}

/// Returns the number of days from the last figure until a disk is full, or `None` without a week of figures. The rate
/// comes from the used bytes, because the free bytes also change when a disk is enlarged.
fn days_left(used: &BTreeMap<Day, u64>, free_bytes: u64) -> Option<u64> {
    let ((first, before), (last, after)) = used.first_key_value().zip(used.last_key_value())?;
    let days = Some(last - first).filter(|days| *days >= WINDOW_MIN_DAYS)?;
    let growth = after.saturating_sub(*before);
    Some(
        free_bytes
            .saturating_mul(days)
            .checked_div(growth)
            .unwrap_or(u64::MAX),
    )
}

/// Returns the estimate with the figures from the day `first` on, or `None` if the blobs are in a bucket.
pub(crate) fn read(
    view: &dyn MetadataView,
    first: Day,
    today: Day,
) -> Result<Option<DiskForecast>> {
    if uses_bucket(view)? {
        return Ok(None);
    }
    let (window, mut ends) = (today.saturating_sub(WINDOW_DAYS)..=today, Vec::new());
    for node in query::nodes(view)? {
        let used = figures::read(view, Series::Used(node.node), window.clone())?;
        if let Some((day, free_bytes)) =
            figures::read(view, Series::Free(node.node), window.clone())?.pop_last()
        {
            ends.extend(
                days_left(&used, free_bytes)
                    .map(|days| (day.saturating_add(days).max(today), node.node.0)),
            );
        }
    }
    let mut forecast = DiskForecast {
        free_bytes: levels(
            &figures::read(view, Series::AllFree, first..=today)?,
            first,
            today,
        ),
        ..DiskForecast::default()
    };
    forecast.summary = match ends.into_iter().min() {
        None => {
            "a week of measurements is needed to predict when the disks will be full".to_owned()
        }
        Some((day, _)) if day - today > HORIZON_DAYS => {
            "at the present rate, no disk will be full within ten years".to_owned()
        }
        Some((day, node)) => {
            let date = figure(day, 0).date;
            let when = match day - today {
                0 => "today".to_owned(),
                days => format!("in about {}, on {date}", counted(days, "day")),
            };
            (forecast.node_id, forecast.full_date) = (Some(node), Some(date));
            format!("at the present rate, the disk of node {node} will be full {when}")
        }
    };
    Ok(Some(forecast))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_needs_a_week_and_growth() {
        for (used, expected) in [
            (&[(0, 100), (6, 160)][..], None),
            (&[(0, 100), (7, 170)], Some(50)),
            (&[(0, 100), (3, 900), (14, 240)], Some(50)),
            (&[(0, 100), (7, 100)], Some(u64::MAX)),
            (&[(0, 100), (7, 30)], Some(u64::MAX)),
        ] {
            assert_eq!(
                days_left(&used.iter().copied().collect(), 500),
                expected,
                "{used:?}"
            );
        }
    }
}
