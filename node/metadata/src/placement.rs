//! Where copies of blobs belong. Pure: rules, nodes and holders in, decisions out.
//!
//! A blob is counted under the rules of the repositories that link it, and has to satisfy each of them by itself. So few
//! things decide about a blob (its rules and its holders) that every question about copies is a function of them:
//! `apply` asks about one blob, everyone else about the groups of blobs that have both in common.
//!
//! Copies are spread over zones: as many copies as there are places for in one zone, while another has none, leave a copy
//! to make. Under [`Goal::Region`] the same holds for regions.

mod acknowledge;
mod domain;
mod goal;
mod presence;
mod rules;

use std::collections::BTreeMap;

use oci::RepositoryName;

use crate::codec::Record;
use crate::command::NodeState;
use crate::feature_level::{
    DRAINING_HOLDER_LEVEL, PRESENT_COPY_LEVEL, REJOINED_HOLDER_LEVEL, SURVIVAL_LEVEL, ZONES_LEVEL,
};
use crate::ids::{NodeId, RuleId};
use crate::key::{self, Table};
use crate::mutant::Mutant;
use crate::profile::{BlobDuty, NodeProfile};
use crate::record::{ClusterRecord, NodeRecord};
use crate::response::Rejection;
use crate::scan;
use crate::view::{MetadataView, ViewError};

pub use domain::{Domain, DomainKind, REGIONS_FOR_QUORUM};
pub(crate) use goal::Goals;
pub use goal::{Goal, lost_domains, lost_regions, set_lost_domains, set_lost_regions};
pub use presence::Presence;
pub use rules::{
    Acknowledgement, MAX_PLACEMENT_RULES, MAX_REGIONS, PlacementRule, PlacementRules,
    PlacementTerms, Recount,
};

/// What decides where copies belong: the rules and the nodes.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// R.
    pub copies: u32,
    /// W.
    pub write_copies: u32,
    /// The rules in force.
    pub rules: PlacementRules,
    /// Every registered node.
    pub nodes: BTreeMap<NodeId, Standing>,
    /// The bucket drains: its objects still serve and count for a push, and each needs copies on disks.
    pub leaves_bucket: bool,
    /// `None` if nobody has chosen, and in one region, where it changes nothing.
    pub goal: Option<Goal>,
    /// Regions of which the leader reaches no holder. Pushes do without them, and no copy is dropped in reliance on them.
    pub lost_regions: Vec<String>,
    /// The [labels](Domain::label) of the zones in which the leader reaches no holder. They count like lost regions.
    pub lost_zones: Vec<String>,
    /// True from feature level 7, when votes and write copies are spread over zones.
    pub spreads_over_zones: bool,
    /// From [`SURVIVAL_LEVEL`] on.
    pub caps_write_copies: bool,
    /// From [`PRESENT_COPY_LEVEL`] on.
    needs_present_copy: bool,
    /// From [`DRAINING_HOLDER_LEVEL`] on.
    drain_lowers_cap: bool,
    /// Pairs of IDs that are registered at one address, from [`REJOINED_HOLDER_LEVEL`] on.
    rejoined: Vec<[NodeId; 2]>,
    silent: Vec<NodeId>,
    default: PlacementTerms,
}

/// A node as far as copies are concerned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// What its copies are worth.
    pub state: NodeState,
    /// Where it is, and what it does.
    pub profile: NodeProfile,
}

/// Copies that are there, and how many should be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Counted.
    pub reached: u32,
    /// Asked for.
    pub wanted: u32,
}

impl Tally {
    /// Whether there are enough.
    pub fn is_met(self) -> bool {
        self.reached >= self.wanted
    }

    pub(crate) fn check(self) -> Result<(), Rejection> {
        let Tally { reached, wanted } = self;
        match self.is_met() {
            true => Ok(()),
            false => Err(Rejection::TooFewCopies { reached, wanted }),
        }
    }
}

impl Standing {
    /// Whether a new copy may be counted on it.
    pub fn takes_copies(&self) -> bool {
        self.state.is_up() && self.holds()
    }

    /// Whether it is neither an edge nor a witness.
    pub fn holds(&self) -> bool {
        self.profile.blobs == BlobDuty::Hold
    }

    fn serves(&self, terms: &PlacementTerms) -> bool {
        self.holds() && terms.has(&self.profile.region)
    }
}

impl Topology {
    /// As the view shows it. Before the cluster is initialised one copy is all there can be.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn load(view: &dyn MetadataView) -> Result<Topology, ViewError> {
        let cluster: Option<ClusterRecord> = scan::load(view, &key::single(Table::Cluster))?;
        Topology::load_with(view, cluster.as_ref())
    }

    pub(crate) fn load_with(
        view: &dyn MetadataView,
        cluster: Option<&ClusterRecord>,
    ) -> Result<Topology, ViewError> {
        let (copies, write_copies) =
            cluster.map_or((1, 1), |cluster| (cluster.copies, cluster.write_copies));
        let level = cluster.map_or(0, |cluster| cluster.feature_level);
        let mut addresses = BTreeMap::new();
        let mut rejoined = Vec::new();
        let nodes = scan::page(
            view,
            &key::table(Table::Node),
            None,
            usize::MAX,
            |key, value| {
                let NodeRecord {
                    node,
                    state,
                    profile,
                    grpc_address,
                    ..
                } = Record::decode(key, value)?;
                if level >= REJOINED_HOLDER_LEVEL
                    && !profile.region.is_empty()
                    && let Some(other) = addresses.insert(grpc_address, node)
                {
                    rejoined.push([other, node]);
                }
                Ok(Some((node, Standing { state, profile })))
            },
        )?;
        let mut topology = Topology {
            copies,
            write_copies,
            rules: PlacementRules::load(view)?,
            nodes: nodes.into_iter().collect(),
            default: PlacementTerms::default(),
            leaves_bucket: cluster.is_some_and(|cluster| cluster.leaves_bucket),
            goal: None,
            lost_regions: Vec::new(),
            lost_zones: Vec::new(),
            spreads_over_zones: level >= ZONES_LEVEL,
            caps_write_copies: level >= SURVIVAL_LEVEL,
            needs_present_copy: level >= PRESENT_COPY_LEVEL,
            drain_lowers_cap: level >= DRAINING_HOLDER_LEVEL,
            rejoined,
            silent: Vec::new(),
        };
        if topology.regions().len() > 1 {
            topology.goal = Goal::load(view)?;
        }
        let records_regions = topology.records_losses(DomainKind::Region);
        let records_zones = topology.records_losses(DomainKind::Zone);
        if records_regions || records_zones {
            let lost = lost_domains(view)?;
            if records_regions {
                topology.lost_regions = lost.regions;
            }
            if records_zones {
                topology.lost_zones = lost.zones;
            }
        }
        Ok(topology)
    }

    /// The same when `node` leaves: the others have to do without it.
    #[must_use]
    pub fn leaving(mut self, node: NodeId) -> Topology {
        if let Some(leaving) = self.nodes.get_mut(&node) {
            leaving.state.is_draining = true;
        }
        self
    }

    /// The rule of a repository.
    pub fn rule_of(&self, repository: &RepositoryName) -> RuleId {
        self.rules.rule_of(repository)
    }

    /// What a rule asks for; `None` when nobody knows it any more.
    pub fn terms(&self, rule: RuleId) -> Option<&PlacementTerms> {
        match rule {
            RuleId::DEFAULT => Some(&self.default),
            rule => self.rules.terms(rule),
        }
    }

    /// Whether one of the rules allows a copy wherever the other rule does.
    pub fn covers(&self, rules: &[RuleId], other: RuleId) -> bool {
        let mut terms = rules.iter().filter_map(|rule| self.terms(*rule));
        let other = self.terms(other);
        other.is_some_and(|other| terms.any(|terms| terms.covers(other)))
    }

    /// Nodes that get new copies.
    pub fn up(&self) -> Vec<NodeId> {
        let up = self.nodes.iter().filter(|(_, node)| node.takes_copies());
        up.map(|(node, _)| *node).collect()
    }

    /// Whether the bytes of a blob under these rules may be on the disk of the node: it is in a region of one of them. One
    /// that has not said yet where it is may have what may be anywhere.
    pub fn may_store(&self, rules: &[RuleId], node: NodeId) -> bool {
        if node == NodeId::BUCKET && self.leaves_bucket {
            return false;
        }
        let node = self.nodes.get(&node);
        let region = node.map_or("", |node| &node.profile.region);
        let mut terms = rules.iter().filter_map(|rule| self.terms(*rule));
        terms.any(|terms| terms.has(region))
    }

    /// Whether a copy on the node may be counted.
    pub fn may_hold(&self, rules: &[RuleId], node: NodeId) -> bool {
        (node == NodeId::BUCKET || self.nodes.get(&node).is_some_and(Standing::holds))
            && self.may_store(rules, node)
    }

    /// Whether a copy on the node counts towards what the rules ask for: it may be there, and the node is up and stays.
    pub fn is_lasting(&self, rules: &[RuleId], node: NodeId) -> bool {
        (node == NodeId::BUCKET || self.nodes.get(&node).is_some_and(Standing::takes_copies))
            && self.may_store(rules, node)
    }

    /// Those of the holders whose copies last.
    pub fn lasting(&self, rules: &[RuleId], holders: &[NodeId]) -> Vec<NodeId> {
        let holders = holders.iter().copied();
        holders
            .filter(|node| self.is_lasting(rules, *node))
            .collect()
    }

    /// Whether these copies are all that the rules ask for, as far as there are nodes for them.
    pub fn is_complete(&self, rules: &[RuleId], holders: &[NodeId]) -> bool {
        self.unmet(rules, holders) == 0
    }

    /// Whether the copies that last are all that the rules ask for, and enough for a push: what else there is may go.
    pub fn is_settled(&self, rules: &[RuleId], holders: &[NodeId]) -> bool {
        let lasting = self.lasting(rules, holders);
        let is_enough = |rule: &RuleId| self.durable(*rule, &lasting).is_met();
        !self.relies_on_lost(rules, holders)
            && self.is_complete(rules, &lasting)
            && rules.iter().all(is_enough)
    }

    /// How many copies are to be made.
    pub fn missing(&self, rules: &[RuleId], holders: &[NodeId]) -> u32 {
        count(self.choose(rules, holders, &self.up()).len())
    }

    /// The nodes that should make a copy, out of those in `order`. What most of what is missing needs comes first, then
    /// what stands first in `order`.
    pub fn choose(&self, rules: &[RuleId], holders: &[NodeId], order: &[NodeId]) -> Vec<NodeId> {
        let mut held = holders.to_vec();
        let mut unmet = self.unmet(rules, &held);
        while unmet > 0 {
            let candidates = order.iter().filter(|node| !held.contains(node));
            let with = |node: &NodeId| self.unmet(rules, &[&held[..], &[*node]].concat());
            // The first of those that are equally good.
            let best = candidates.map(|node| (with(node), *node));
            match best.min_by_key(|(left, _)| *left) {
                Some((left, node)) if left < unmet => {
                    held.push(node);
                    unmet = left;
                }
                _ => break,
            }
        }
        held.split_off(holders.len())
    }

    /// The copies that are too many: of those that last, the ones that stand last in `order` and that no rule misses.
    pub fn surplus(&self, rules: &[RuleId], holders: &[NodeId], order: &[NodeId]) -> Vec<NodeId> {
        let mut left = self.lasting(rules, holders);
        let mut surplus = Vec::new();
        if left.is_empty() || !self.is_complete(rules, &left) || self.relies_on_lost(rules, &left) {
            return surplus;
        }
        let is_candidate = |node: &&NodeId| holders.contains(node) && **node != NodeId::BUCKET;
        for node in order.iter().rev().filter(is_candidate) {
            let others: Vec<NodeId> = left.iter().copied().filter(|one| one != node).collect();
            if others.len() < left.len() && self.is_complete(rules, &others) {
                left = others;
                surplus.push(*node);
            }
        }
        surplus
    }

    /// Whether the copy on `node` may stop counting when `others` are left. One that lasts goes when nothing is missing
    /// without it. Any other one is there for safety only, and where it leaves from there may be no room for more.
    pub fn without(&self, rules: &[RuleId], others: &[NodeId], node: NodeId) -> Tally {
        // The bucket stands for all copies, so it may go only where the rules no longer allow it.
        if (node == NodeId::BUCKET && self.is_lasting(rules, node))
            || self.relies_on_lost(rules, others)
        {
            return Tally {
                reached: 0,
                wanted: 1,
            };
        }
        if self.is_lasting(rules, node) {
            let reached = count(self.lasting(rules, others).len());
            let wanted = reached + self.missing(rules, others);
            return Tally { reached, wanted };
        }
        let staying = self.clone().leaving(node);
        let mut tallies = rules.iter().map(|rule| staying.durable(*rule, others));
        let unmet = tallies.find(|tally| !tally.is_met());
        unmet.unwrap_or_default()
    }

    /// Copies on nodes that are not down, wherever they are.
    pub fn live_copies(&self, holders: &[NodeId]) -> u32 {
        let holds = |node: &NodeId| {
            *node == NodeId::BUCKET || self.nodes.get(node).is_some_and(Standing::holds)
        };
        count(self.live(holders).into_iter().filter(holds).count())
    }

    /// How many copies a rule asks for.
    pub fn copies_of(&self, terms: &PlacementTerms) -> u32 {
        let copies = match terms.copies {
            0 => self.copies,
            copies => copies,
        };
        match terms.acknowledgement {
            Acknowledgement::PerRegion => copies.max(count(terms.regions.len())),
            Acknowledgement::Majority | Acknowledgement::All => copies,
        }
    }

    /// What copies on these nodes leave to be wished for: copies, zones without one, regions without one. Nothing is
    /// wished for that the nodes that are up have no place for, so another copy can always lessen it.
    fn unmet(&self, rules: &[RuleId], holders: &[NodeId]) -> usize {
        let terms = rules.iter().filter_map(|rule| self.terms(*rule));
        terms.map(|terms| self.unmet_of(terms, holders)).sum()
    }

    fn unmet_of(&self, terms: &PlacementTerms, holders: &[NodeId]) -> usize {
        if is_in_bucket(terms, holders) && !self.leaves_bucket {
            return 0;
        }
        let is_allowed = |region: &str| terms.has(region) || Mutant::RepairIgnoresRule.is_on();
        let places = self.nodes.iter();
        let places = places
            .filter(|(_, node)| node.takes_copies() && is_allowed(&node.profile.region))
            .collect::<Vec<_>>();
        let held = places.iter().copied();
        let held: Vec<_> = held.filter(|(node, _)| holders.contains(node)).collect();
        let copies = places.len().min(self.copies_of(terms) as usize);
        let missing_domains = self.spread_of(terms).iter().map(|kind| {
            let wanted = kind.count(places.iter().copied(), copies);
            wanted - kind.count(held.iter().copied(), wanted)
        });
        copies.saturating_sub(held.len()) + missing_domains.sum::<usize>()
    }
}

/// The bucket is in no region, and its one copy satisfies every rule that names none.
fn is_in_bucket(terms: &PlacementTerms, holders: &[NodeId]) -> bool {
    terms.regions.is_empty() && holders.contains(&NodeId::BUCKET)
}

fn count(items: usize) -> u32 {
    u32::try_from(items).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
