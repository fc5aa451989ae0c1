//! The cluster's membership and placement rules, read from the disk of its most advanced running node.
//!
//! No fact comes from a node's own report, because a bug that changed the report would also switch off its oracle.

use std::collections::BTreeSet;
use std::sync::Arc;

use metadata::placement::{Acknowledgement, PlacementRules};
use metadata::profile::BlobDuty;
use metadata::query;
use prost::Message as _;
use proto::raft::log_entry::Payload;
use proto::raft::{LogEntry, Membership, StoredMembership};
use storage::log::LogStore as _;
use storage::state::StateStore as _;

use crate::cluster::Cluster;
use crate::disk::State;
use crate::plan::{Goal, REGIONS, Role, Rule, Side, ZONES};

/// A quorum can survive the loss of a region or zone only if there are at least this many.
const DOMAINS_FOR_QUORUM: usize = 3;

/// A registered node.
pub(crate) struct Member {
    pub(crate) id: u64,
    /// `None` once its disk is wiped, or has got another ID.
    pub(crate) machine: Option<usize>,
    pub(crate) region: usize,
    pub(crate) zone: Option<usize>,
    pub(crate) is_holder: bool,
    pub(crate) is_edge: bool,
    pub(crate) is_down: bool,
    pub(crate) is_draining: bool,
}

impl Member {
    /// Returns the node's zone, or `None` if it has no zone label.
    pub(crate) fn named_zone(&self) -> Option<Side> {
        self.zone.map(|zone| Side::Zone(self.region, zone))
    }

    /// Returns true if the node accepts new copies, as far as the cluster's metadata says.
    pub(crate) fn takes_copies(&self) -> bool {
        self.is_holder && !self.is_down && !self.is_draining
    }
}

/// Counts the zones of these nodes. A node without a zone label is a zone of its own.
pub(crate) fn count_zones<'a>(members: impl IntoIterator<Item = &'a Member>) -> usize {
    let zones = members
        .into_iter()
        .map(|member| member.named_zone().ok_or(member.id));
    BTreeSet::from_iter(zones).len()
}

/// Counts the regions of these nodes.
pub(crate) fn count_regions<'a>(members: impl IntoIterator<Item = &'a Member>) -> usize {
    BTreeSet::from_iter(members.into_iter().map(|member| member.region)).len()
}

pub(crate) struct Facts {
    pub(crate) state: Arc<State>,
    /// The last log index that `state` had applied.
    pub(crate) applied: u64,
    pub(crate) members: Vec<Member>,
    /// There is more than one set while the voters change.
    pub(crate) voter_sets: Vec<Vec<u64>>,
    /// The node that proposed the last applied entry.
    pub(crate) leader: Option<u64>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) goal: Goal,
}

fn region_named(name: &str) -> usize {
    REGIONS
        .iter()
        .position(|region| *region == name)
        .unwrap_or(0)
}

/// Reads the leader's ID from a stored Raft log ID, which consists of the term, the leader and the index.
fn leader_of(log_id: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(log_id.get(8..16)?.try_into().ok()?))
}

impl Facts {
    /// Returns `None` while no running machine has a state with voters.
    pub(crate) fn gather(cluster: &Cluster) -> Option<Facts> {
        let progress = |machine: &usize| {
            let parts = cluster.machines[*machine].parts();
            let last_entry = parts.log.ends().ok().and_then(|ends| ends.last);
            let applied = parts.state.applied().unwrap_or_default().index;
            (applied, last_entry.map(|(index, _)| index))
        };
        let newest = cluster.running().into_iter().max_by_key(progress)?;
        Facts::of(cluster, newest).filter(|facts| !facts.voter_sets.is_empty())
    }

    fn of(cluster: &Cluster, newest: usize) -> Option<Facts> {
        let (state, log) = {
            let parts = cluster.machines[newest].parts();
            (parts.state.clone(), parts.log.clone())
        };
        let applied = state.applied().ok()?;
        let stored = StoredMembership::decode(applied.membership).ok()?;
        // Raft uses a membership as soon as it is in the log, so a change that is not applied yet counts too.
        let pending = log.read(applied.index.0 + 1..u64::MAX, usize::MAX).ok()?;
        let pending = pending.into_iter().filter_map(|(_, entry)| {
            match LogEntry::decode(entry).ok()?.payload? {
                Payload::Membership(membership) => Some(membership),
                _ => None,
            }
        });
        let memberships = stored.membership.into_iter().chain(pending);
        let voter_sets = memberships.flat_map(|one: Membership| one.configurations);
        let (nodes, rules) = state
            .look(|view| Ok((query::nodes(view)?, PlacementRules::load(view)?)))
            .ok()?;
        let ids = Vec::from_iter(cluster.machines.iter().map(|machine| machine.node_id()));
        let members = nodes.iter().map(|node| Member {
            id: node.node.0,
            machine: ids.iter().position(|id| *id == Some(node.node)),
            region: region_named(&node.profile.region),
            zone: ZONES.iter().position(|zone| *zone == node.profile.zone),
            is_holder: node.profile.blobs == BlobDuty::Hold,
            is_edge: node.profile.blobs == BlobDuty::Cache,
            is_down: node.state.is_down,
            is_draining: node.state.is_draining,
        });
        let rules = rules.rules.iter().map(|rule| Rule {
            team: crate::images::team_of(rule.repositories.as_str()).to_owned(),
            regions: rule
                .terms
                .regions
                .iter()
                .map(|name| region_named(name))
                .collect(),
            per_region: rule.terms.acknowledgement == Acknowledgement::PerRegion,
        });
        Some(Facts {
            applied: applied.index.0,
            members: members.collect(),
            voter_sets: Vec::from_iter(BTreeSet::from_iter(voter_sets.map(|set| set.nodes))),
            leader: leader_of(&applied.log_id),
            rules: rules.collect(),
            goal: cluster.site.goal,
            state,
        })
    }

    pub(crate) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn member_on(&self, machine: usize) -> Option<&Member> {
        self.members
            .iter()
            .find(|member| member.machine == Some(machine))
    }

    pub(crate) fn rule(&self, team: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.team == team)
    }

    /// Returns the holders in the regions that the team's placement rule allows.
    pub(crate) fn holders_for(&self, team: &str) -> Vec<&Member> {
        let rule = self.rule(team);
        let is_allowed = |member: &&Member| {
            member.is_holder && rule.is_none_or(|rule| rule.regions.contains(&member.region))
        };
        self.members.iter().filter(is_allowed).collect()
    }

    pub(crate) fn voters_and_spares(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_edge)
    }

    /// Returns true if the manual promises that the cluster survives the loss of a region.
    pub(crate) fn spans_regions(&self) -> bool {
        self.goal == Goal::Region && count_regions(self.voters_and_spares()) >= DOMAINS_FOR_QUORUM
    }

    /// Returns true if the voters and spares name enough zones to survive the loss of one.
    pub(crate) fn spans_zones(&self) -> bool {
        let zones = self.voters_and_spares().filter_map(Member::named_zone);
        BTreeSet::from_iter(zones).len() >= DOMAINS_FOR_QUORUM
    }

    /// Counts the voters in `set` that are not witnesses.
    pub(crate) fn voting_holders(&self, set: &[u64]) -> usize {
        let is_holder = |id: &&u64| self.member(**id).is_none_or(|member| member.is_holder);
        set.iter().filter(is_holder).count()
    }

    /// Returns the default `write_copies` that `placement.md` gives for each set of voters.
    pub(crate) fn write_copies(&self) -> impl Iterator<Item = usize> {
        let sets = self.voter_sets.iter();
        sets.map(|set| set.len().div_ceil(2).min(self.voting_holders(set)).max(1))
    }

    /// The machines of the members that run.
    pub(crate) fn running(&self, cluster: &Cluster) -> Vec<usize> {
        let machines = self.members.iter().filter_map(|member| member.machine);
        BTreeSet::from_iter(machines.filter(|machine| cluster.machines[*machine].is_running()))
            .into_iter()
            .collect()
    }

    pub(crate) fn is_voter(&self, machine: usize) -> bool {
        self.member_on(machine)
            .is_some_and(|member| self.voter_sets.iter().any(|set| set.contains(&member.id)))
    }

    pub(crate) fn has_wiped_voter(&self) -> bool {
        let voters = self.voter_sets.concat();
        let is_wiped_voter =
            |member: &Member| member.machine.is_none() && voters.contains(&member.id);
        self.members.iter().any(is_wiped_voter)
    }

    pub(crate) fn is_quorum(&self, machines: &[usize]) -> bool {
        let ids = Vec::from_iter(
            machines
                .iter()
                .filter_map(|machine| self.member_on(*machine))
                .map(|member| member.id),
        );
        let has_majority =
            |set: &Vec<u64>| 2 * set.iter().filter(|id| ids.contains(id)).count() > set.len();
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(has_majority)
    }
}

impl Cluster {
    pub(crate) fn is_holder(&self, machine: usize) -> bool {
        self.machines[machine].role == Role::Holder
    }
}
