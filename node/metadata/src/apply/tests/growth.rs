//! Every command and query on skewed states of two sizes, with deleted keys that are never compacted.

mod commands;
mod queries;

use std::collections::BTreeSet;

use proto::resource::Quota;

use crate::apply::apply;
use crate::changes::Overlay;
use crate::command::*;
use crate::entry::Entry;
use crate::ids::{LogIndex, TicketId, Timestamp};
use crate::policy::Quotas;
use crate::profile::FEATURE_LEVEL;
use crate::response::Response;
use crate::testing::uncompacted::Uncompacted;
use crate::testing::{self, commit, digest, manifest, repository, tag};
use crate::view::MetadataView;
use crate::{query, resource};

const SIZES: [usize; 2] = [40, 400];

/// How the cost may differ between the sizes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Growth {
    /// Not at all.
    None,
    /// Only by the deleted keys behind a live one that it returns or removes, until a compaction.
    Page,
    /// With what it removes or returns.
    Linear,
}

/// What there is much of.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Skew {
    /// Images on one base layer, tags and referrers of one image, repositories with that layer.
    Live,
    /// The same, deleted and restorable.
    Deleted,
    /// The same, collected.
    Collected,
}

struct State {
    view: Uncompacted,
    size: usize,
}

fn entry(command: Command) -> Entry {
    Entry {
        request: None,
        proposed_at: Timestamp(1),
        subject: "somebody".to_owned(),
        command,
    }
}

fn delete(body: &str) -> DeleteManifest {
    DeleteManifest {
        repository: repository("a"),
        digest: digest(body),
    }
}

fn untag(name: &str) -> Command {
    Command::DeleteTag(DeleteTag {
        repository: repository("a"),
        tag: tag(name),
        precondition: Precondition::None,
    })
}

fn step(budget: u32) -> Command {
    Command::GcStep(GcStep {
        epoch: 0,
        limits: GcLimits {
            grace_ms: 0,
            condemn_delay_ms: 0,
            undelete_ms: 0,
        },
        budget,
    })
}

fn mount(name: &str) -> Command {
    Command::MountBlob(MountBlob {
        from: None,
        repository: repository(name),
        digest: digest("base"),
    })
}

impl State {
    /// The repository `a` has a quota, the images `popular` and `plain`, the deleted one `gone`, and the unused blob `loose`.
    fn new(size: usize, skew: Skew) -> State {
        let mut state = State::cluster(size);
        state.push_blob("base");
        state.push("popular", &["main"]);
        for n in 0..size {
            state.push(&format!("image {n}"), &[&format!("v{n}")]);
            state.run(Command::PutManifest(manifest(
                "a",
                "popular",
                &["base", "layer of popular"],
                &[&format!("t{n}")],
            )));
            let mut referrer = manifest("a", &format!("referrer {n}"), &["base"], &[]);
            referrer.facts.subject = Some(digest("popular"));
            state.run(Command::PutManifest(referrer));
            state.run(mount(&format!("other{n}")));
        }
        if skew != Skew::Live {
            for n in 0..size {
                state.run(untag(&format!("t{n}")));
                state.run(Command::DeleteManifest(delete(&format!("image {n}"))));
                state.run(Command::DeleteManifest(delete(&format!("referrer {n}"))));
            }
        }
        if skew == Skew::Collected {
            state.collect();
        }
        state.run(Command::Tick(Tick {
            previous_sequence: 0,
            elapsed_ms: 1,
        }));
        state.push("plain", &["plain"]);
        state.push("gone", &["gone"]);
        state.run(Command::DeleteManifest(delete("gone")));
        state.push_blob("loose");
        state
    }

    fn cluster(size: usize) -> State {
        let mut state = State {
            view: Uncompacted::default(),
            size,
        };
        state.run(testing::initialize(2, 1));
        (1..=4).for_each(|node| drop(state.run(testing::upgraded(node, FEATURE_LEVEL))));
        state.run(Command::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }));
        state.run(
            resource::put::<Quotas>(
                "a",
                Quota {
                    limit_bytes: 1 << 40,
                },
                None,
            )
            .unwrap(),
        );
        state
    }

    #[track_caller]
    fn run(&mut self, command: Command) -> Response {
        let (name, mut overlay) = (command.name(), Overlay::new(&self.view));
        let response = apply(
            &mut overlay,
            LogIndex(self.view.applied().0 + 1),
            &entry(command),
        )
        .unwrap();
        assert!(
            !matches!(response, Response::Rejected(_)),
            "{name}: {response:?}"
        );
        self.view.commit(overlay.into_changes());
        response
    }

    fn ticket(&mut self, kind: TicketKind) -> TicketId {
        match self.run(testing::open(kind, 1)) {
            Response::TicketsOpened { first, .. } => first,
            other => panic!("{other:?}"),
        }
    }

    fn push_blob(&mut self, content: &str) {
        let ticket = self.ticket(TicketKind::Upload);
        self.run(Command::CommitBlob(commit(
            ticket,
            "a",
            content,
            &[1, 2, 3],
        )));
    }

    fn push(&mut self, body: &str, tags: &[&str]) {
        let layer = format!("layer of {body}");
        self.push_blob(&layer);
        self.run(Command::PutManifest(manifest(
            "a",
            body,
            &["base", &layer],
            tags,
        )));
    }

    fn collect(&mut self) {
        while matches!(self.run(step(100)), Response::GcStepped(done) if done.is_more_due) {}
        let blobs = query::condemned_blobs(&self.view, 0, None, usize::MAX).unwrap();
        self.run(Command::DeleteBlobs(DeleteBlobs {
            epoch: 0,
            quarantine_ms: 0,
            blobs,
        }));
    }

    /// Of the second time: the first may step over deleted keys once, as their deletes have paid for.
    fn steps(&self, work: impl Fn(&dyn MetadataView) -> u64) -> u64 {
        work(&self.view);
        self.view.take_steps();
        work(&self.view) + self.view.take_steps()
    }
}

/// Describes a cost that grows more than it may.
fn excess(name: &str, growth: Growth, skew: Skew, [small, large]: [u64; 2]) -> Option<String> {
    let is_flat = growth == Growth::None || (growth == Growth::Page && skew == Skew::Live);
    let allowed = if is_flat {
        small + small / 4 + 8
    } else {
        small * 13
    };
    (large > allowed).then(|| format!("{name} on {skew:?}: {small} and {large} steps"))
}

/// What follows `start` on the lines that begin with it.
fn names<'t>(source: &'t str, start: &str) -> BTreeSet<&'t str> {
    let rests = source.lines().filter_map(|line| line.strip_prefix(start));
    let words = rests.filter_map(|rest| {
        rest.split(|c: char| !c.is_alphanumeric() && c != '_')
            .next()
    });
    words.filter(|word| !word.is_empty()).collect()
}

#[test]
fn no_command_and_no_query_grows_more_than_it_must() {
    let mut found = Vec::new();
    for skew in [Skew::Live, Skew::Deleted, Skew::Collected] {
        let mut states = SIZES.map(|size| State::new(size, skew));
        let [small, large] = states
            .each_mut()
            .map(|state| [commands::costs(state), queries::costs(state)].concat());
        for ((name, growth, small), (_, _, large)) in small.into_iter().zip(large) {
            found.extend(excess(&name, growth, skew, [small, large]));
        }
    }
    assert_eq!(found, [""; 0]);
}

#[test]
fn mass_changes_cost_in_proportion() {
    let mut found = Vec::new();
    for (name, skew, work) in commands::MASS_CHANGES {
        let costs = SIZES.map(|size| {
            let mut state = State::new(size, skew);
            state.view.take_steps();
            work(&mut state);
            state.view.take_steps()
        });
        assert!(costs[0] > SIZES[0] as u64, "{name} does nothing");
        found.extend(excess(name, Growth::Linear, skew, costs));
    }
    assert_eq!(found, [""; 0]);
}
