//! The cluster as its most advanced running node knows it, joined with what is really on the machines.

use std::collections::BTreeSet;
use std::sync::Arc;

use metadata::placement::{Acknowledgement, PlacementRules};
use metadata::query;
use storage::state::StateStore as _;

use crate::cluster::Cluster;
use crate::disk::State;
use crate::plan::{REGIONS, Role, Rule};

/// A registered node.
pub(crate) struct Member {
    pub(crate) id: u64,
    /// `None` once its disk is wiped, or has got another ID.
    pub(crate) machine: Option<usize>,
    pub(crate) region: usize,
    pub(crate) is_holder: bool,
    pub(crate) is_down: bool,
    pub(crate) is_draining: bool,
}

pub(crate) struct Facts {
    pub(crate) state: Arc<State>,
    pub(crate) members: Vec<Member>,
    /// Two during a change.
    pub(crate) voter_sets: Vec<Vec<u64>>,
    pub(crate) leader: Option<u64>,
    pub(crate) write_copies: usize,
    pub(crate) missing_copies: u64,
    pub(crate) rules: Vec<Rule>,
}

fn region_named(name: &str) -> usize {
    REGIONS
        .iter()
        .position(|region| *region == name)
        .unwrap_or(0)
}

impl Facts {
    /// `None` while no member responds.
    pub(crate) async fn gather(cluster: &Cluster) -> Option<Facts> {
        let applied = |machine: &usize| {
            cluster.machines[*machine]
                .parts()
                .state
                .applied()
                .unwrap_or_default()
                .index
        };
        let mut running = cluster.running();
        running.sort_by_key(applied);
        for machine in running.into_iter().rev() {
            if let Some(facts) = Facts::of(cluster, machine).await {
                return Some(facts);
            }
        }
        None
    }

    async fn of(cluster: &Cluster, newest: usize) -> Option<Facts> {
        let status = cluster.operator(newest).status().await.ok()?;
        let state = cluster.machines[newest].parts().state.clone();
        let (nodes, rules) = state
            .look(|view| Ok((query::nodes(view)?, PlacementRules::load(view)?)))
            .ok()?;
        let ids = Vec::from_iter(cluster.machines.iter().map(|machine| machine.node_id()));
        let members = nodes.iter().map(|node| Member {
            id: node.node.0,
            machine: ids.iter().position(|id| *id == Some(node.node)),
            region: region_named(&node.profile.region),
            is_holder: node.profile.blobs == metadata::profile::BlobDuty::Hold,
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
            members: members.collect(),
            voter_sets: status.voter_sets.into_iter().map(|set| set.nodes).collect(),
            leader: status.leader_id,
            write_copies: status.write_copies as usize,
            missing_copies: status.totals?.missing_copies,
            rules: rules.collect(),
            state,
        })
    }

    pub(crate) fn member_on(&self, machine: usize) -> Option<&Member> {
        self.members
            .iter()
            .find(|member| member.machine == Some(machine))
    }

    pub(crate) fn rule(&self, team: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.team == team)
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

    /// Whether any one disk can be lost within the failure model: nothing is missing, and the last loss has been replaced.
    pub(crate) fn is_redundant(&self, cluster: &Cluster) -> bool {
        let has_disk = |member: &Member| {
            member
                .machine
                .is_some_and(|machine| cluster.machines[machine].parts().exists)
        };
        self.has_spare_copies()
            && self.missing_copies == 0
            && self
                .members
                .iter()
                .filter(|member| member.is_holder)
                .all(has_disk)
            && self.voter_sets.iter().flatten().all(|id| {
                self.members
                    .iter()
                    .any(|member| member.id == *id && has_disk(member))
            })
    }

    /// Whether what is acknowledged now survives the loss of a disk.
    pub(crate) fn has_spare_copies(&self) -> bool {
        self.write_copies >= 2 && self.voter_sets.iter().all(|set| set.len() >= 3)
    }
}

impl Cluster {
    pub(crate) fn is_holder(&self, machine: usize) -> bool {
        self.machines[machine].role == Role::Holder
    }
}
