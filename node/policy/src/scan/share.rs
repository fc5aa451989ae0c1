//! Decides which node scans each repository. A scan writes the image to the scanning node's disk, so if a repository
//! is confined to regions that exclude the leader, a node in those regions scans it.

use metadata::feature_level::{self, REGIONAL_SCANS_LEVEL};
use metadata::ids::{NodeId, RuleId};
use metadata::log::{self, MetadataLog};
use metadata::pattern::RepositoryPattern;
use metadata::placement::{PlacementRules, Topology};
use metadata::view::MetadataView;
use oci::RepositoryName;

use super::Read;

/// The repositories that one node scans. The default is all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// The pattern of each placement rule, in order, and whether the node scans that rule's repositories.
    rules: Vec<(RepositoryPattern, bool)>,
    /// True if another node scans the repositories that have no placement rule.
    leaves_rest: bool,
}

impl Share {
    /// Returns this node's share, or `None` if it scans nothing now.
    pub(super) fn current(log: &dyn MetadataLog) -> Option<Share> {
        let node = log.node_id();
        let leader = log
            .is_leader()
            .then_some(node)
            .or_else(|| log.known_leader());
        let leader = leader.filter(|_| log.has_quorum())?;
        log::read(log, |view| Share::read(view, node, leader)).ok()?
    }

    fn read(view: &dyn MetadataView, node: NodeId, leader: NodeId) -> Read<Option<Share>> {
        // Every node calls this on each state change, so skip loading the topology if there are no placement rules.
        if PlacementRules::load(view)?.rules.is_empty()
            || !feature_level::is_active(view, REGIONAL_SCANS_LEVEL)?
        {
            return Ok((node == leader).then(Share::default));
        }
        Ok(Share::of(&Topology::load(view)?, node, leader))
    }

    fn of(topology: &Topology, node: NodeId, leader: NodeId) -> Option<Share> {
        let scanner = |rule: RuleId| {
            if topology.may_store(&[rule], leader) {
                return Some(leader);
            }
            let mut nodes = topology.nodes.keys().copied();
            nodes.find(|other| topology.is_lasting(&[rule], *other))
        };
        let rules = topology.rules.rules.iter();
        let rules = Vec::from_iter(
            rules.map(|rule| (rule.repositories.clone(), scanner(rule.id) == Some(node))),
        );
        (node == leader || rules.iter().any(|(_, is_own)| *is_own)).then_some(Share {
            rules,
            leaves_rest: node != leader,
        })
    }

    pub(super) fn covers(&self, repository: &RepositoryName) -> bool {
        let rule = self
            .rules
            .iter()
            .find(|(pattern, _)| pattern.matches(repository));
        rule.map_or(!self.leaves_rest, |(_, is_own)| *is_own)
    }
}

#[cfg(test)]
mod tests {
    use metadata::placement::{PlacementRule, PlacementTerms, Standing};

    use super::*;

    /// Node 1 is in `us`, and nodes 2 and 3 are in `eu`. The rule for `eu/public` allows both regions.
    fn topology() -> Topology {
        let mut topology = Topology::default();
        for (id, region) in [(1, "us"), (2, "eu"), (3, "eu")] {
            let mut standing = Standing::default();
            standing.profile.region = region.to_owned();
            topology.nodes.insert(NodeId(id), standing);
        }
        for (id, pattern, regions) in [(1, "eu/public", &["eu", "us"][..]), (2, "eu/*", &["eu"])] {
            topology.rules.rules.push(PlacementRule {
                id: RuleId(id),
                repositories: pattern.parse().unwrap(),
                terms: PlacementTerms {
                    regions: regions.iter().map(|&region| region.to_owned()).collect(),
                    ..PlacementTerms::default()
                },
            });
        }
        topology
    }

    /// Returns the nodes that scan `app`, `eu/public` and `eu/app`.
    fn scanners(topology: &Topology, leader: u64) -> [Vec<u64>; 3] {
        ["app", "eu/public", "eu/app"].map(|name| {
            let name = RepositoryName::parse(name).unwrap();
            let share = |node: &u64| Share::of(topology, NodeId(*node), NodeId(leader));
            Vec::from_iter(
                (1..=3).filter(|node| share(node).is_some_and(|share| share.covers(&name))),
            )
        })
    }

    #[test]
    fn one_node_scans_each_repository_and_never_outside_its_regions() {
        let mut topology = topology();
        assert_eq!(scanners(&topology, 3), [[3], [3], [3]]);
        assert_eq!(scanners(&topology, 1), [[1], [1], [2]]);
        assert_eq!(Share::of(&topology, NodeId(3), NodeId(1)), None);
        for (down, expected) in [(2, vec![3]), (3, vec![])] {
            topology.nodes.get_mut(&NodeId(down)).unwrap().state.is_down = true;
            assert_eq!(scanners(&topology, 1), [vec![1], vec![1], expected]);
        }
    }
}
