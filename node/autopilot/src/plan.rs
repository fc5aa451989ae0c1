//! Chooses the next membership change. The choice is a pure function of the leader's view of the cluster.

#[cfg(test)]
pub(crate) mod tests;
mod voters;

use std::collections::BTreeSet;
use std::fmt;

use metadata::ids::NodeId;
use metadata::profile::{BlobDuty, NodeProfile};
use proto::resource::AutopilotSettings;
pub(crate) use voters::has_spare;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    #[default]
    Stable,
    /// The node has caught up with the log, but too recently to count as stable.
    Stabilizing,
    /// The node is reachable, but it is behind on the log or has not registered.
    Lagging,
    Unreachable {
        seconds_left: u64,
    },
    Dead,
    /// A newer node responds at this node's address.
    Replaced,
}

impl Health {
    pub(crate) fn is_healthy(self) -> bool {
        matches!(self, Health::Stable | Health::Stabilizing)
    }

    pub(crate) fn is_reachable(self) -> bool {
        self.is_healthy() || self == Health::Lagging
    }

    fn is_gone(self) -> bool {
        matches!(self, Health::Dead | Health::Replaced)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Health::Stable => "stable",
            Health::Stabilizing => "stabilizing",
            Health::Lagging => "lagging",
            Health::Unreachable { .. } => "unreachable",
            Health::Dead => "dead",
            Health::Replaced => "replaced",
        }
    }
}

/// How well a node is connected, compared with the leader. A node that reaches a majority of the voters is better
/// connected than one that does not. If both or neither do, the node that reaches more voters and spares is
/// better connected. Better connectivity sorts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    /// The node stores blobs, and has been better connected than the leader for at least 10 seconds.
    More,
    #[default]
    Same,
    Fewer,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    pub(crate) profile: NodeProfile,
    pub(crate) health: Health,
    pub(crate) reach: Reach,
    /// True if the node reports a fault that would keep it from running the leader's background jobs.
    pub(crate) cannot_lead: bool,
    /// True if the node's pod has been told to stop. A vote would make the pod wait, until its grace period ends.
    pub(crate) is_terminating: bool,
    /// True if this node was seen alive less than `replace_after` ago. Either the leader reached the node itself, or a
    /// voter or spare reported that it had reached the node.
    pub(crate) is_heard: bool,
    pub(crate) is_voter: bool,
    pub(crate) is_draining: bool,
    /// True if the node is marked down or never registered. Its blob copies then do not count as replicas.
    pub(crate) is_down: bool,
    /// True if autopilot may drain this node. A drain must leave enough nodes to accept pushes, and must not lower the
    /// number of copies that a push waits for.
    pub(crate) can_drain: bool,
    /// True if the orchestrator is removing this node in a scale-down.
    pub(crate) is_leaving: bool,
    /// True if autopilot, rather than an operator, started draining this node.
    pub(crate) is_retired: bool,
    pub(crate) is_rebalanced: bool,
    /// For a draining node, the number of its blobs that have too few copies on other healthy nodes.
    pub(crate) needed_blobs: u64,
    /// The number of `needed_blobs` that have no copy on any healthy node.
    pub(crate) last_copies: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) settings: AutopilotSettings,
    pub(crate) leader: NodeId,
    pub(crate) nodes: Vec<Node>,
    /// True if the voters or the leader changed in the last few seconds. An operator's command may still be in
    /// progress.
    pub(crate) is_changing: bool,
    pub(crate) missing_copies: u64,
    /// True if the cluster must survive the loss of a region, so that voters must be spread across regions.
    pub(crate) spreads_votes: bool,
    /// True if no zone may have a majority of the votes. This applies from feature level 7.
    pub(crate) spreads_over_zones: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    SetVoters {
        from: BTreeSet<NodeId>,
        to: BTreeSet<NodeId>,
    },
    Transfer(NodeId),
    /// Marks a node down without waiting for `repair.down_after_ms`, so that lost blobs are reported and can be
    /// restored sooner.
    MarkDown(NodeId),
    Drain(NodeId),
    /// Stops draining a node and returns it to service.
    Reinstate(NodeId),
    Remove(NodeId),
    Rebalance(NodeId),
}

pub(crate) fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    Vec::from_iter(nodes.into_iter().map(NodeId::to_string)).join(", ")
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::SetVoters { from, to } => {
                write!(f, "change the voters from {} to {}", list(from), list(to))
            }
            Action::Transfer(node) => write!(f, "transfer leadership to node {node}"),
            Action::MarkDown(node) => write!(f, "mark node {node} down"),
            Action::Drain(node) => write!(f, "drain node {node}"),
            Action::Reinstate(node) => write!(f, "stop draining node {node}"),
            Action::Remove(node) => write!(f, "remove node {node}"),
            Action::Rebalance(node) => write!(f, "rebalance blobs onto node {node}"),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) action: Option<Action>,
    pub(crate) waiting: Vec<String>,
}

/// Returns how many more of these voters can fail without losing quorum. Returns `None` if they already lack a healthy
/// majority.
pub(crate) fn tolerance(voters: &[&Node]) -> Option<usize> {
    voters
        .iter()
        .filter(|node| node.health.is_healthy())
        .count()
        .checked_sub(voters.len() / 2 + 1)
}

impl Cluster {
    pub(crate) fn voters(&self) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.is_voter).collect()
    }

    /// Chooses the next action, giving priority to changes of the voters. If autopilot is disabled, only two things are
    /// still planned: handling an orchestrator's scale-down, and ending a drain that autopilot started, once the
    /// drained node is stable again.
    pub(crate) fn plan(&self) -> Plan {
        let mut waiting = Vec::new();
        if tolerance(&self.voters()).is_none() {
            waiting.push("a majority of the voters is not healthy".to_owned());
            return Plan {
                action: None,
                waiting,
            };
        }
        let mut action = voters::plan(self, &mut waiting);
        for node in &self.nodes {
            action = action.or(self.retire(node, &mut waiting));
        }
        if self.settings.enabled {
            waiting.extend(
                self.nodes
                    .iter()
                    .filter_map(|node| unsettled(node, self.is_changing)),
            );
            action = action
                .or(self.move_leader(&mut waiting))
                .or_else(|| self.rebalance());
        }
        Plan { action, waiting }
    }

    fn retire(&self, node: &Node, waiting: &mut Vec<String>) -> Option<Action> {
        let id = node.id;
        // Do not remove an edge for being offline: remote sites can be offline for days, and an edge only caches blobs.
        let is_offline_edge = node.profile.blobs == BlobDuty::Cache && node.health == Health::Dead;
        if !node.is_leaving && (!self.settings.enabled || !node.health.is_gone() || is_offline_edge)
        {
            return (node.is_retired && node.health == Health::Stable)
                .then_some(Action::Reinstate(id));
        } else if node.health.is_gone() && !node.is_down {
            return Some(Action::MarkDown(id));
        } else if node.health == Health::Dead && node.is_heard && !node.is_leaving {
            waiting.push(format!(
                "node {id} is cut off from the leader, but is not removed because other nodes can \
                 still reach it"
            ));
            return None;
        } else if node.is_voter {
            return None;
        }
        waiting.push(if !node.is_draining {
            if node.can_drain {
                return Some(Action::Drain(id));
            }
            format!(
                "node {id} cannot be drained: too few nodes would remain to store the copies that \
                 a push requires"
            )
        } else if node.last_copies > 0 && node.health.is_gone() {
            format!(
                "node {id} holds blobs that have no reachable copy ({} in total). Start a node \
                 that stores them, or recover them with `argosy salvage` or `clusterctl backup \
                 fill`. To accept their loss, run `clusterctl member remove {id} --force`",
                node.last_copies
            )
        } else if node.needed_blobs > 0 {
            format!(
                "node {id} will be removed once {} of its blobs have enough copies on other nodes",
                node.needed_blobs
            )
        } else if node.health.is_reachable() {
            format!("node {id} will be removed once it has stopped")
        } else {
            return Some(Action::Remove(id));
        });
        None
    }

    /// Returns a sort key for how suitable a node is as the leader. The lowest key is the best.
    fn leader_rank(&self, node: &Node) -> (bool, bool, Reach, bool) {
        let region = &self.settings.leader_region;
        (
            node.is_leaving || node.is_draining,
            node.profile.blobs != BlobDuty::Hold,
            node.reach,
            !region.is_empty() && node.profile.region != *region,
        )
    }

    fn move_leader(&self, waiting: &mut Vec<String>) -> Option<Action> {
        let leader = self.nodes.iter().find(|node| node.id == self.leader)?;
        let stable = self
            .voters()
            .into_iter()
            .filter(|node| node.health == Health::Stable && !node.cannot_lead);
        let best = stable.min_by_key(|node| self.leader_rank(node))?;
        let rank @ (.., is_elsewhere) = self.leader_rank(leader);
        if self.leader_rank(best) < rank {
            // If the cluster cannot tolerate another failure, an election could stall it. In that case, transfer
            // leadership only if the new leader is better connected. Also do not transfer just after the voters changed,
            // because another change may follow.
            let is_safe = tolerance(&self.voters()) > Some(0) || best.reach == Reach::More;
            return (!self.is_changing && is_safe).then_some(Action::Transfer(best.id));
        }
        waiting.extend(is_elsewhere.then(|| {
            format!(
                "cannot move leadership to the preferred region: no stable voter in region {} is \
                 suitable. The new leader must store blobs, must not be draining or leaving, and \
                 must be as well connected as the current leader",
                self.settings.leader_region
            )
        }));
        None
    }

    /// Returns an action that rebalances blobs onto a new node. It waits until repair has finished, because rebalancing
    /// skips under-replicated blobs.
    fn rebalance(&self) -> Option<Action> {
        let is_new = |node: &&Node| {
            node.profile.blobs == BlobDuty::Hold
                && node.health == Health::Stable
                && !(node.is_rebalanced || node.is_draining || node.is_leaving)
        };
        let node = self.nodes.iter().find(is_new)?;
        (self.missing_copies == 0 && !self.is_changing).then_some(Action::Rebalance(node.id))
    }
}

fn unsettled(node: &Node, is_changing: bool) -> Option<String> {
    let id = node.id;
    match node.health {
        _ if node.is_leaving || node.profile.blobs == BlobDuty::Cache => None,
        // Report nothing just after the leader or the voters change, because a new leader has not contacted every node
        // yet.
        Health::Unreachable { .. } if is_changing => None,
        Health::Unreachable { seconds_left } => Some(format!(
            "node {id} is unreachable, and will be treated as dead in {seconds_left} s"
        )),
        Health::Lagging => Some(format!("node {id} is catching up")),
        Health::Stabilizing if !node.is_voter => Some(format!(
            "node {id} is not stable yet, because it has only just caught up"
        )),
        _ => None,
    }
}
