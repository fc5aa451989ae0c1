//! The copies that the manual promises for an acknowledged push, derived from `placement.md`, `regions.md` and
//! `zones.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::facts::{Facts, Member, count_regions};
use crate::lock;
use crate::plan::{Goal, REGIONS, TEAMS};

/// A weaker promise still applies for this long, so that a request can end and the leader can notice new voters. Only
/// seconds in which the log advances count.
const MEMORY_SECONDS: u64 = 60;
/// A zone or region that has returned may stay recorded as lost for this long, and another one may be lost meanwhile.
/// Only seconds in which the log advances count.
const RETURN_SECONDS: u64 = 15;

/// The least that a blob must have when its upload is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Promise {
    pub(crate) copies: usize,
    pub(crate) regions: usize,
    /// For each region, whether copies that are all in that region must be in two zones.
    pub(crate) needs_two_zones: [bool; REGIONS.len()],
}

impl Promise {
    /// `may_be_lost` tells whether the leader may have recorded a node's region or zone as lost.
    fn of(facts: &Facts, team: &str, may_be_lost: impl Fn(&Member) -> bool) -> Promise {
        let (allowed, rule) = (facts.holders_for(team), facts.rule(team));
        let mut copies = facts.write_copies().min().unwrap_or(1);
        if rule.is_some() {
            let staying = allowed
                .iter()
                .filter(|member| member.machine.is_some() && !member.is_draining);
            copies = copies.min(staying.count().max(2));
        }
        let mut available = allowed.clone();
        available.retain(|member| member.takes_copies() && !may_be_lost(member));
        if allowed.iter().any(|member| may_be_lost(member)) {
            copies = copies.min(available.len().max(2));
        }
        let regions = match rule {
            Some(rule) if rule.per_region => rule.regions.len(),
            _ if facts.spans_regions() && copies >= 2 => {
                count_regions(available.iter().copied()).min(2)
            }
            _ => 1,
        };
        let has_two_zones = |region: usize| {
            let there = available.iter().filter(|member| member.region == region);
            let zones = Vec::from_iter(there.filter_map(|member| member.zone));
            zones.iter().any(|zone| *zone != zones[0])
        };
        Promise {
            copies,
            regions,
            needs_two_zones: std::array::from_fn(|region| {
                facts.spans_zones() && copies >= 2 && has_two_zones(region)
            }),
        }
    }

    fn weaker(self, other: Promise) -> Promise {
        Promise {
            copies: self.copies.min(other.copies),
            regions: self.regions.min(other.regions),
            needs_two_zones: std::array::from_fn(|region| {
                self.needs_two_zones[region] && other.needs_two_zones[region]
            }),
        }
    }
}

/// Returns true if the leader may declare the node's region or zone lost, because every holder there is off, has a
/// hung disk, or has a damaged link to the leader.
fn may_be_lost(cluster: &Cluster, facts: &Facts, member: &Member) -> bool {
    let leader = facts.leader.and_then(|id| facts.member(id)?.machine);
    let is_reached = |holder: &Member| {
        holder.machine.is_some_and(|machine| {
            cluster.machines[machine].is_running()
                && !cluster.machines[machine].parts().is_hung
                && leader.is_none_or(|leader| cluster.site.net.is_sound(leader, machine))
        })
    };
    let is_silent = |is_neighbour: &dyn Fn(&Member) -> bool| {
        let mut holders = facts.members.iter().filter(|other| other.is_holder);
        !holders.any(|holder| is_neighbour(holder) && is_reached(holder))
    };
    let has_zone = facts.spans_zones() && member.zone.is_some();
    (facts.goal == Goal::Region && is_silent(&|other| other.region == member.region))
        || (has_zone && is_silent(&|other| other.named_zone() == member.named_zone()))
}

/// The promises that were in force recently.
#[derive(Default)]
pub(crate) struct Promises {
    /// The number of seconds in which the log had advanced. Without a quorum the cluster cannot adapt, so that time
    /// does not count.
    clock: u64,
    applied: u64,
    /// The last time at which each promise was in force for a team.
    last_seen: BTreeMap<(&'static str, Promise), u64>,
    /// The last time at which each node, by its ID, was in a region or zone that the leader could declare lost.
    last_lost: BTreeMap<u64, u64>,
}

impl Promises {
    /// Counts a second if the log has advanced since the last call.
    fn tick(&mut self, applied: u64) {
        self.clock += u64::from(applied > self.applied);
        self.applied = self.applied.max(applied);
        let now = self.clock;
        self.last_lost
            .retain(|_, seen| now - *seen <= RETURN_SECONDS);
        self.last_seen
            .retain(|_, seen| now - *seen <= MEMORY_SECONDS);
    }

    fn record(&mut self, cluster: &Cluster, facts: &Facts) {
        for member in &facts.members {
            if may_be_lost(cluster, facts, member) {
                self.last_lost.insert(member.id, self.clock);
            }
        }
        // A promise that rests on a returned domain dates from the loss, so that the two allowances do not add up.
        let losses = self.last_lost.values().copied();
        for time in BTreeSet::from_iter(losses.chain([self.clock])) {
            let was_lost = |member: &Member| self.last_lost.get(&member.id) >= Some(&time);
            for team in TEAMS {
                let promise = Promise::of(facts, team, was_lost);
                let seen = self.last_seen.entry((team, promise)).or_default();
                *seen = time.max(*seen);
            }
        }
    }

    /// Returns what every recent promise for the team has in common. It is empty before the first sample.
    pub(crate) fn weakest(&self, team: &str) -> Promise {
        let recent = self.last_seen.keys().filter(|(known, _)| *known == team);
        let promises = recent.map(|(_, promise)| *promise);
        promises.reduce(Promise::weaker).unwrap_or_default()
    }
}

impl Cluster {
    /// Records the promises that are in force now.
    pub(crate) fn record_promises(&self, facts: &Facts) {
        lock(&self.promises).record(self, facts);
    }

    /// Records the promises every second, and forgets old ones. It runs until it is dropped.
    pub(crate) async fn watch_promises(&self) {
        loop {
            if let Some(facts) = Facts::gather(self) {
                lock(&self.promises).tick(facts.applied);
                self.record_promises(&facts);
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}
