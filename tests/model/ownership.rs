//! Two histories on one prefix: the original, and a rival that is a copy of its disk or an empty node that loads the journal.
//!
//! There are no clocks, so a rival may take a running owner for stopped. Without conditional writes the model makes the one
//! assumption of the design: a write of the owner object lands before its rival has finished settling.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

const BEATS_MAX: u8 = 3;
const KEPT: &str = "no acknowledged image is deleted";

/// Shortcuts that must be caught.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// The cluster ID is enough, as in version 0.2.0.
    NoHistory,
    /// A copy does not compare the end of the journal with its log.
    NoTailCheck,
    /// A push is acknowledged without reading the owner object again.
    BlindAcknowledgement,
    /// A new owner does not wait for a rival's unconditional write.
    NoSettling,
    /// Trash is deleted without a heartbeat in between.
    NoFreshBeat,
}

/// A node and the number of its heartbeat.
type Head = (usize, u8);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Lease {
    #[default]
    None,
    /// It has read this head, and its own write is under way.
    Writing(Head),
    Settling,
    Held,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    /// The last heartbeat of each node in its log.
    beats: [u8; 2],
    /// The images in its state. Each node pushes one, with its own number.
    images: BTreeSet<usize>,
    lease: Lease,
    is_empty: bool,
    /// Its last heartbeat when it found the rival's object.
    trashed_at: Option<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: Vec<Node>,
    head: Head,
    journal: BTreeSet<usize>,
    acknowledged: BTreeSet<usize>,
    deleted: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Copy,
    StartEmpty,
    Read,
    Write,
    Settle,
    Push,
    Ship,
    Acknowledge,
    Trash,
    Sweep,
}

struct Ownership {
    is_conditional: bool,
    mutant: Option<Mutant>,
}

impl Ownership {
    fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// The journal is read after the owner object is written, so it has all that was acknowledged.
    fn settle(&self, node: &mut Node, state: &State, me: usize) {
        if std::mem::take(&mut node.is_empty) {
            node.images.clone_from(&state.journal);
        }
        let checks_tail = !self.has(Mutant::NoTailCheck) && !self.has(Mutant::NoHistory);
        let is_owner =
            state.head.0 == me && (!checks_tail || state.journal.is_subset(&node.images));
        node.lease = if is_owner { Lease::Held } else { Lease::None };
    }
}

impl Model for Ownership {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        vec![State {
            nodes: vec![Node::default()],
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<(usize, Action)>) {
        use Action::{
            Acknowledge, Copy, Push, Read, Settle, Ship, StartEmpty, Sweep, Trash, Write,
        };
        for me in 0..state.nodes.len() {
            actions.extend(
                [
                    Copy,
                    StartEmpty,
                    Read,
                    Write,
                    Settle,
                    Push,
                    Ship,
                    Acknowledge,
                    Trash,
                    Sweep,
                ]
                .map(|action| (me, action)),
            );
        }
    }

    fn next_state(&self, before: &State, (me, action): (usize, Action)) -> Option<State> {
        let (mut state, mut node, rival) = (
            before.clone(),
            before.nodes[me].clone(),
            before.nodes.get(1 - me),
        );
        let is_own = self.has(Mutant::NoHistory) || node.beats[state.head.0] >= state.head.1;
        let may_be_overwritten = !self.is_conditional
            && rival.is_some_and(|rival| matches!(rival.lease, Lease::Writing(_)));
        match (action, node.lease) {
            (Action::Copy, _) if rival.is_none() => state.nodes.push(Node {
                lease: Lease::None,
                ..node.clone()
            }),
            (Action::StartEmpty, _) if rival.is_none() => state.nodes.push(Node {
                is_empty: true,
                ..Node::default()
            }),
            (Action::Read, Lease::None | Lease::Held)
                if (is_own || node.is_empty) && node.beats[me] < BEATS_MAX =>
            {
                node.beats[me] += 1;
                node.lease = Lease::Writing(state.head);
            }
            (Action::Write, Lease::Writing(read)) if self.is_conditional && read != state.head => {
                node.lease = Lease::None
            }
            (Action::Write, Lease::Writing(_)) => {
                (state.head, node.lease) = ((me, node.beats[me]), Lease::Settling)
            }
            (Action::Settle, Lease::Settling)
                if !may_be_overwritten || self.has(Mutant::NoSettling) =>
            {
                self.settle(&mut node, &state, me)
            }
            (Action::Push, _) if !node.is_empty => _ = node.images.insert(me),
            (Action::Ship, Lease::Held) if node.images.contains(&me) => {
                _ = state.journal.insert(me)
            }
            (Action::Acknowledge, Lease::Held)
                if state.journal.contains(&me)
                    && (state.head.0 == me || self.has(Mutant::BlindAcknowledgement)) =>
            {
                _ = state.acknowledged.insert(me)
            }
            (Action::Trash, _)
                if !node.is_empty
                    && rival?.images.contains(&(1 - me))
                    && !node.images.contains(&(1 - me)) =>
            {
                node.trashed_at = Some(node.beats[me])
            }
            (Action::Sweep, Lease::Held)
                if node.trashed_at? < node.beats[me] || self.has(Mutant::NoFreshBeat) =>
            {
                _ = state.deleted.insert(1 - me)
            }
            _ => return None,
        }
        state.nodes[me] = node;
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, state: &State| {
                state.acknowledged.is_disjoint(&state.deleted)
            }),
            Property::sometimes("a successor acknowledges too", |_, state: &State| {
                state.acknowledged.len() == 2
            }),
            Property::sometimes("the loser's objects are deleted", |_, state: &State| {
                !state.deleted.is_empty()
            }),
        ]
    }
}

#[test]
fn no_history_deletes_what_the_other_has_acknowledged() {
    for is_conditional in [true, false] {
        Ownership {
            is_conditional,
            mutant: None,
        }
        .checker()
        .spawn_bfs()
        .join()
        .assert_properties();
    }
}

#[test]
fn every_shortcut_loses_an_image() {
    for mutant in [
        Mutant::NoHistory,
        Mutant::NoTailCheck,
        Mutant::BlindAcknowledgement,
        Mutant::NoSettling,
        Mutant::NoFreshBeat,
    ] {
        let model = Ownership {
            is_conditional: mutant != Mutant::NoSettling,
            mutant: Some(mutant),
        };
        assert!(
            model.checker().spawn_bfs().join().discovery(KEPT).is_some(),
            "{mutant:?}"
        );
    }
}
