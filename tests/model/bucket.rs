//! Objects in a bucket: pushes of one blob race its collection and a sweeper that lags and whose deletes arrive late.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

const TICKETS: usize = 3;

/// Shortcuts that must be caught.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// The key is the digest alone.
    ReusedKey,
    /// The sweeper deletes whatever is not recorded.
    OpenTicketsSwept,
    /// It takes a ticket that it has not seen for closed.
    UnknownTicketsSwept,
    /// It reads the record first and the ticket from a later view.
    TwoViews,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Ticket {
    #[default]
    Unknown,
    Open,
    Closed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct View {
    tickets: [Ticket; TICKETS],
    recorded: Option<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// Every state that the log has had: a sweeper may see any of them.
    history: Vec<View>,
    written: BTreeSet<usize>,
    objects: BTreeSet<usize>,
    deletes: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Open(usize),
    Write(usize),
    Commit(usize),
    Expire(usize),
    Collect,
    Sweep(usize),
    Delete(usize),
}

struct Bucket(Option<Mutant>);

impl State {
    fn now(&self) -> View {
        self.history.last().copied().unwrap_or_default()
    }
}

impl Bucket {
    fn key(&self, ticket: usize) -> usize {
        if self.0 == Some(Mutant::ReusedKey) {
            0
        } else {
            ticket
        }
    }

    fn is_garbage(&self, state: &State, view: &View, ticket: usize) -> bool {
        let is_closed = match self.0 {
            Some(Mutant::OpenTicketsSwept) => view.tickets[ticket] != Ticket::Unknown,
            Some(Mutant::UnknownTicketsSwept) => view.tickets[ticket] != Ticket::Open,
            Some(Mutant::TwoViews) => state.now().tickets[ticket] == Ticket::Closed,
            _ => view.tickets[ticket] == Ticket::Closed,
        };
        is_closed && view.recorded.map(|recorded| self.key(recorded)) != Some(self.key(ticket))
    }
}

impl Model for Bucket {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            history: vec![View::default()],
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let now = state.now();
        actions.extend(
            now.tickets
                .iter()
                .position(|ticket| *ticket == Ticket::Unknown)
                .map(Action::Open),
        );
        actions.extend(now.recorded.map(|_| Action::Collect));
        actions.extend(state.deletes.iter().copied().map(Action::Delete));
        for ticket in (0..TICKETS).filter(|ticket| now.tickets[*ticket] != Ticket::Unknown) {
            // A write may land after its ticket has closed, and may be repeated.
            actions.push(Action::Write(ticket));
            if now.tickets[ticket] == Ticket::Open {
                actions.push(Action::Expire(ticket));
                actions.extend(state.written.get(&ticket).copied().map(Action::Commit));
            }
            if state.objects.contains(&self.key(ticket))
                && state
                    .history
                    .iter()
                    .any(|view| self.is_garbage(state, view, ticket))
            {
                actions.push(Action::Sweep(ticket));
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let (mut state, mut view) = (before.clone(), before.now());
        match action {
            Action::Open(ticket) => view.tickets[ticket] = Ticket::Open,
            Action::Write(ticket) => {
                state.written.insert(ticket);
                state.objects.insert(self.key(ticket));
            }
            Action::Commit(ticket) => {
                (view.tickets[ticket], view.recorded) = (Ticket::Closed, Some(ticket))
            }
            Action::Expire(ticket) => view.tickets[ticket] = Ticket::Closed,
            Action::Collect => view.recorded = None,
            Action::Sweep(ticket) => _ = state.deletes.insert(self.key(ticket)),
            Action::Delete(key) => {
                state.deletes.remove(&key);
                state.objects.remove(&key);
            }
        }
        if view != before.now() {
            state.history.push(view);
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "the recorded object exists",
                |model: &Bucket, state: &State| {
                    state
                        .now()
                        .recorded
                        .is_none_or(|ticket| state.objects.contains(&model.key(ticket)))
                },
            ),
            Property::sometimes(
                "a delete is under way while the blob is back",
                |_, state: &State| state.now().recorded.is_some() && !state.deletes.is_empty(),
            ),
        ]
    }
}

#[test]
fn no_delete_removes_a_recorded_object() {
    Bucket(None)
        .checker()
        .spawn_dfs()
        .join()
        .assert_properties();
}

#[test]
fn every_shortcut_loses_an_object() {
    for mutant in [
        Mutant::ReusedKey,
        Mutant::OpenTicketsSwept,
        Mutant::UnknownTicketsSwept,
        Mutant::TwoViews,
    ] {
        let checker = Bucket(Some(mutant)).checker().spawn_bfs().join();
        assert!(
            checker.discovery("the recorded object exists").is_some(),
            "{mutant:?}"
        );
    }
}
