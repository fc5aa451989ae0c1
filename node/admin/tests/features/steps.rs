//! What administrators, owners and their pipelines do.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::content::{IMAGES, KEYS, REPOSITORIES, TAGS};
use crate::unattended::ACCOUNTS;

const OPENING_PUSHES: usize = 4;
const STEPS: usize = 16;
const PATTERNS: [&str; 3] = ["shop/*", "prod/*", "*"];
/// An allowance that ended before the fixture's clock starts.
pub(crate) const EXPIRED: &str = "CVE-2026-1=2029-01-01";

/// The options of `webhook add --replace`.
#[derive(Clone, Debug)]
pub(crate) struct Hook {
    pub(crate) action: &'static str,
    pub(crate) format: &'static str,
    pub(crate) repositories: Option<&'static str>,
    pub(crate) has_header: bool,
}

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
    /// The scanner scans an image with its current database.
    ScanWithDatabase(&'static str, usize),
    /// The scanner gets a new database, which knows a vulnerability in this image.
    NewDatabase(usize),
    Apply(Actor, String),
    /// `imageset apply` replaces the set `deployed` with this image.
    Deploy(String),
    Disable(&'static str),
    Enable(&'static str),
    /// The administrator `robot:root` is removed.
    RemoveRoot,
    /// `robot:root` makes a token for `robot:ci`.
    MakeToken,
    /// The robot `ci` gets the role `push` on this pattern.
    GrantToCi(&'static str),
    Webhook(Hook),
    /// The resource at this position among those that the actor sees.
    Remove(Actor, usize),
    /// The administrator saves the output of `get`.
    Export,
    /// The administrator applies that file.
    Reapply,
    /// The administrator applies the file that `Export` saved, with `--prune`.
    Prune,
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

impl Step {
    pub(crate) fn changes_rules(&self) -> bool {
        matches!(
            self,
            Step::Apply(..) | Step::Deploy(_) | Step::Reapply | Step::Prune | Step::Remove(..)
        )
    }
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
        let exempt = [if self.one_in(6) {
            "user:signer"
        } else {
            "robot:signer"
        }];
        let (kind, mut entry) = match self.below(7) {
            0 => ("immutable", json!({ "tags": tags })),
            1 | 2 => (
                "retention",
                json!({ "tags": tags, "keep_last": self.below(2), "keep_tags": self.pick(&[None, None, Some("v1")]) }),
            ),
            3 => ("retention", json!({ "untagged": "1h" })),
            4 => (
                "scan",
                json!({ "block": "high", "exempt": exempt, "allow": self.pick(&[None, Some("CVE-2026-1=2099-01-01"), Some(EXPIRED)]), "every": self.pick(&[None, Some("1h")]) }),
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

    fn hook(&mut self) -> Step {
        Step::Webhook(Hook {
            action: self.pick(&["manifest.push", "tag.*", "grant.*", "scan.completed"]),
            format: self.pick(&["docker", "cloudevents"]),
            repositories: self.pick(&[None, None, Some("shop/*")]),
            has_header: self.one_in(2),
        })
    }

    fn account_step(&mut self) -> Step {
        match self.below(8) {
            0..=2 => Step::Disable(self.pick(&ACCOUNTS)),
            3 | 4 => Step::Enable(self.pick(&ACCOUNTS)),
            5 => Step::RemoveRoot,
            6 => Step::MakeToken,
            _ => Step::GrantToCi(self.pick(&PATTERNS)),
        }
    }

    /// Returns a few steps that concern the same object. Steps that are chosen independently would rarely occur in this
    /// order.
    fn episode(&mut self) -> Vec<Step> {
        let scan_rule = |more: Value| {
            let mut rule =
                json!({ "repositories": "prod/*", "block": "high", "exempt": "robot:signer" });
            rule.as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            Step::Apply(Actor::Admin, json!({ "scan": [rule] }).to_string())
        };
        let (image, tag) = (self.below(3), self.pick(&TAGS));
        match self.below(6) {
            0 => vec![Step::Export, self.account_step(), Step::Prune],
            1 => vec![Step::MakeToken, self.account_step(), self.account_step()],
            2 => vec![self.hook(), self.hook()],
            3 => vec![
                Step::Push("shop/web", tag, image),
                Step::Deploy(format!("shop/web:{tag}")),
                Step::Export,
                Step::Deploy(self.reference()),
                Step::Reapply,
            ],
            4 => vec![scan_rule(json!({ "allow": EXPIRED })), scan_rule(json!({}))],
            _ => vec![
                Step::Push("shop/web", tag, image),
                Step::ScanWithDatabase("shop/web", image),
                scan_rule(json!({})),
                Step::NewDatabase(self.pick(&[image, image, (image + 1) % 3])),
                Step::Release(
                    format!("shop/web:{tag}"),
                    format!("prod/api:{}", self.pick(&TAGS)),
                ),
            ],
        }
    }

    fn step(&mut self) -> Step {
        let repository = self.repository();
        let image = self.image();
        match self.below(47) {
            0..=2 => self.push(),
            3..=6 => Step::Sign {
                repository,
                image,
                key: self.below(2),
                is_referrer: self.one_in(2),
            },
            7 => Step::ScanWithDatabase(repository, image % 3),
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
            26 => Step::NewDatabase(image % 3),
            27 => Step::Prune,
            28 => Step::Deploy(self.reference()),
            29 => self.hook(),
            30..=32 => self.account_step(),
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
    let episode_at = dice.below(STEPS);
    for at in 0..STEPS {
        if at == episode_at {
            steps.extend(dice.episode());
        }
        steps.push(dice.step());
    }
    steps
}
