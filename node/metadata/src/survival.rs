//! Predicts the effect of losing a region, using the same logic that acknowledges pushes and places copies. It does no
//! I/O.

use std::collections::BTreeSet;

use crate::ids::{NodeId, RuleId};
use crate::placement::{
    Acknowledgement, Domain, Goal, PlacementTerms, REGIONS_FOR_QUORUM, Topology,
};
use crate::profile::BlobDuty;
use crate::query::BlobGroup;

/// The facts about a cluster that determine which failures it survives.
pub struct Layout<'a> {
    /// The nodes and the placement rules.
    pub topology: &'a Topology,
    /// The Raft voters.
    pub voters: &'a [NodeId],
    /// The blobs, grouped by their placement rules and the nodes that hold them.
    pub groups: &'a [BlobGroup],
    /// The pairs of nodes that cannot reach each other, each with the lower ID first.
    pub cut_pairs: &'a BTreeSet<(NodeId, NodeId)>,
    /// The nodes whose disks cannot accept new copies.
    pub unwritable: &'a [NodeId],
    /// True if pushed blobs are stored in a bucket.
    pub has_bucket: bool,
}

/// The consequences of losing a failure domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impact {
    /// True if no remaining voter could reach a majority.
    pub stops_quorum: bool,
    /// The placement rules under which pushes would fail, because too few nodes would be left.
    pub stops_pushes: Vec<RuleId>,
    /// The placement rules under which a push may be acknowledged with no copy outside the failure domain.
    pub loses_pushes: Vec<RuleId>,
    /// The number of blobs that have no copy outside the failure domain, although their rules require one.
    pub loses_blobs: u64,
}

/// A reason why the cluster would not survive the loss of some region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Risk {
    /// A description of the risk and its remedy.
    pub text: String,
    /// True if the risk results from the operator's settings, such as a rule with only one region, rather than from a
    /// fault.
    pub is_chosen: bool,
}

impl Layout<'_> {
    /// Returns the consequences of losing a node, zone or region, in addition to any current failures.
    pub fn impact(&self, lost: Domain<'_>) -> Impact {
        let topology = self.topology;
        let mut after = topology.clone();
        if let (Domain::Region(region), Some(Goal::Region)) = (lost, topology.goal) {
            after.lost_regions.push(region.to_owned());
        }
        let mut holders = self.writable();
        let outside = topology.remaining(&holders, lost);
        holders.retain(|node| !outside.contains(node));
        let is_in_bucket =
            |rule: RuleId| self.has_bucket && topology.may_hold(&[rule], NodeId::BUCKET);
        let rules = Vec::from_iter(self.rules().filter(|rule| self.takes_pushes(*rule)));
        let those = |is_hit: &dyn Fn(RuleId) -> bool| {
            rules.iter().copied().filter(|rule| is_hit(*rule)).collect()
        };
        let is_exposed = |group: &&BlobGroup| {
            topology.is_only_in(&group.holders, lost)
                && group.rules.iter().any(|rule| self.spreads(*rule))
        };
        Impact {
            stops_quorum: !self
                .has_quorum(&topology.remaining(&topology.present(self.voters), lost)),
            stops_pushes: those(&|rule| !after.acknowledged(rule, &outside).is_met()),
            loses_pushes: those(&|rule| {
                !is_in_bucket(rule) && topology.acknowledged(rule, &holders).is_met()
            }),
            loses_blobs: self
                .groups
                .iter()
                .filter(is_exposed)
                .map(|group| group.held.blobs)
                .sum(),
        }
    }

    fn writable(&self) -> Vec<NodeId> {
        let mut holders = self.topology.present(&self.topology.up());
        holders.retain(|node| !self.unwritable.contains(node));
        holders.extend(self.has_bucket.then_some(NodeId::BUCKET));
        holders
    }

    fn takes_pushes(&self, rule: RuleId) -> bool {
        self.topology.acknowledged(rule, &self.writable()).is_met()
    }

    /// Returns true if repair should give the rule's blobs a copy in a second region.
    fn spreads(&self, rule: RuleId) -> bool {
        self.home(rule).is_none()
            && self
                .topology
                .terms(rule)
                .is_some_and(|terms| self.topology.copies_of(terms) > 1)
    }

    fn has_quorum(&self, left: &[NodeId]) -> bool {
        left.iter().any(|&leader| {
            let reached = left.iter().filter(|&&peer| {
                !self
                    .cut_pairs
                    .contains(&(leader.min(peer), leader.max(peer)))
            });
            reached.count() > self.voters.len() / 2
        })
    }

    fn rules(&self) -> impl Iterator<Item = RuleId> {
        let rules = self.topology.rules.rules.iter();
        rules.map(|rule| rule.id).chain([RuleId::DEFAULT])
    }

    /// Returns the rule's region, if the rule allows exactly one.
    fn home(&self, rule: RuleId) -> Option<&str> {
        match self.topology.terms(rule)? {
            PlacementTerms { regions, .. } if regions.len() == 1 => Some(&regions[0]),
            _ => None,
        }
    }

    /// Returns the reasons why the cluster would not survive the loss of some region, each with its remedy. The list is
    /// empty if it would survive the loss of any one region.
    pub fn risks(&self) -> Vec<String> {
        self.assess().into_iter().map(|risk| risk.text).collect()
    }

    /// Like [`Layout::risks`], but also says which risks result from the operator's settings.
    pub fn assess(&self) -> Vec<Risk> {
        let topology = self.topology;
        let risk = |text: String, is_chosen: bool| Risk { text, is_chosen };
        let mut risks = Vec::new();
        for region in topology.regions() {
            if topology.lost_regions.iter().any(|lost| lost == region) {
                let text = format!(
                    "region {region} is lost: the leader has not reached any of its storage nodes \
                     for 15 seconds, so pushes no longer wait for copies there"
                );
                risks.push(risk(text, false));
            } else {
                self.note_impact(region, &mut risks);
            }
        }
        let members = topology
            .nodes
            .iter()
            .filter(|(_, node)| node.profile.blobs != BlobDuty::Cache);
        let unlabelled = members.filter(|(_, node)| node.profile.region.is_empty());
        risks.extend(unlabelled.map(|(id, _)| {
            risk(
                format!(
                    "node {id} has no region, so Argosy cannot tell which regional outage would \
                     affect the node; set node.region"
                ),
                false,
            )
        }));
        risks.extend(self.has_bucket.then(|| {
            let text = "pushes are acknowledged by the bucket, whose region is unknown; make sure that \
                 the storage provider replicates the bucket to another region";
            risk(text.to_owned(), true)
        }));
        for risk in &mut risks {
            risk.is_chosen |= topology.goal == Some(Goal::Zone);
        }
        let stopped = Vec::from_iter(self.rules().filter(|rule| !self.takes_pushes(*rule)));
        if !stopped.is_empty() {
            let text = format!(
                "pushes to {} fail now: too many of the nodes that store their blobs are \
                 unreachable, down or full",
                self.names(&stopped)
            );
            risks.insert(0, risk(text, false));
        }
        risks
    }

    fn note_impact(&self, region: &str, risks: &mut Vec<Risk>) {
        let mut impact = self.impact(Domain::Region(region));
        let resident = Vec::from_iter(self.rules().filter(|rule| self.home(*rule) == Some(region)));
        impact
            .stops_pushes
            .retain(|rule| !resident.contains(rule) && !impact.stops_quorum);
        impact.loses_pushes.retain(|rule| !resident.contains(rule));
        let (single, local): (Vec<_>, Vec<_>) = impact
            .loses_pushes
            .iter()
            .partition(|rule| self.topology.least_copies(&[**rule]) < 2);
        let (strict, short): (Vec<_>, Vec<_>) = impact.stops_pushes.iter().partition(|rule| {
            let terms = self.topology.terms(**rule);
            terms.is_some_and(|terms| terms.acknowledgement != Acknowledgement::Majority)
        });
        let mut note = |effect: &str, remedy: &str, is_chosen: bool| {
            let text = format!("losing region {region} {effect}; {remedy}");
            risks.push(Risk { text, is_chosen });
        };
        if impact.stops_quorum {
            note("stops the quorum", &self.quorum_remedy(region), false);
        }
        let more_holders = self.remedy(
            "add storage nodes with free space in the other regions, or relax the placement rule",
        );
        let (stops, loses) = ("stops pushes to", "can lose the latest pushes to");
        for (effect, rules, remedy, is_chosen) in [
            (stops, short, more_holders, false),
            (stops, strict, more_holders, true),
            (
                "loses",
                resident,
                "a placement rule allows no other region, so keep backups",
                true,
            ),
            (loses, single, "these pushes wait for a single copy", true),
            (
                loses,
                local,
                self.remedy("add storage nodes in another region"),
                false,
            ),
        ] {
            if !rules.is_empty() {
                note(
                    &format!("{effect} {}", self.names(&rules)),
                    remedy,
                    is_chosen,
                );
            }
        }
        if impact.loses_blobs > 0 {
            let remedy = if self.topology.goal == Some(Goal::Region) {
                "repair will copy these blobs as soon as another region has a storage node with \
                 free space"
            } else {
                CHOOSE_REGION
            };
            let count = impact.loses_blobs;
            let effect = format!("loses the blobs that have no copy in another region ({count})");
            note(&effect, remedy, false);
        }
    }

    fn quorum_remedy(&self, region: &str) -> String {
        let present = self.topology.present(self.voters);
        let is_elsewhere = |voter: &&NodeId| {
            let known = self.topology.nodes.get(*voter);
            known.is_none_or(|known| known.profile.region != region)
        };
        let mut remaining = self.voters.iter().filter(is_elsewhere);
        match remaining.find(|voter| !present.contains(voter)) {
            Some(voter) => format!("voter {voter} does not respond, so start or replace it"),
            None => self
                .remedy(
                    "autopilot spreads the voters over the regions. Check that autopilot is \
                     enabled, and that each region has a node that all other nodes can reach",
                )
                .to_owned(),
        }
    }

    fn remedy(&self, otherwise: &'static str) -> &'static str {
        if self.topology.regions().len() < REGIONS_FOR_QUORUM {
            "add a node or a witness in a third region"
        } else if self.topology.goal == Some(Goal::Region) {
            otherwise
        } else {
            CHOOSE_REGION
        }
    }

    fn names(&self, rules: &[RuleId]) -> String {
        let known = &self.topology.rules.rules;
        let name = |rule: &RuleId| match known.iter().find(|known| known.id == *rule) {
            Some(known) => known.repositories.as_str(),
            None if known.is_empty() => "all repositories",
            None => "repositories without a rule",
        };
        Vec::from_iter(rules.iter().map(name)).join(", ")
    }
}

const CHOOSE_REGION: &str = "run `clusterctl placement goal region`";

/// Returns a message for each placement rule that the registered nodes cannot satisfy, and one for the misplaced copies
/// that no node can take.
pub fn unsatisfiable(topology: &Topology, groups: &[BlobGroup]) -> Vec<String> {
    let rules = topology.rules.rules.iter();
    let mut problems = Vec::from_iter(rules.filter_map(|rule| {
        let (name, why) = (rule.repositories.as_str(), topology.obstacle(&rule.terms)?);
        Some(format!(
            "the placement rule for {name} cannot be satisfied: {why}; add storage nodes, or \
             change the rule with `clusterctl placement set`"
        ))
    }));
    // Treat all nodes as up. Nodes that are down may return, and are reported separately.
    let mut whole = topology.clone();
    whole.lost_regions.clear();
    whole
        .nodes
        .values_mut()
        .for_each(|node| node.state.is_down = false);
    let stuck = |group: &BlobGroup| {
        let (allowed, misplaced): (Vec<NodeId>, Vec<NodeId>) = group
            .holders
            .iter()
            .partition(|node| whole.may_hold(&group.rules, **node));
        let possible = Vec::from_iter(BTreeSet::from_iter(whole.up().into_iter().chain(allowed)));
        let is_stuck = !misplaced.is_empty() && !whole.is_settled(&group.rules, &possible);
        misplaced.len() as u64 * group.held.blobs * u64::from(is_stuck)
    };
    let copies: u64 = groups.iter().map(stuck).sum();
    problems.extend((copies > 0).then(|| {
        format!(
            "{copies} misplaced copies cannot move, because too few storage nodes match their \
             placement rules; see `clusterctl placement status`"
        )
    }));
    problems
}

#[cfg(test)]
mod tests;
