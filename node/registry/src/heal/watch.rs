//! The leader's eye on the others: who is silent for too long is down until it answers again. Whether it drains, too, is an
//! operator's affair.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::command::{Command, SetNodeState};
use metadata::ids::NodeId;
use metadata::query;

use crate::Registry;
use crate::failpoints::hit;

const JUST_NOW: Duration = Duration::from_secs(2);

/// When each node was last seen answering, in log time. Lives as long as this node leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Watch {
    answered_at: BTreeMap<NodeId, u64>,
    /// At the last look.
    silences: BTreeMap<NodeId, Duration>,
}

/// What the leader knows of a node at one look.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    pub(super) node: NodeId,
    pub(super) is_down: bool,
    /// Since when it is silent; `None` when it has not answered this leader yet.
    pub(super) silence: Option<Duration>,
}

impl Watch {
    /// Who is down from now on, and who is no more. A node counts as answering while its silence is shorter than
    /// `suspect_after`; a new leader starts to count anew, and time without a leader does not count: a restart of everything
    /// puts nobody down.
    pub(super) fn look(
        &mut self,
        nodes: &[Seen],
        now_ms: u64,
        suspect_after: Duration,
        down_after_ms: u64,
    ) -> Vec<(NodeId, bool)> {
        self.answered_at
            .retain(|node, _| nodes.iter().any(|seen| seen.node == *node));
        let mut changes = Vec::new();
        for seen in nodes {
            let short_silence = seen.silence.filter(|silence| *silence < suspect_after);
            let answered_at = self.answered_at.entry(seen.node).or_insert(now_ms);
            if let Some(silence) = short_silence {
                *answered_at = now_ms.saturating_sub(silence.as_secs() * 1_000);
            }
            let is_late = now_ms.saturating_sub(*answered_at) >= down_after_ms;
            // Autopilot may mark a node down before it is even suspect.
            let before = self.silences.get(&seen.node).copied();
            let has_answered =
                short_silence.is_some_and(|silence| silence < JUST_NOW || Some(silence) <= before);
            let is_down = if seen.is_down {
                !has_answered
            } else {
                short_silence.is_none() && is_late
            };
            if is_down != seen.is_down {
                changes.push((seen.node, is_down));
            }
        }
        self.silences = nodes
            .iter()
            .filter_map(|seen| Some((seen.node, seen.silence?)))
            .collect();
        changes
    }
}

impl Registry {
    /// One look at the others, while this node leads.
    pub(crate) async fn watch_nodes(self: &Arc<Self>) -> crate::Result<()> {
        if !self.log.is_leader() {
            let mut memory = self.heal.memory();
            memory.watch = Watch::default();
            memory.silent.clear();
            return Ok(());
        }
        let me = self.log.node_id();
        let seen = self.look(|view| Ok((query::nodes(view)?, query::time(view)?.0.0)));
        let (nodes, now_ms) = seen?.value;
        let nodes: Vec<Seen> = nodes
            .into_iter()
            .map(|known| Seen {
                node: known.node,
                is_down: known.state.is_down,
                // The leader answers itself.
                silence: match known.node == me {
                    true => Some(Duration::ZERO),
                    false => self.log.silence(known.node),
                },
            })
            .collect();
        let options = &self.options.get().heal;
        // Raft knows nothing of a node that has never responded to this leader, such as the one that it replaced.
        let ping_silence = |node| Some(self.peers.contact(node)?.silence());
        let changes = {
            let mut memory = self.heal.memory();
            memory.silent = nodes
                .iter()
                .filter_map(|seen| {
                    Some((seen.node, seen.silence.or_else(|| ping_silence(seen.node))?))
                })
                .filter(|(_, silence)| *silence >= options.suspect_after)
                .collect();
            memory
                .watch
                .look(&nodes, now_ms, options.suspect_after, options.down_after_ms)
        };
        let mut outcome = Ok(());
        for (node, is_down) in changes {
            tracing::warn!(peer = %node, is_down, "marking a node as down or as up again");
            let change = SetNodeState::down(node, is_down);
            let changed = match hit("node_state_before_propose") {
                Ok(()) => self.upkeep(Command::SetNodeState(change)).await,
                Err(error) => Err(error),
            };
            outcome = outcome.and(changed.map(drop));
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUSPECT: Duration = Duration::from_secs(30);
    const DOWN_MS: u64 = 600_000;

    fn look(watch: &mut Watch, is_down: bool, silence_s: Option<u64>, now_s: u64) -> Vec<bool> {
        let seen = Seen {
            node: NodeId(2),
            is_down,
            silence: silence_s.map(Duration::from_secs),
        };
        let changes = watch.look(&[seen], now_s * 1_000, SUSPECT, DOWN_MS);
        changes.into_iter().map(|(_, is_down)| is_down).collect()
    }

    #[test]
    fn a_node_is_down_after_the_delay_and_up_when_it_answers() {
        let mut watch = Watch::default();
        assert!(look(&mut watch, false, Some(1), 0).is_empty());
        assert!(look(&mut watch, false, Some(29), 29).is_empty());
        assert!(look(&mut watch, false, Some(599), 599).is_empty());
        assert_eq!(look(&mut watch, false, Some(600), 600), [true]);
        assert!(look(&mut watch, true, Some(700), 700).is_empty());
        assert_eq!(look(&mut watch, true, Some(1), 800), [false]);
        assert!(look(&mut watch, false, Some(1), 801).is_empty());
    }

    #[test]
    fn a_flapping_node_never_goes_down() {
        let mut watch = Watch::default();
        for turn in 0..20 {
            let now = turn * 60;
            assert!(look(&mut watch, false, Some(0), now).is_empty());
            assert!(look(&mut watch, false, Some(30), now + 30).is_empty());
        }
    }

    #[test]
    fn a_new_leader_counts_anew() {
        let mut watch = Watch::default();
        assert!(look(&mut watch, false, None, 5_000).is_empty());
        assert!(look(&mut watch, false, None, 5_599).is_empty());
        assert_eq!(look(&mut watch, false, None, 5_600), [true]);
    }
}
