//! The copies that a push waits for: invariant I2.

use super::domain::regions;
use super::{Acknowledgement, PlacementTerms, Standing, Tally, Topology, count, is_in_bucket};
use crate::ids::{NodeId, RuleId};

/// Neither a small region nor a lost one lowers a push below this many copies.
const FLOOR: usize = 2;

impl Topology {
    /// The copies that a push under the rule has, and must have before it is acknowledged. Those on nodes that are down do
    /// not count, nor those outside its regions.
    pub fn acknowledged(&self, rule: RuleId, holders: &[NodeId]) -> Tally {
        self.tally(rule, holders, &self.lost_regions)
    }

    /// The copies that a blob has and needs for a manifest under the rule.
    ///
    /// After a change of rules, copies move for a long time. So a blob that `is_in_use` in the repository already needs only
    /// its write copies, wherever they are.
    pub fn for_manifest(&self, rule: RuleId, holders: &[NodeId], is_in_use: bool) -> Tally {
        let mut copies = self.acknowledged(rule, holders);
        if is_in_use && !copies.is_met() {
            copies = Tally {
                reached: self.live_copies(holders),
                wanted: self.least_copies(&[rule]),
            };
        }
        // Nobody could pull the image.
        if self.needs_present_copy && copies.is_met() && self.present(holders).is_empty() {
            copies.wanted = copies.reached + 1;
        }
        copies
    }

    /// The nodes of `order` whose copies would satisfy [`Topology::for_manifest`]; `None` if all of them would not do. Of
    /// those that help equally, it takes one that repair would also choose.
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

    /// [`Topology::acknowledged`] as if no region were lost: a loss permits no drop, drain or removal.
    pub fn durable(&self, rule: RuleId, holders: &[NodeId]) -> Tally {
        self.tally(rule, holders, &[])
    }

    fn tally(&self, rule: RuleId, holders: &[NodeId], lost: &[String]) -> Tally {
        let Some(terms) = self.terms(rule) else {
            return Tally::default();
        };
        if is_in_bucket(terms, holders) {
            return Tally {
                reached: 1,
                wanted: 1,
            };
        }
        let live: Vec<&Standing> = self
            .live(holders)
            .iter()
            .filter_map(|node| self.nodes.get(node))
            .filter(|node| node.serves(terms))
            .collect();
        let least = self.write_copies_of(terms) as usize;
        let (wanted, missing_regions) = match terms.acknowledgement {
            Acknowledgement::Majority => (
                least.min(self.possible_copies(terms, lost)),
                self.missing_regions(terms, &live, lost),
            ),
            Acknowledgement::All => {
                let staying = self
                    .holders_of(terms)
                    .filter(|node| !node.state.is_draining);
                let all = staying.count().min(self.copies_of(terms) as usize);
                (least.max(all), self.missing_regions(terms, &live, &[]))
            }
            Acknowledgement::PerRegion => {
                (least, terms.regions.len() - regions(live.iter().copied()))
            }
        };
        let with_regions = if missing_regions > 0 {
            live.len() + missing_regions
        } else {
            0
        };
        Tally {
            reached: count(live.len()),
            wanted: count(wanted.max(with_regions)),
        }
    }

    fn holders_of<'a>(&'a self, terms: &'a PlacementTerms) -> impl Iterator<Item = &'a Standing> {
        self.nodes.values().filter(|node| node.serves(terms))
    }

    /// The holders that can take a copy now.
    fn available<'a>(
        &'a self,
        terms: &'a PlacementTerms,
        lost: &'a [String],
    ) -> impl Iterator<Item = &'a Standing> {
        self.holders_of(terms)
            .filter(|node| node.takes_copies() && !node.is_in(lost))
    }

    /// What is left of the rule's holders if some of them, but not all, are in a lost region.
    fn possible_copies(&self, terms: &PlacementTerms, lost: &[String]) -> usize {
        let is_affected = !lost.is_empty() && self.holders_of(terms).any(|node| node.is_in(lost));
        match is_affected.then(|| self.available(terms, lost).count()) {
            Some(left @ 1..) => left.max(FLOOR),
            _ => usize::MAX,
        }
    }

    /// A push needs two regions while there are two to be had, and one that is not lost.
    fn missing_regions(
        &self,
        terms: &PlacementTerms,
        live: &[&Standing],
        lost: &[String],
    ) -> usize {
        if !self.spans_regions() || self.write_copies_of(terms) < 2 {
            return 0;
        }
        let wanted = regions(self.available(terms, lost)).min(2);
        let readable = regions(live.iter().copied().filter(|node| !node.is_in(lost)));
        let missing = wanted.saturating_sub(regions(live.iter().copied()));
        missing.max(wanted.min(1).saturating_sub(readable))
    }

    /// The nodes that are down and that a push under the rule lacks, even when all that are up make a copy. When it lacks
    /// one copy, any of them would do.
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

    /// The rule's holders in lost regions, if a push cannot do without them.
    pub fn needed_and_lost(&self, rule: RuleId) -> Vec<NodeId> {
        if self.lost_regions.is_empty()
            || self.acknowledged(rule, &self.present(&self.up())).is_met()
        {
            return Vec::new();
        }
        let nodes = self.nodes.keys().copied();
        nodes
            .filter(|node| self.is_lost(*node) && self.may_hold(&[rule], *node))
            .collect()
    }

    /// The copies that every push waits for, whatever else its rule asks for; for several rules the most of them.
    pub fn least_copies(&self, rules: &[RuleId]) -> u32 {
        let terms = rules.iter().filter_map(|rule| self.terms(*rule));
        terms
            .map(|terms| self.write_copies_of(terms))
            .max()
            .unwrap_or(0)
    }

    /// W follows the voters, and those elsewhere must not stop the pushes to a small region.
    fn write_copies_of(&self, terms: &PlacementTerms) -> u32 {
        let copies = self.write_copies.min(self.copies_of(terms));
        if self.caps_write_copies && !terms.regions.is_empty() {
            copies.min(count(self.machines_of(terms).max(FLOOR)))
        } else {
            copies
        }
    }

    /// The rule's holders, less those that drain and the IDs that wiped machines have left behind. Those would ask for a copy
    /// that nobody can make.
    fn machines_of(&self, terms: &PlacementTerms) -> usize {
        let may_shrink = self.drain_lowers_cap && self.fits_without_draining(terms);
        let counts =
            |node: &&Standing| node.serves(terms) && !(may_shrink && node.state.is_draining);
        let holder = |id: NodeId| self.nodes.get(&id).filter(counts);
        let is_one_machine = |pair: &&[NodeId; 2]| match pair.map(holder) {
            // Two nodes that swap addresses share one for a moment, and both stay up.
            [Some(one), Some(other)] => !one.takes_copies() || !other.takes_copies(),
            _ => false,
        };
        self.nodes.values().filter(counts).count()
            - self.rejoined.iter().filter(is_one_machine).count()
    }

    /// Whether the holders that stay have the regions and the number of copies that the rule names.
    fn fits_without_draining(&self, terms: &PlacementTerms) -> bool {
        let staying = || {
            self.holders_of(terms)
                .filter(|node| !node.state.is_draining)
        };
        count(staying().count()) >= terms.copies && regions(staying()) >= terms.regions.len()
    }

    /// Why the registered nodes cannot satisfy a rule, even when all of them are up.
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
