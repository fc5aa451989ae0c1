//! The steps of a sequence across the gap, and how they are drawn.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// `acme/agent` is also a name that the connected site pushes to.
pub(super) const PUBLIC: [&str; 2] = ["library/nginx", "acme/agent"];
pub(super) const PUSHED: [&str; 2] = ["shop/web", "acme/agent"];
pub(super) const TAGS: [&str; 2] = ["1", "2"];
pub(super) const SETS: [&str; 2] = ["shop", "blog"];
const LINES: [&str; 6] = [
    "nginx:1",
    "docker.io/library/nginx:2",
    "acme/agent:1",
    "docker.io/acme/agent:2",
    "shop/web:1",
    "shop/web:2",
];
const STEPS: usize = 16;

/// What an export selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Choice {
    Set(&'static str),
    /// `shop/*`.
    Pattern,
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A new image at Docker Hub.
    Publish(&'static str, &'static str),
    /// Adds the signature of an image at Docker Hub, or withdraws it.
    ToggleSignature(&'static str, &'static str),
    /// A new image at the connected site.
    Push(&'static str, &'static str),
    /// Of `shop/web` at the connected site.
    DeleteTag(&'static str),
    Apply(&'static str, Vec<&'static str>),
    Carry {
        choice: Choice,
        is_delta: bool,
        prunes: bool,
        is_lost: bool,
    },
    /// The far side gets an upstream of this name, unless it has one, and a set of its own.
    Deploy(&'static str, &'static str),
}

pub(super) fn draw(seed: u64) -> Vec<Step> {
    let random = &mut StdRng::seed_from_u64(seed);
    let mut steps = Vec::from_iter(SETS.map(|set| apply(random, set)));
    steps.extend((0..STEPS).map(|_| step(random)));
    steps
}

fn pick(random: &mut StdRng, items: &[&'static str]) -> &'static str {
    items.choose(random).unwrap()
}

fn apply(random: &mut StdRng, set: &'static str) -> Step {
    let count = random.random_range(1..4);
    Step::Apply(set, (0..count).map(|_| pick(random, &LINES)).collect())
}

fn step(random: &mut StdRng) -> Step {
    let (tag, set) = (pick(random, &TAGS), pick(random, &SETS));
    match random.random_range(0..18) {
        0..2 => Step::Publish(pick(random, &PUBLIC), tag),
        2 => Step::ToggleSignature(pick(random, &PUBLIC), tag),
        3..5 => Step::Push(pick(random, &PUSHED), tag),
        5 => Step::DeleteTag(tag),
        6..10 => apply(random, set),
        10 => Step::Deploy(
            pick(random, &["hub", "docker.io"]),
            pick(random, &LINES[..2]),
        ),
        kind => {
            let is_pattern = kind < 13;
            Step::Carry {
                choice: if is_pattern {
                    Choice::Pattern
                } else {
                    Choice::Set(set)
                },
                is_delta: random.random_bool(0.8),
                // Only a later full snapshot repeats the deletions of a pattern.
                prunes: is_pattern || random.random_bool(0.8),
                is_lost: random.random_bool(0.15),
            }
        }
    }
}
