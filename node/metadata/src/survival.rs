//! Predicts the effect of losing a region, a zone or a node, using the same logic that acknowledges pushes and places
//! copies. It does no I/O.

mod risks;

use std::collections::BTreeSet;

use crate::ids::{NodeId, RuleId};
use crate::placement::{Domain, DomainKind, PlacementTerms, Topology};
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

/// A reason why the cluster would not survive the loss of some region or zone.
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
        let after = topology.after_losing(lost);
        let mut holders = self.writable();
        let mut outside = topology.remaining(&holders, lost);
        holders.retain(|node| !outside.contains(node));
        outside.extend(self.relayed(&topology.remaining(&self.members(), lost)));
        let is_in_bucket =
            |rule: RuleId| self.has_bucket && topology.may_hold(&[rule], NodeId::BUCKET);
        let rules = Vec::from_iter(self.rules().filter(|rule| self.takes_pushes(*rule)));
        let those = |is_hit: &dyn Fn(RuleId) -> bool| {
            rules.iter().copied().filter(|rule| is_hit(*rule)).collect()
        };
        let is_exposed = |group: &&BlobGroup| {
            topology.is_only_in(&group.holders, lost)
                && group.rules.iter().any(|rule| self.spreads(*rule, lost))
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

    /// Returns true if a push under the rule succeeds now, directly or through a relay.
    fn takes_pushes(&self, rule: RuleId) -> bool {
        let holders = [self.writable(), self.relayed(&self.members())].concat();
        self.topology.acknowledged(rule, &holders).is_met()
    }

    fn members(&self) -> Vec<NodeId> {
        self.topology
            .voters_and_spares()
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the storage nodes among `members` that can receive blobs only through a relay. Such a node counts as
    /// absent because its link to some node is cut, but another node in `members` still reaches it and can forward
    /// blobs to it.
    fn relayed(&self, members: &[NodeId]) -> Vec<NodeId> {
        let (all, relays) = (self.members(), self.topology.present(members));
        let has_relay = |node: &NodeId| {
            let is_cut = |peer: &NodeId| self.is_cut(*node, *peer);
            all.iter().any(is_cut) && !relays.iter().all(is_cut)
        };
        let mut holders = self.topology.up();
        holders.retain(|node| {
            members.contains(node)
                && !relays.contains(node)
                && !self.unwritable.contains(node)
                && has_relay(node)
        });
        holders
    }

    /// Returns true if the rule allows only one region, and all storage nodes of that region are inside `domain`.
    fn is_confined(&self, rule: RuleId, domain: Domain<'_>) -> bool {
        let Some(home) = self.home(rule) else {
            return false;
        };
        if let Domain::Region(region) = domain {
            return region == home;
        }
        let mut allowed = self.members();
        allowed.retain(|node| self.topology.may_hold(&[rule], *node));
        !allowed.is_empty() && self.topology.remaining(&allowed, domain).is_empty()
    }

    /// Returns true if repair should give the rule's blobs a copy outside `domain`.
    fn spreads(&self, rule: RuleId, domain: Domain<'_>) -> bool {
        let may_leave = match domain.kind() {
            DomainKind::Region => self.home(rule).is_none(),
            DomainKind::Zone => !self.is_confined(rule, domain),
        };
        may_leave
            && self
                .topology
                .terms(rule)
                .is_some_and(|terms| self.topology.copies_of(terms) > 1)
    }

    fn has_quorum(&self, left: &[NodeId]) -> bool {
        left.iter().any(|&leader| {
            let reached = left.iter().filter(|&&peer| !self.is_cut(leader, peer));
            reached.count() > self.voters.len() / 2
        })
    }

    fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cut_pairs.contains(&(one.min(other), one.max(other)))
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
}

/// Returns a message for each placement rule that the registered nodes cannot satisfy. If there are misplaced copies
/// that no node can take, it adds one message about those copies.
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
    whole.lost_zones.clear();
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
#[cfg(test)]
mod zone_tests;
