//! Decides which copies of a blob must exist before a push is acknowledged (invariant I2).

use super::domain::{Lost, Place, count_distinct};
use super::{
    Acknowledgement, DomainKind, PlacementTerms, Standing, Tally, Topology, count, is_in_bucket,
};
use crate::ids::{NodeId, RuleId};
use crate::mutant::Mutant;

/// A push requires fewer copies if its region has few nodes, or if a region or zone is lost. The requirement is never
/// reduced below this number.
const FLOOR: usize = 2;

impl Topology {
    /// Returns how many copies a pushed blob has, and how many copies the placement rule requires before the push is
    /// acknowledged. A copy does not count if its node is down or outside the rule's regions.
    pub fn acknowledged(&self, rule: RuleId, holders: &[NodeId]) -> Tally {
        self.tally(rule, holders, self.lost())
    }

    /// Returns how many copies a blob has, and how many it needs before a manifest may reference it under the placement
    /// rule.
    ///
    /// Moving copies after a rule change takes a long time. So if the repository already uses the blob (`is_in_use`),
    /// `write_copies` copies are enough, in any region.
    pub fn for_manifest(&self, rule: RuleId, holders: &[NodeId], is_in_use: bool) -> Tally {
        let mut copies = self.acknowledged(rule, holders);
        if is_in_use && !copies.is_met() {
            copies = Tally {
                reached: self.live_copies(holders),
                wanted: self.least_copies(&[rule]),
            };
        }
        // If no copy is readable now, nobody could pull the image, so require one more copy.
        if self.needs_present_copy && copies.is_met() && self.present(holders).is_empty() {
            copies.wanted = copies.reached + 1;
        }
        copies
    }

    /// Chooses the nodes from `order` that must receive a new copy to satisfy [`Topology::for_manifest`]. Returns
    /// `None` if copies on all nodes in `order` would not be enough. If several nodes are equally useful, a node that
    /// repair would also choose is preferred.
    pub fn choose_for_manifest(
        &self,
        rule: RuleId,
        holders: &[NodeId],
        is_in_use: bool,
        order: &[NodeId],
    ) -> Option<Vec<NodeId>> {
        let lack = |holders: &[NodeId]| {
            let Tally { reached, wanted } = self.for_manifest(rule, holders, is_in_use);
            (wanted.saturating_sub(reached), self.unmet(&[rule], holders))
        };
        let mut held = holders.to_vec();
        while lack(&held).0 > 0 {
            let candidates = order
                .iter()
                .filter(|node| !held.contains(node) && self.is_lasting(&[rule], **node));
            let best = candidates.min_by_key(|node| lack(&[&held[..], &[**node]].concat()))?;
            held.push(*best);
        }
        Some(held.split_off(holders.len()))
    }

    /// Like [`Topology::acknowledged`], but as if no region or zone were lost. Such a loss must not make it easier to
    /// drop a copy, or to drain or remove a node.
    pub fn durable(&self, rule: RuleId, holders: &[NodeId]) -> Tally {
        self.tally(rule, holders, Lost::default())
    }

    fn tally(&self, rule: RuleId, holders: &[NodeId], lost: Lost<'_>) -> Tally {
        let Some(terms) = self.terms(rule) else {
            return Tally::default();
        };
        if is_in_bucket(terms, holders) {
            return Tally {
                reached: 1,
                wanted: 1,
            };
        }
        let live: Vec<Place<'_>> = self
            .live(holders)
            .iter()
            .filter_map(|node| self.nodes.get_key_value(node))
            .filter(|(_, node)| node.serves(terms))
            .collect();
        if Mutant::SingleCopy.is_on() {
            return Tally {
                reached: count(live.len()),
                wanted: 1,
            };
        }
        let least = self.write_copies_of(terms) as usize;
        let (wanted, missing_regions) = match terms.acknowledgement {
            Acknowledgement::Majority => (
                least.min(self.possible_copies(terms, lost)),
                self.missing_domains(DomainKind::Region, terms, &live, lost),
            ),
            Acknowledgement::All => {
                let staying = self
                    .holders_of(terms)
                    .filter(|node| !node.state.is_draining);
                let all = staying.count().min(self.copies_of(terms) as usize);
                (
                    least.max(all),
                    self.missing_domains(DomainKind::Region, terms, &live, Lost::default()),
                )
            }
            Acknowledgement::PerRegion => (
                least,
                terms.regions.len()
                    - DomainKind::Region.count(live.iter().copied(), terms.regions.len()),
            ),
        };
        // A copy in another region is also in another zone, so take the larger of the two shortfalls rather than their
        // sum.
        let missing =
            missing_regions.max(self.missing_domains(DomainKind::Zone, terms, &live, lost));
        let with_domains = if missing > 0 { live.len() + missing } else { 0 };
        Tally {
            reached: count(live.len()),
            wanted: count(wanted.max(with_domains)),
        }
    }

    fn holders_of<'a>(&'a self, terms: &'a PlacementTerms) -> impl Iterator<Item = &'a Standing> {
        self.nodes.values().filter(|node| node.serves(terms))
    }

    /// Returns the nodes that the rule allows and that can accept a copy now.
    fn available<'a>(
        &'a self,
        terms: &'a PlacementTerms,
        lost: Lost<'a>,
    ) -> impl Iterator<Item = &'a Standing> {
        self.holders_of(terms)
            .filter(move |node| node.takes_copies() && !lost.contains(node))
    }

    /// Returns the maximum number of copies that a push can be required to have. If some of the rule's nodes are in a
    /// lost region or zone, the maximum is the number of nodes that are still available, but at least `FLOOR`. If no
    /// node is lost, or no node is available, there is no maximum.
    fn possible_copies(&self, terms: &PlacementTerms, lost: Lost<'_>) -> usize {
        let is_affected =
            !lost.is_empty() && self.holders_of(terms).any(|node| lost.contains(node));
        match is_affected.then(|| self.available(terms, lost).count()) {
            Some(left @ 1..) => left.max(FLOOR),
            _ => usize::MAX,
        }
    }

    /// Returns how many more regions or zones (depending on `kind`) need a copy before a push is acknowledged. If two
    /// such domains are available, a push needs copies in two domains. One of the copies must be in a domain that is
    /// not lost.
    ///
    /// A zone counts as available only if its region already has a copy, so that the zone requirement never makes a
    /// push wait for another region. Returns 0 if the cluster does not span this kind of domain, or if pushes wait for
    /// only one copy.
    fn missing_domains(
        &self,
        kind: DomainKind,
        terms: &PlacementTerms,
        live: &[Place<'_>],
        lost: Lost<'_>,
    ) -> usize {
        if self.write_copies_of(terms) < 2 || !self.spans(kind) {
            return 0;
        }
        let is_near = |node: &&Standing| {
            let mut copies = live.iter();
            kind == DomainKind::Region
                || copies.any(|(_, copy)| copy.profile.region == node.profile.region)
        };
        let available = self.available(terms, lost).filter(is_near);
        let wanted = count_distinct(available.filter_map(|node| kind.named(&node.profile)), 2);
        let readable = live
            .iter()
            .copied()
            .filter(|(_, node)| !lost.contains(node));
        let missing = wanted - kind.count(live.iter().copied(), wanted);
        missing.max(wanted.min(1).saturating_sub(kind.count(readable, 1)))
    }

    /// If copies on all running nodes would not be enough for a push under this rule, returns the nodes that are down
    /// and could provide a missing copy. If only one copy is missing, any one of the returned nodes is sufficient.
    pub fn needed_and_down(&self, rule: RuleId) -> Vec<NodeId> {
        let missing = |topology: &Topology| {
            let Tally { reached, wanted } = topology.acknowledged(rule, &topology.up());
            wanted.saturating_sub(reached)
        };
        let missing_now = missing(self);
        let is_needed = |node: &NodeId| {
            let mut back = self.clone();
            if let Some(standing) = back.nodes.get_mut(node) {
                standing.state.is_down = false;
            }
            missing(&back) < missing_now
        };
        let down = self.nodes.iter().filter(|(_, node)| node.state.is_down);
        down.map(|(node, _)| *node).filter(is_needed).collect()
    }

    /// Returns the rule's nodes in lost regions or zones, if a push cannot succeed without them.
    pub fn needed_and_lost(&self, rule: RuleId) -> Vec<NodeId> {
        if self.lost().is_empty() || self.acknowledged(rule, &self.present(&self.up())).is_met() {
            return Vec::new();
        }
        let nodes = self.nodes.keys().copied();
        nodes
            .filter(|node| self.is_lost(*node) && self.may_hold(&[rule], *node))
            .collect()
    }

    /// Returns the number of copies that a push waits for, ignoring any further requirements of its placement rule. If
    /// `rules` has several rules, returns the highest of their numbers.
    pub fn least_copies(&self, rules: &[RuleId]) -> u32 {
        let terms = rules.iter().filter_map(|rule| self.terms(*rule));
        terms
            .map(|terms| self.write_copies_of(terms))
            .max()
            .unwrap_or(0)
    }

    /// Returns `write_copies` for a rule, capped by the number of nodes in the rule's regions. The cluster-wide value
    /// grows with the number of voters, so without the cap, adding voters in other regions could make pushes to a small
    /// region impossible.
    fn write_copies_of(&self, terms: &PlacementTerms) -> u32 {
        let copies = self.write_copies.min(self.copies_of(terms));
        if self.caps_write_copies && !terms.regions.is_empty() {
            copies.min(count(self.machines_of(terms).max(FLOOR)))
        } else {
            copies
        }
    }

    /// Returns the number of machines that can hold a copy under the rule. The old node ID of a wiped machine is not
    /// counted. Draining nodes are not counted either, if the other nodes can satisfy the rule. Counting these nodes
    /// would make a push require a copy that no node can store.
    fn machines_of(&self, terms: &PlacementTerms) -> usize {
        let may_shrink = self.drain_lowers_cap && self.fits_without_draining(terms);
        let counts =
            |node: &&Standing| node.serves(terms) && !(may_shrink && node.state.is_draining);
        let holder = |id: NodeId| self.nodes.get(&id).filter(counts);
        let is_one_machine = |pair: &&[NodeId; 2]| match pair.map(holder) {
            // Count two node IDs with the same address as one machine only if one of the two nodes accepts no copies.
            // The address alone is not enough, because two running nodes share an address for a moment when they swap
            // addresses.
            [Some(one), Some(other)] => !one.takes_copies() || !other.takes_copies(),
            _ => false,
        };
        self.nodes.values().filter(counts).count()
            - self.rejoined.iter().filter(is_one_machine).count()
    }

    /// Returns true if the nodes that are not draining can provide the regions and the number of copies that the rule
    /// requires.
    fn fits_without_draining(&self, terms: &PlacementTerms) -> bool {
        let staying = || {
            let nodes = self.nodes.iter();
            nodes.filter(|(_, node)| node.serves(terms) && !node.state.is_draining)
        };
        count(staying().count()) >= terms.copies
            && DomainKind::Region.count(staying(), terms.regions.len()) == terms.regions.len()
    }

    /// Returns the reason why the registered nodes cannot satisfy a rule even when all are up, or `None` if they can.
    pub fn obstacle(&self, terms: &PlacementTerms) -> Option<String> {
        let is_empty = |region: &&String| {
            self.holders_of(terms)
                .all(|node| node.profile.region != **region)
        };
        if let Some(region) = terms.regions.iter().find(is_empty) {
            return Some(format!("no node of the region {region:?} holds blobs"));
        }
        let holders = count(self.holders_of(terms).count());
        let asked = match terms.copies {
            0 => self.write_copies_of(terms),
            copies => copies,
        };
        (holders < asked).then(|| {
            format!("{asked} copies required, but only {holders} eligible nodes hold blobs")
        })
    }
}
