//! Checks that no region or zone has a majority of the votes while every node is healthy.

use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::cluster::{Cluster, until};
use crate::facts::{Facts, count_regions, count_zones};
use crate::plan::{REGIONS, ZONES};
use crate::report::Rule;

/// Autopilot needs a few steps, and waits 10 s before each.
const PATIENCE: Duration = Duration::from_secs(120);

/// Waits until the votes are spread. Every node must be healthy, as in a cluster that has just formed or healed.
pub(crate) async fn check(cluster: &Cluster) {
    let is_spread = || async { check_now(&Facts::gather(cluster).context("no node runs")?) };
    if let Err(error) = until(PATIENCE, is_spread).await {
        cluster.found(Rule::Votes, format!("{error:#}"));
    }
}

/// Applies the rules of `regions.md` and `zones.md`.
fn check_now(facts: &Facts) -> anyhow::Result<()> {
    let has_several_regions = count_regions(facts.voters_and_spares()) > 1;
    for set in &facts.voter_sets {
        let voters = Vec::from_iter(set.iter().filter_map(|id| facts.member(*id)));
        for voter in &voters {
            let region = REGIONS[voter.region];
            let neighbours = voters.iter().filter(|other| other.region == voter.region);
            let votes = neighbours.clone().count();
            ensure!(
                !facts.spans_regions() || 2 * votes < set.len(),
                "region {region} has {votes} of {} votes",
                set.len()
            );
            let Some(zone) = voter.zone.filter(|_| facts.spans_zones()) else {
                continue;
            };
            // Moving votes out of a region's only zone would make every push wait for another region.
            let in_region = facts
                .voters_and_spares()
                .filter(|member| member.region == voter.region);
            let is_whole_region = has_several_regions && count_zones(in_region) == 1;
            let votes = neighbours.filter(|other| other.zone == voter.zone).count();
            ensure!(
                is_whole_region || 2 * votes < set.len(),
                "zone {region}/{} has {votes} of {} votes",
                ZONES[zone],
                set.len()
            );
        }
    }
    Ok(())
}
