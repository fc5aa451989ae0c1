//! Defines failure domains, which are groups of nodes that can fail together.

use std::collections::BTreeSet;
use std::fmt;

use super::{Acknowledgement, Goal, PlacementTerms, Standing, Topology};
use crate::ids::{NodeId, RuleId};
use crate::profile::{BlobDuty, NodeProfile};

/// The minimum number of regions that a cluster needs to keep its quorum after losing any one region. The same number
/// applies to zones.
pub const REGIONS_FOR_QUORUM: usize = 3;

/// The two kinds of failure domain that votes and copies are spread over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DomainKind {
    /// The nodes that have the same `node.region`.
    Region,
    /// The nodes that have the same `node.region` and `node.zone`.
    Zone,
}

impl DomainKind {
    /// Returns the node's domain of this kind, or `None` if the node has no label for it.
    pub fn named(self, profile: &NodeProfile) -> Option<Domain<'_>> {
        match self {
            DomainKind::Region => Domain::region_of(profile),
            DomainKind::Zone => {
                (!profile.zone.is_empty()).then_some(Domain::Zone(&profile.region, &profile.zone))
            }
        }
    }

    /// Returns the node's domain of this kind. A node without a zone is a zone of its own, but a node without a region
    /// is in no region.
    pub fn domain_of(self, node: NodeId, profile: &NodeProfile) -> Option<Domain<'_>> {
        match self {
            DomainKind::Region => Domain::region_of(profile),
            DomainKind::Zone => Some(Domain::zone_of(node, profile)),
        }
    }

    /// Counts the distinct domains that these nodes are in, according to [`DomainKind::domain_of`], but stops at
    /// `limit`.
    pub(super) fn count<'a>(
        self,
        nodes: impl IntoIterator<Item = Place<'a>>,
        limit: usize,
    ) -> usize {
        let nodes = nodes.into_iter();
        let domains = nodes.filter_map(|(id, node)| self.domain_of(*id, &node.profile));
        count_distinct(domains, limit)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            DomainKind::Region => "region",
            DomainKind::Zone => "zone",
        }
    }
}

/// Counts the distinct domains, but stops at `limit`. This function runs several times for every push, so it uses a
/// list, which is cheaper than a set for so few domains.
pub(super) fn count_distinct<'a>(
    domains: impl IntoIterator<Item = Domain<'a>>,
    limit: usize,
) -> usize {
    let mut seen = Vec::new();
    for domain in domains {
        if seen.len() == limit {
            break;
        }
        if !seen.contains(&domain) {
            seen.push(domain);
        }
    }
    seen.len()
}

/// A node with its ID.
pub(super) type Place<'a> = (&'a NodeId, &'a Standing);

/// A failure domain: a group of nodes that can fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Domain<'a> {
    /// One node.
    Node(NodeId),
    /// A zone, identified by its region name and its zone name.
    Zone(&'a str, &'a str),
    /// A region.
    Region(&'a str),
}

impl<'a> Domain<'a> {
    /// Returns the node's region, or `None` if it has no region label.
    pub fn region_of(profile: &'a NodeProfile) -> Option<Domain<'a>> {
        (!profile.region.is_empty()).then_some(Domain::Region(&profile.region))
    }

    /// Returns the node's zone. A node without a zone label forms its own failure domain.
    pub fn zone_of(node: NodeId, profile: &'a NodeProfile) -> Domain<'a> {
        DomainKind::Zone
            .named(profile)
            .unwrap_or(Domain::Node(node))
    }

    /// Returns the name under which the domain is recorded as lost: `eu` for a region, and `eu/a` for a zone. A zone
    /// outside any region has only its own name.
    pub fn label(self) -> String {
        match self {
            Domain::Node(node) => node.to_string(),
            Domain::Region(name) | Domain::Zone("", name) => name.to_owned(),
            Domain::Zone(region, zone) => format!("{region}/{zone}"),
        }
    }

    /// Returns the domain's kind. A single node counts as a zone.
    pub(crate) fn kind(self) -> DomainKind {
        match self {
            Domain::Region(_) => DomainKind::Region,
            Domain::Zone(..) | Domain::Node(_) => DomainKind::Zone,
        }
    }

    pub(crate) fn contains(self, node: NodeId, profile: &NodeProfile) -> bool {
        self == Domain::Node(node)
            || self == Domain::zone_of(node, profile)
            || Some(self) == Domain::region_of(profile)
    }
}

impl fmt::Display for Domain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Domain::Node(node) => write!(f, "node {node}"),
            _ => write!(f, "{} {}", self.kind().name(), self.label()),
        }
    }
}

/// The [labels](Domain::label) of the regions and zones that count as lost. In the default value, both lists are empty.
#[derive(Clone, Copy, Default)]
pub(super) struct Lost<'a> {
    regions: &'a [String],
    zones: &'a [String],
}

impl Lost<'_> {
    pub(super) fn is_empty(self) -> bool {
        self.regions.is_empty() && self.zones.is_empty()
    }

    fn has(self, domain: Domain<'_>) -> bool {
        match domain {
            Domain::Node(_) => false,
            Domain::Region(region) => self.regions.iter().any(|lost| lost == region),
            Domain::Zone(region, zone) => {
                let mut zones = self.zones.iter();
                zones.any(|lost| lost.split_once('/').unwrap_or(("", lost)) == (region, zone))
            }
        }
    }

    /// Returns true if the node's region is lost, or if the node stores blobs and its zone is lost. A zone counts as
    /// lost as soon as its storage nodes are unreachable, so a witness or an edge in a lost zone may still be running.
    pub(super) fn contains(self, node: &Standing) -> bool {
        let is_in_lost = |kind: DomainKind| {
            kind.named(&node.profile)
                .is_some_and(|domain| self.has(domain))
        };
        is_in_lost(DomainKind::Region) || (node.holds() && is_in_lost(DomainKind::Zone))
    }
}

impl Topology {
    /// Returns the nodes among `nodes` that are outside the failure domain `lost`. The bucket is outside every domain.
    pub fn remaining(&self, nodes: &[NodeId], lost: Domain<'_>) -> Vec<NodeId> {
        let is_lost = |id: &NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|node| lost.contains(*id, &node.profile))
        };
        nodes
            .iter()
            .copied()
            .filter(|node| !is_lost(node))
            .collect()
    }

    /// Returns true if all copies of a blob with these holders are in `domain`. Copies on nodes that are down are
    /// ignored. Copies in lost domains are ignored too, unless the blob has no other copies. Returns false if every
    /// copy is ignored.
    pub(crate) fn is_only_in(&self, holders: &[NodeId], domain: Domain<'_>) -> bool {
        let mut copies = [self.present(holders), self.live(holders)].into_iter();
        copies
            .find(|copies| !copies.is_empty())
            .is_some_and(|copies| self.remaining(&copies, domain).is_empty())
    }

    /// Returns true if one of these copies is in a lost domain but still counts as durable. Another copy of the blob
    /// must not be dropped on the strength of such a copy.
    pub(super) fn relies_on_lost(&self, rules: &[RuleId], holders: &[NodeId]) -> bool {
        holders
            .iter()
            .any(|node| self.is_lost(*node) && self.is_lasting(rules, *node))
    }

    /// Returns all nodes except edges, whether they are up or down.
    pub fn voters_and_spares(&self) -> impl Iterator<Item = (&NodeId, &Standing)> {
        let nodes = self.nodes.iter();
        nodes.filter(|(_, node)| node.profile.blobs != BlobDuty::Cache)
    }

    /// Returns the regions of all nodes except edges, whether the nodes are up or down.
    pub fn regions(&self) -> BTreeSet<&str> {
        let members = self.voters_and_spares();
        let regions = members.map(|(_, node)| node.profile.region.as_str());
        regions.filter(|region| !region.is_empty()).collect()
    }

    /// Returns the distinct regions or zones (depending on `kind`) that the voters and spare nodes are labelled with,
    /// whether the nodes are up or down.
    pub fn domains(&self, kind: DomainKind) -> BTreeSet<Domain<'_>> {
        self.named_domains(kind).collect()
    }

    /// Returns the region or zone of each voter and spare node that has such a label.
    fn named_domains(&self, kind: DomainKind) -> impl Iterator<Item = Domain<'_>> {
        let members = self.voters_and_spares();
        members.filter_map(move |(_, node)| kind.named(&node.profile))
    }

    /// Returns true if the cluster aims to survive the loss of a domain of this kind, and has enough such domains to
    /// keep a quorum after losing one. The voters, and the copies that a push waits for, are then spread over these
    /// domains.
    pub fn spans(&self, kind: DomainKind) -> bool {
        let is_wanted = match kind {
            DomainKind::Region => self.goal == Some(Goal::Region),
            DomainKind::Zone => self.spreads_over_zones,
        };
        let domains = self.named_domains(kind);
        is_wanted && count_distinct(domains, REGIONS_FOR_QUORUM) == REGIONS_FOR_QUORUM
    }

    /// Returns [`Topology::spans`] for regions.
    pub fn spans_regions(&self) -> bool {
        self.spans(DomainKind::Region)
    }

    /// Returns the kinds of domain over which the final copies of a blob under these rules are spread, largest first.
    pub fn spread_over(&self, rules: &[RuleId]) -> &'static [DomainKind] {
        let terms = rules.iter().filter_map(|rule| self.terms(*rule));
        let kinds = terms.map(|terms| self.spread_of(terms));
        kinds.max_by_key(|kinds| kinds.len()).unwrap_or_default()
    }

    pub(super) fn spread_of(&self, terms: &PlacementTerms) -> &'static [DomainKind] {
        if self.goal == Some(Goal::Region) || terms.acknowledgement == Acknowledgement::PerRegion {
            &[DomainKind::Region, DomainKind::Zone]
        } else {
            &[DomainKind::Zone]
        }
    }

    /// Returns true if the leader records domains of this kind as lost when it cannot reach their storage nodes.
    pub fn records_losses(&self, kind: DomainKind) -> bool {
        match kind {
            DomainKind::Region => self.goal == Some(Goal::Region),
            DomainKind::Zone => self.spans(kind),
        }
    }

    pub(super) fn lost(&self) -> Lost<'_> {
        Lost {
            regions: &self.lost_regions,
            zones: &self.lost_zones,
        }
    }

    pub(crate) fn is_recorded_lost(&self, domain: Domain<'_>) -> bool {
        self.lost().has(domain)
    }

    /// Returns the topology as the leader would record it if the domain `lost` failed. A region or zone counts as lost
    /// if all of its storage nodes are inside that domain.
    pub(crate) fn after_losing(&self, lost: Domain<'_>) -> Topology {
        let labels = |kind: DomainKind| {
            let mut domains = BTreeSet::new();
            if self.records_losses(kind) {
                let holders = self.nodes.iter().filter(|(_, node)| node.holds());
                let (inside, outside): (Vec<_>, Vec<_>) =
                    holders.partition(|(id, node)| lost.contains(**id, &node.profile));
                domains.extend(
                    inside
                        .into_iter()
                        .filter_map(|(_, node)| kind.named(&node.profile)),
                );
                domains.retain(|domain| {
                    outside
                        .iter()
                        .all(|(id, node)| !domain.contains(**id, &node.profile))
                });
            }
            domains.into_iter().map(Domain::label)
        };
        let mut after = self.clone();
        after.lost_regions.extend(labels(DomainKind::Region));
        after.lost_zones.extend(labels(DomainKind::Zone));
        after
    }

    /// Returns true if the node is in a lost region or zone.
    pub fn is_lost(&self, node: NodeId) -> bool {
        let known = self.nodes.get(&node);
        known.is_some_and(|node| self.lost().contains(node))
    }
}
