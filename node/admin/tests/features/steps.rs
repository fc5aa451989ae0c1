//! What administrators, owners and their pipelines do.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::content::{IMAGES, KEYS, REPOSITORIES, TAGS};

const OPENING_PUSHES: usize = 4;
const STEPS: usize = 16;
const PATTERNS: [&str; 3] = ["shop/*", "prod/*", "*"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Actor {
    Admin,
    /// Of `shop/*`.
    Owner,
}

/// Each has a repository. A number is a position in [`IMAGES`].
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Push(&'static str, &'static str, usize),
    Sign {
        repository: &'static str,
        image: usize,
        key: usize,
        is_referrer: bool,
    },
    /// The scanner stores a result.
    Scan {
        repository: &'static str,
        image: usize,
        is_vulnerable: bool,
    },
    Apply(Actor, String),
    /// The resource at this position among those that the actor sees.
    Remove(Actor, usize),
    /// The administrator saves the output of `get`.
    Export,
    /// The administrator applies that file.
    Reapply,
    Release(String, String),
    /// Of the last release.
    RollBack,
    DeleteTag(&'static str, String),
    DeleteImage(&'static str, usize),
    DeleteReferrer(&'static str, usize),
    Restore(&'static str, usize),
    RestoreTag(&'static str, &'static str),
    DeleteUntagged,
    /// To the time before the first wait.
    Rewind,
    Retain(Actor),
    Collect,
    /// Two hours pass.
    Wait,
}

struct Dice(StdRng);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn repository(&mut self) -> &'static str {
        REPOSITORIES[usize::from(self.one_in(3))]
    }

    fn image(&mut self) -> usize {
        self.below(IMAGES.len())
    }

    fn actor(&mut self) -> Actor {
        self.pick(&[Actor::Admin, Actor::Owner])
    }

    fn tagged(&mut self) -> String {
        format!("{}:{}", self.repository(), self.pick(&TAGS))
    }

    fn reference(&mut self) -> String {
        if self.one_in(2) {
            self.tagged()
        } else {
            format!("{}@{}", self.repository(), IMAGES[self.image()].digest)
        }
    }

    fn push(&mut self) -> Step {
        Step::Push(self.repository(), self.pick(&TAGS), self.image())
    }

    fn rule(&mut self, actor: Actor) -> (&'static str, Value) {
        let repositories = match actor {
            Actor::Admin => self.pick(&PATTERNS),
            Actor::Owner => PATTERNS[0],
        };
        let tags = self.pick(&["*", "v*", "live"]);
        let exempt = ["robot:signer"];
        let (kind, mut entry) = match self.below(7) {
            0 => ("immutable", json!({ "tags": tags })),
            1 | 2 => (
                "retention",
                json!({ "tags": tags, "keep_last": self.below(2), "keep_tags": self.pick(&[None, None, Some("v1")]) }),
            ),
            3 => ("retention", json!({ "untagged": "1h" })),
            4 => (
                "scan",
                json!({ "block": "high", "exempt": exempt, "allow": self.pick(&[None, Some("CVE-1=2099-01-01")]), "every": self.pick(&[None, Some("24h")]) }),
            ),
            _ => {
                let keys = self.pick(&[&[0][..], &[1], &[0, 1]]).iter();
                let keys = String::from_iter(keys.map(|key| KEYS[*key].public().to_pem()));
                let entry = json!({ "keys": keys, "required": true, "exempt": exempt });
                ("signature", entry)
            }
        };
        entry["repositories"] = repositories.into();
        (kind, entry)
    }

    fn set(&mut self, actor: Actor) -> Value {
        let name = match actor {
            Actor::Admin => "deployed",
            Actor::Owner => "shop.deployed",
        };
        let host = if self.one_in(8) {
            "lb.example.com/"
        } else {
            ""
        };
        let images = (0..=self.below(2)).map(|_| format!("{host}{}", self.reference()));
        json!({ "name": name, "images": Vec::from_iter(images) })
    }

    /// What only administrators may apply.
    fn access_or_quota(&mut self) -> (&'static str, Value) {
        match self.below(7) {
            0 | 1 => (
                "quota",
                json!({ "repositories": self.pick(&PATTERNS), "limit": self.pick(&["1002B", "2500B", "1GB"]) }),
            ),
            2 => (
                "robot",
                json!({ "name": "deploy", "team": self.pick(&[Some("shop/*"), Some("shop/*"), None]) }),
            ),
            3 => (
                "membership",
                json!({ "member": self.pick(&["robot:deploy", "robot:bob"]), "group": "ops" }),
            ),
            4 => (
                "grant",
                json!({ "subject": self.pick(&["robot:bob", "group:ops"]), "role": "owner", "repositories": "shop/*" }),
            ),
            _ => (
                "grant",
                json!({
                    "subject": self.pick(&["robot:deploy", "robot:deploy", "group:ops", "anonymous"]),
                    "role": self.pick(&["pull", "create", "maintain"]),
                    "repositories": self.pick(&PATTERNS),
                }),
            ),
        }
    }

    fn document(&mut self) -> Step {
        let actor = self.actor();
        let mut document = json!({});
        for _ in 0..=usize::from(self.one_in(4)) {
            let (kind, mut entry) = match self.below(6) {
                0 | 1 if actor == Actor::Admin => self.access_or_quota(),
                0 | 2 => ("imageset", self.set(actor)),
                _ => self.rule(actor),
            };
            let fields = entry.as_object_mut().unwrap();
            fields.retain(|_, value| !value.is_null());
            document[kind] = json!([entry]);
        }
        Step::Apply(actor, document.to_string())
    }

    fn step(&mut self) -> Step {
        let repository = self.repository();
        let image = self.image();
        match self.below(40) {
            0..=2 => self.push(),
            3..=6 => Step::Sign {
                repository,
                image,
                key: self.below(2),
                is_referrer: self.one_in(2),
            },
            7 => Step::Scan {
                repository,
                image: image % 3,
                is_vulnerable: self.one_in(2),
            },
            8 | 9 => Step::Remove(self.actor(), self.below(100)),
            10 => Step::Export,
            11 => Step::Reapply,
            12 | 13 => Step::Release(self.reference(), self.tagged()),
            14 => Step::RollBack,
            15 if self.one_in(2) => Step::DeleteTag(repository, self.pick(&TAGS).to_owned()),
            15 => {
                let tag = oci::Tag::attached(&IMAGES[image].digest, "sig");
                Step::DeleteTag(repository, tag.to_string())
            }
            16 => Step::DeleteImage(repository, image),
            17 if self.one_in(2) => Step::DeleteReferrer(repository, image),
            17 => Step::Restore(repository, image),
            18 | 19 => Step::Retain(self.actor()),
            20 => Step::Collect,
            21 | 22 => Step::Wait,
            23 => Step::RestoreTag(repository, self.pick(&TAGS)),
            24 => Step::DeleteUntagged,
            25 => Step::Rewind,
            _ => self.document(),
        }
    }
}

/// A few pushes, often signed, and then anything.
pub(crate) fn draw(seed: u64) -> Vec<Step> {
    let mut dice = Dice(StdRng::seed_from_u64(seed));
    let mut steps = Vec::new();
    let signs = dice.one_in(2);
    for _ in 0..OPENING_PUSHES {
        let push = dice.push();
        steps.push(push.clone());
        if signs && let Step::Push(repository, _, image) = push {
            steps.push(Step::Sign {
                repository,
                image,
                key: usize::from(dice.one_in(3)),
                is_referrer: dice.one_in(2),
            });
        }
    }
    steps.extend((0..STEPS).map(|_| dice.step()));
    steps
}
