//! Limits the rate of the transfers that no client waits for: repair, rebalancing and an edge's prefetching.
//!
//! The default limits protect clients and the links between regions, so a transfer between idle nodes of one region
//! ignores them. A limit that the operator has set is never lifted.

use metadata::ids::NodeId;
use metadata::{log, query};

use crate::{Replication, ReplicationOptions};

/// What a copy costs besides its bytes: log entries, a staged file, syncs. Small copies are no free ride.
pub(super) const START_BYTES: u64 = 64 * 1024;

/// The conditions that decide which rate limits apply to a transfer. Clients and load count on both of its nodes.
#[derive(Clone, Copy, Debug, Default)]
struct Competition {
    has_clients: bool,
    is_busy: bool,
    crosses_regions: bool,
}

/// The limits of one transfer in bytes per second, where 0 means no limit.
#[derive(Debug, PartialEq, Eq)]
struct Limits {
    repair: u64,
    /// This limit applies only to rebalancing, in addition to the limit of repair.
    rebalance: u64,
}

fn limits(options: &ReplicationOptions, competition: Competition) -> Limits {
    let needs_default = competition.is_busy || competition.crosses_regions;
    let has_busy_limit = if options.is_busy_rate_set {
        competition.has_clients
    } else {
        needs_default
    };
    let repair_limits = [
        Some(options.repair_bytes_per_second),
        has_busy_limit.then_some(options.repair_busy_bytes_per_second),
    ];
    let repair_limits = repair_limits.into_iter().flatten();
    Limits {
        repair: repair_limits.filter(|rate| *rate > 0).min().unwrap_or(0),
        rebalance: if options.is_rebalance_rate_set || needs_default {
            options.rebalance_bytes_per_second
        } else {
            0
        },
    }
}

impl Replication {
    /// Waits until it is the turn of the next `bytes` from `source`.
    pub(super) async fn keep_pace(&self, source: NodeId, bytes: u64, is_rebalancing: bool) {
        let ends = [self.log.node_id(), source];
        let competition = Competition {
            has_clients: ends.iter().any(|&node| self.peers.serves_clients(node)),
            is_busy: ends.iter().any(|&node| self.peers.is_busy(node)),
            // Edges are exempt: all their blobs come from other regions, and their clients will soon need those blobs.
            crosses_regions: self.options.cache_max_bytes == 0 && self.is_in_other_region(source),
        };
        let limits = limits(&self.options, competition);
        if is_rebalancing {
            self.rebalance_pacer.take_at(bytes, limits.rebalance).await;
        }
        self.repair_pacer.take_at(bytes, limits.repair).await;
    }

    /// Returns false for the bucket, which has no region.
    fn is_in_other_region(&self, node: NodeId) -> bool {
        let ends = log::read(&*self.log, |view| {
            Ok(query::node(view, node)?.zip(query::node(view, self.log.node_id())?))
        });
        matches!(ends, Ok(Some((other, own))) if other.profile.region != own.profile.region)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limits_need_load_or_another_region_and_configured_limits_do_not() {
        let competition = |has_clients, is_busy, crosses_regions| Competition {
            has_clients,
            is_busy,
            crosses_regions,
        };
        let rates = |options: &ReplicationOptions| {
            let idle = competition(false, false, false);
            let few_clients = competition(true, false, false);
            let loaded = competition(true, true, false);
            let far = competition(false, false, true);
            [idle, few_clients, loaded, far].map(|competition| {
                let Limits { repair, rebalance } = limits(options, competition);
                (repair, rebalance)
            })
        };
        let mut options = ReplicationOptions {
            repair_busy_bytes_per_second: 5,
            rebalance_bytes_per_second: 7,
            ..ReplicationOptions::default()
        };
        assert_eq!(rates(&options), [(0, 0), (0, 0), (5, 7), (5, 7)]);
        (options.is_busy_rate_set, options.is_rebalance_rate_set) = (true, true);
        assert_eq!(rates(&options), [(0, 7), (5, 7), (5, 7), (0, 7)]);
        options.repair_bytes_per_second = 9;
        assert_eq!(rates(&options), [(9, 7), (5, 7), (5, 7), (9, 7)]);
    }
}
