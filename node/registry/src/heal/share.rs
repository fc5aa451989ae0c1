//! Computes the fraction of the blobs that belongs on each node.
//!
//! The copies of a blob are divided among the regions, then among the zones of each region, and then among the nodes of
//! each zone. Every level divides in proportion to capacity, within the limits that placement sets. With three copies
//! and three zones, for example, each zone gets exactly one copy, however many nodes it has.

use std::collections::BTreeMap;

use metadata::ids::{NodeId, RuleId};
use metadata::placement::{Domain, DomainKind, Topology};
use replication::placement;

/// The number of bisection steps, which exhausts the precision of an `f64`.
const STEPS: usize = 64;

/// Returns the fraction of the blobs under `rules` that `node` should hold, between 0 and 1.
pub(super) fn fraction(topology: &Topology, rules: &[RuleId], node: NodeId) -> f64 {
    let nodes = topology.lasting(rules, &topology.up());
    let copies = topology.choose(rules, &[], &nodes).len() as f64;
    let division = Division {
        topology,
        all: &nodes,
        copies,
        weight: &placement::weights(topology, &nodes),
    };
    let parts = division.parts(&nodes, topology.spread_over(rules));
    share_of(node, copies, &parts)
}

/// A region, a zone or a node.
struct Part {
    nodes: Vec<NodeId>,
    weight: f64,
    /// The minimum number of copies of each blob that this region, zone or node should hold.
    least: f64,
    /// The maximum number of copies of each blob that this region, zone or node should hold.
    most: f64,
    /// The zones of a region, or the nodes of a zone. For a node, the list is empty.
    inner: Vec<Part>,
}

struct Division<'a> {
    topology: &'a Topology,
    /// Every node that may hold a copy.
    all: &'a [NodeId],
    copies: f64,
    weight: &'a dyn Fn(&NodeId) -> f64,
}

impl Division<'_> {
    /// Groups `nodes` into domains of the first kind in `kinds`, and then subdivides each group recursively by the
    /// remaining kinds.
    fn parts(&self, nodes: &[NodeId], kinds: &[DomainKind]) -> Vec<Part> {
        let Some((kind, inner_kinds)) = kinds.split_first() else {
            let part = |node: &NodeId| Part {
                nodes: vec![*node],
                weight: (self.weight)(node),
                least: 0.0,
                most: 1.0,
                inner: Vec::new(),
            };
            return nodes.iter().map(part).collect();
        };
        let domains = self.group(self.all, *kind).into_keys().flatten().count() as f64;
        let part = |(domain, nodes): (Option<Domain<'_>>, Vec<NodeId>)| {
            let inner = self.parts(&nodes, inner_kinds);
            let sum = |of: fn(&Part) -> f64| inner.iter().map(of).sum::<f64>();
            let (mut least, mut most) = (sum(|part| part.least), sum(|part| part.most));
            // A domain gets a second copy of a blob only if every other domain has at least one copy.
            if domain.is_some() && self.copies >= domains {
                least = least.max(1.0);
            } else if domain.is_some() {
                most = most.min(1.0).max(least);
            }
            Part {
                nodes,
                weight: sum(|part| part.weight),
                least,
                most,
                inner,
            }
        };
        self.group(nodes, *kind).into_iter().map(part).collect()
    }

    fn group(
        &self,
        nodes: &[NodeId],
        kind: DomainKind,
    ) -> BTreeMap<Option<Domain<'_>>, Vec<NodeId>> {
        let mut groups = BTreeMap::<_, Vec<NodeId>>::new();
        for node in nodes {
            let known = self.topology.nodes.get(node);
            let domain = known.and_then(|known| kind.domain_of(*node, &known.profile));
            groups.entry(domain).or_default().push(*node);
        }
        groups
    }
}

/// Divides `copies` recursively among `parts`, and returns the share that `node` receives.
fn share_of(node: NodeId, copies: f64, parts: &[Part]) -> f64 {
    let Some(own) = parts.iter().find(|part| part.nodes.contains(&node)) else {
        return 0.0;
    };
    let amount = |part: &Part, rate: f64| (rate * part.weight).max(part.least).min(part.most);
    // Use bisection to find the rate, in copies per unit of weight, at which the shares of all parts add up to
    // `copies`.
    let saturated = parts.iter().map(|part| part.most / part.weight);
    let (mut low, mut high) = (0.0, saturated.fold(0.0, f64::max));
    for _ in 0..STEPS {
        let rate = f64::midpoint(low, high);
        if parts.iter().map(|part| amount(part, rate)).sum::<f64>() < copies {
            low = rate;
        } else {
            high = rate;
        }
    }
    if own.inner.is_empty() {
        amount(own, high)
    } else {
        share_of(node, amount(own, high), &own.inner)
    }
}

#[cfg(test)]
mod tests {
    use metadata::placement::{Goal, Standing};

    use super::*;

    /// Each word is a node, written as `region/zone`, with `*` for each doubling of its capacity.
    fn topology(words: &str, goal: Goal) -> Topology {
        let mut topology = Topology::default();
        (topology.copies, topology.goal) = (3, Some(goal));
        for (id, word) in (1..).zip(words.split(' ')) {
            let (region, zone) = word.trim_end_matches('*').split_once('/').unwrap();
            let mut node = Standing::default();
            (node.profile.region, node.profile.zone) = (region.to_owned(), zone.to_owned());
            node.profile.capacity_bytes = 1 << (40 + word.matches('*').count());
            topology.nodes.insert(NodeId(id), node);
        }
        topology
    }

    #[test]
    fn shares_are_close_to_what_placement_gives_each_node() {
        const BLOBS: u32 = 1000;
        let rules = [RuleId::DEFAULT];
        for (words, goal) in [
            ("/a /a /b /c", Goal::Zone),
            ("/a /a /a /b", Goal::Zone),
            ("/a /a* /b /c", Goal::Zone),
            ("/a /a /a /a /b /c /d", Goal::Zone),
            ("/ / / /", Goal::Zone),
            ("/*** / /", Goal::Zone),
            ("eu/a eu/b eu/c us/a", Goal::Zone),
            ("eu/a eu/b eu/c us/a", Goal::Region),
            ("eu/a eu/a eu/b us/a us/a", Goal::Region),
            ("eu/ eu/ eu/ us/ asia/", Goal::Region),
        ] {
            let topology = topology(words, goal);
            let nodes = topology.up();
            let placed = Vec::from_iter((0..BLOBS).flat_map(|key| {
                let order = placement::order(&key.to_be_bytes(), &topology, &nodes);
                topology.choose(&rules, &[], &order)
            }));
            let shares =
                Vec::from_iter(nodes.iter().map(|node| fraction(&topology, &rules, *node)));
            assert!(
                (shares.iter().sum::<f64>() - 3.0).abs() < 1e-9,
                "{words}: {shares:?}"
            );
            for (node, share) in nodes.iter().zip(&shares) {
                let held = placed.iter().filter(|holder| *holder == node).count() as f64;
                let held = held / f64::from(BLOBS);
                assert!(
                    (held - share).abs() < 0.08,
                    "{words}: node {node} holds {held} of {shares:?}"
                );
            }
        }
    }
}
