//! Builds the planner's input from Raft's status and the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use consensus::{MemberStatus, Status};
use metadata::connectivity::{Connectivity, Contacts};
use metadata::ids::NodeId;
use metadata::log;
use metadata::managed::managed;
use metadata::placement::{Goal, Topology};
use metadata::profile::BlobDuty;
use metadata::query::{self, BlobGroup};
use metadata::record::NodeRecord;

use crate::plan::{Cluster, Health, Node, Reach};
use crate::{Autopilot, Result};

const STABLE_AFTER: Duration = Duration::from_secs(10);
const LAG_MAX_ENTRIES: u64 = 1000;
/// The maximum time that autopilot's timers advance between two observations. A longer gap is not counted in full,
/// because the leader's process may have been paused and unable to observe the other nodes.
const STEP_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    Current,
    Behind,
    None,
}

/// The leader's observations of the nodes during its current term.
#[derive(Default)]
pub(crate) struct History {
    term: u64,
    looked: Option<Instant>,
    /// How long the leader has observed the cluster in this term. The times in the fields below are values of this
    /// clock.
    watched: Duration,
    contacts: BTreeMap<NodeId, (Contact, Duration)>,
    voters: (Vec<Vec<NodeId>>, Duration),
    /// For each node, the last time at which the connectivity reports showed it to be alive.
    heard: BTreeMap<NodeId, Duration>,
    /// The nodes that store blobs and are better connected than the leader. The value is the time since which this has
    /// been true.
    ahead: BTreeMap<NodeId, Duration>,
}

impl History {
    fn advance(&mut self, term: u64, now: Instant) {
        if term != self.term {
            *self = History {
                term,
                ..History::default()
            };
        }
        self.watched += self
            .looked
            .replace(now)
            .map_or(Duration::ZERO, |before| (now - before).min(STEP_MAX));
    }

    /// Records the leader's contact with a node, and returns the node's health. `down_for` is how long the node has
    /// been marked down, including under earlier leaders.
    fn health(
        &mut self,
        node: NodeId,
        contact: Contact,
        down_for: Duration,
        replace_after: Duration,
    ) -> Health {
        let known = self.contacts.entry(node).or_insert((contact, self.watched));
        if known.0 != contact {
            *known = (contact, self.watched);
        }
        let lasted = self.watched - known.1;
        let has_lasted = lasted >= STABLE_AFTER.min(replace_after);
        let left = replace_after.saturating_sub(lasted.max(down_for));
        match contact {
            Contact::Current if has_lasted => Health::Stable,
            Contact::Current => Health::Stabilizing,
            Contact::Behind => Health::Lagging,
            Contact::None if has_lasted && left.is_zero() => Health::Dead,
            Contact::None => Health::Unreachable {
                seconds_left: left.as_secs() + 1,
            },
        }
    }

    /// Sets each node's `is_heard` and `reach` from the connectivity that the nodes report.
    fn note_links(
        &mut self,
        nodes: &mut [Node],
        leader: NodeId,
        links: &Connectivity,
        replace_after: Duration,
    ) {
        self.heard
            .retain(|id, _| nodes.iter().any(|node| node.id == *id));
        let (mut ahead, usable) = (BTreeMap::new(), links.both_ways());
        // Compare first whether a node reaches a majority of the voters, and then how many peers it reaches. Over a
        // one-way link, a leader can keep its quorum although the other voters cannot forward writes to it.
        let voters = BTreeSet::from_iter(
            nodes
                .iter()
                .filter_map(|node| node.is_voter.then_some(node.id)),
        );
        let majority = voters.len() / 2 + 1;
        let reached = |id: NodeId, contacts: &Contacts| {
            let votes = (&voters & &contacts.reached).len() + usize::from(voters.contains(&id));
            (votes >= majority, contacts.reached.len())
        };
        let unreached = |contacts: &Contacts| {
            let votes_left = (&voters - &contacts.unreached).len();
            (votes_left < majority, contacts.unreached.len())
        };
        for node in nodes {
            if links.is_alive(node.id) {
                self.heard.insert(node.id, self.watched);
            }
            node.is_heard = self
                .heard
                .get(&node.id)
                .is_some_and(|at| self.watched - *at < replace_after);
            let Some((own, theirs)) = usable.0.get(&leader).zip(usable.0.get(&node.id)) else {
                continue;
            };
            if unreached(theirs) > unreached(own) {
                node.reach = Reach::Fewer;
            } else if reached(node.id, theirs) > reached(leader, own)
                && node.profile.blobs == BlobDuty::Hold
            {
                let since = *self.ahead.get(&node.id).unwrap_or(&self.watched);
                ahead.insert(node.id, since);
                if self.watched - since >= STABLE_AFTER {
                    node.reach = Reach::More;
                }
            }
        }
        self.ahead = ahead;
    }

    fn is_changing(&mut self, status: &Status, replace_after: Duration) -> bool {
        if self.voters.0 != status.voter_sets {
            self.voters = (status.voter_sets.clone(), self.watched);
        }
        self.watched - self.voters.1 < STABLE_AFTER.min(replace_after)
    }
}

impl Autopilot {
    fn contact(&self, node: NodeId, registered: Option<&MemberStatus>) -> Contact {
        match registered.and_then(|member| member.lag_entries) {
            _ if !self.raft.is_reachable(node) => Contact::None,
            Some(..=LAG_MAX_ENTRIES) => Contact::Current,
            _ => Contact::Behind,
        }
    }

    pub(crate) fn observe(
        &self,
        history: &mut History,
        leaving: &[NodeId],
        links: &Connectivity,
    ) -> Result<Cluster> {
        let (status, (settings, _)) = (self.raft.status(), self.settings()?);
        let replace_after = Duration::from_millis(settings.replace_after_ms);
        let (records, (now, _), topology, groups) = log::read(&*self.raft, |view| {
            Ok((
                query::nodes(view)?,
                query::time(view)?,
                Topology::load(view)?,
                query::blob_groups(view)?,
            ))
        })?;
        // Include registered nodes that are not Raft members, such as the lost nodes after a recovery.
        let members = status.members.iter().map(|member| member.node);
        let ids = BTreeSet::from_iter(members.chain(records.iter().map(|record| record.node)));
        history.advance(status.term, runtime::now());
        history.contacts.retain(|node, _| ids.contains(node));
        let mut nodes = Vec::new();
        for id in ids {
            let member = status.members.iter().find(|member| member.node == id);
            let record = records.iter().find(|record| record.node == id);
            let contact = self.contact(id, member.filter(|_| record.is_some()));
            let down = record.filter(|record| record.state.is_down);
            let down_for = Duration::from_millis(
                down.map_or(0, |record| now.0.saturating_sub(record.state_since.0)),
            );
            let (managed, _) = log::read(&*self.raft, |view| managed(view, id))?;
            nodes.push(Node {
                id,
                address: address_of(record, member),
                profile: record
                    .map(|record| record.profile.clone())
                    .unwrap_or_default(),
                health: history.health(id, contact, down_for, replace_after),
                reach: Reach::Same,
                cannot_lead: false,
                is_terminating: false,
                is_heard: false,
                is_voter: member.is_some_and(|member| member.is_voter),
                is_draining: record.map_or(managed.is_retired, |record| record.state.is_draining),
                is_down: record.is_none() || down.is_some(),
                can_drain: self.raft.check_drain(crate::PRINCIPAL, id).is_ok(),
                is_leaving: leaving.contains(&id),
                is_retired: managed.is_retired,
                is_rebalanced: managed.is_rebalanced,
                needed_blobs: 0,
                last_copies: 0,
            });
        }
        mark_replaced(&mut nodes, &records);
        history.note_links(&mut nodes, status.node, links, replace_after);
        let missing_per_group = groups.iter().map(|group| group.missing_copies(&topology));
        let missing_copies = missing_per_group.sum();
        let spreads_votes = topology.goal == Some(Goal::Region);
        let spreads_over_zones = topology.spreads_over_zones;
        count_needed(&mut nodes, topology, &groups);
        Ok(Cluster {
            is_changing: history.is_changing(&status, replace_after),
            leader: status.node,
            settings,
            nodes,
            missing_copies,
            spreads_votes,
            spreads_over_zones,
        })
    }
}

fn address_of(record: Option<&NodeRecord>, member: Option<&MemberStatus>) -> String {
    let registered = record.map(|record| &record.grpc_address);
    registered
        .or(member.map(|member| &member.grpc_address))
        .cloned()
        .unwrap_or_default()
}

fn mark_replaced(nodes: &mut [Node], records: &[NodeRecord]) {
    let age = |id| {
        records
            .iter()
            .find(|record| record.node == id)
            .map(|record| record.registered_at)
    };
    let stable = nodes.iter().filter(|node| node.health == Health::Stable);
    let successors = BTreeMap::from_iter(stable.map(|node| (node.address.clone(), age(node.id))));
    for node in nodes.iter_mut().filter(|node| !node.health.is_reachable()) {
        if successors
            .get(&node.address)
            .is_some_and(|newer| *newer > age(node.id))
        {
            node.health = Health::Replaced;
        }
    }
}

/// Counts the blobs that still depend on each draining node. Copies on unhealthy nodes are ignored even if those nodes
/// are not marked down yet, because a node that has lost its disk is only marked down minutes later.
fn count_needed(nodes: &mut [Node], mut topology: Topology, groups: &[BlobGroup]) {
    for node in &*nodes {
        if let Some(standing) = topology.nodes.get_mut(&node.id) {
            standing.state.is_down |= !node.health.is_healthy();
        }
    }
    for node in nodes.iter_mut().filter(|node| node.is_draining) {
        // A dead node may come back, so do not remove it while the other nodes cannot hold the required number of
        // copies.
        let may_return = node.health == Health::Dead && !node.is_leaving;
        for BlobGroup {
            rules,
            holders,
            held,
        } in groups
            .iter()
            .filter(|group| group.holders.contains(&node.id))
        {
            let lasting = topology.lasting(rules, holders);
            let mut wanted = rules
                .iter()
                .filter_map(|rule| topology.terms(*rule))
                .map(|terms| topology.copies_of(terms) as usize);
            let is_short =
                !lasting.contains(&NodeId::BUCKET) && wanted.any(|copies| lasting.len() < copies);
            if !topology.is_settled(rules, holders) || (may_return && is_short) {
                node.needed_blobs += held.blobs;
                node.last_copies += held.blobs * u64::from(topology.live_copies(holders) == 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::ids::RuleId;
    use metadata::placement::Standing;
    use metadata::record::BlobGroupRecord;

    use super::*;
    use crate::plan::tests::cluster;

    fn contacts(reached: &[u64], unreached: &[u64]) -> Contacts {
        Contacts {
            reached: reached.iter().copied().map(NodeId).collect(),
            unreached: unreached.iter().copied().map(NodeId).collect(),
        }
    }

    #[test]
    fn only_watched_time_makes_a_node_dead_or_stable() {
        let (mut history, start) = (History::default(), runtime::now());
        let mut look = |term, seconds, contact| {
            history.advance(term, start + Duration::from_secs(seconds));
            history
                .health(NodeId(2), contact, Duration::ZERO, Duration::from_secs(10))
                .name()
        };
        assert_eq!(
            [0, 900, 905].map(|at| look(1, at, Contact::None)),
            ["unreachable", "unreachable", "dead"]
        );
        assert_eq!(look(2, 906, Contact::None), "unreachable");
        assert_eq!(
            [910, 915, 920].map(|at| look(2, at, Contact::Current)),
            ["stabilizing", "stabilizing", "stable"]
        );
    }

    #[test]
    fn a_peer_that_reaches_a_node_keeps_it_heard_and_gets_ahead_after_ten_seconds() {
        let links =
            |second| Connectivity([(NodeId(1), contacts(&[2], &[3])), (NodeId(2), second)].into());
        let (cut, dead) = (links(contacts(&[1, 3], &[])), links(contacts(&[1], &[3])));
        let (mut history, start) = (History::default(), runtime::now());
        let mut look = |seconds, leader, links: &Connectivity| {
            let mut nodes = cluster("V V V!").nodes;
            history.advance(1, start + Duration::from_secs(seconds));
            history.note_links(&mut nodes, NodeId(leader), links, Duration::from_secs(10));
            (nodes[0].reach, nodes[1].reach, nodes[2].is_heard)
        };
        let (same, more) = (
            (Reach::Same, Reach::Same, true),
            (Reach::Same, Reach::More, true),
        );
        assert_eq!([0, 5, 10].map(|at| look(at, 1, &cut)), [same, same, more]);
        assert_eq!(look(10, 2, &cut), (Reach::Fewer, Reach::Same, true));
        assert_eq!(
            [15, 20].map(|at| look(at, 1, &dead)),
            [same, (Reach::Same, Reach::Same, false)]
        );
    }

    #[test]
    fn a_majority_of_the_voters_outweighs_any_number_of_spares() {
        // Node 1 reaches everybody, but voters 2 and 3 cannot connect to it or to the spares.
        let links = Connectivity(
            [
                (NodeId(1), contacts(&[2, 3, 4, 5], &[])),
                (NodeId(2), contacts(&[3], &[1, 4, 5])),
                (NodeId(3), contacts(&[2], &[1, 4, 5])),
            ]
            .into(),
        );
        for (leader, expected) in [
            (1, [Reach::Same, Reach::More, Reach::More]),
            (2, [Reach::Fewer, Reach::Same, Reach::Same]),
        ] {
            let (mut history, start) = (History::default(), runtime::now());
            let mut nodes = cluster("V V V s s").nodes;
            for seconds in [0, 5, 10] {
                history.advance(1, start + Duration::from_secs(seconds));
                history.note_links(&mut nodes, NodeId(leader), &links, STABLE_AFTER);
            }
            assert_eq!([0, 1, 2].map(|index| nodes[index].reach), expected);
        }
    }

    #[test]
    fn copies_count_only_on_healthy_nodes() {
        for (words, expected) in [
            ("sD! V V V", (0, 0)),
            ("sD! V V V?", (7, 0)),
            ("sD= V V", (0, 0)),
            ("sD= V V?", (7, 0)),
            ("sD= V? V?", (7, 7)),
        ] {
            let (mut nodes, mut topology) = (cluster(words).nodes, Topology::default());
            (topology.copies, topology.write_copies) = (3, 2);
            topology
                .nodes
                .extend(nodes.iter().map(|node| (node.id, Standing::default())));
            let group = BlobGroup {
                rules: vec![RuleId::DEFAULT],
                holders: topology.up(),
                held: BlobGroupRecord { blobs: 7, bytes: 7 },
            };
            count_needed(&mut nodes, topology, &[group]);
            assert_eq!(
                (nodes[0].needed_blobs, nodes[0].last_copies),
                expected,
                "{words}"
            );
        }
    }
}
