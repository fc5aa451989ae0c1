//! Edits files, runs commands, and restarts, replaces and elects holders at random.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::world::World;

/// One key, with its default and two other values.
#[derive(Clone, Copy, Debug)]
struct Key(&'static str, [&'static str; 3]);

const BACKUP: Key = Key("backup.to", ["", "/a", "/b"]);
const GC: Key = Key("gc.step_budget", ["500", "100", "900"]);
const REQUEST: Key = Key("auth.requests_per_second", ["0", "1", "2"]);

/// The position of a value among the key's three, or `None` for a file that omits the key.
type Given = Option<usize>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Restart(usize, Given),
    RollOut(Given),
    Stop(usize),
    Join(Given),
    Replace(usize),
    Remove(usize),
    Set(usize),
    Unset,
    Lead(usize),
}

fn given() -> impl Strategy<Value = Given> {
    proptest::option::weighted(0.6, 0..3_usize)
}

fn step() -> impl Strategy<Value = Step> {
    let holder = || 0..12_usize;
    prop_oneof![
        3 => (holder(), given()).prop_map(|(at, given)| Step::Restart(at, given)),
        2 => given().prop_map(Step::RollOut),
        1 => holder().prop_map(Step::Stop),
        1 => given().prop_map(Step::Join),
        2 => holder().prop_map(Step::Replace),
        1 => holder().prop_map(Step::Remove),
        2 => (0..3_usize).prop_map(Step::Set),
        1 => Just(Step::Unset),
        1 => holder().prop_map(Step::Lead),
    ]
}

struct Run {
    key: Key,
    world: World,
    /// The file that a new holder gets: the chart's, or an empty one.
    plain: String,
    is_chart: bool,
    commanded: &'static str,
}

impl Key {
    fn file(self, given: Given) -> String {
        let line = |at: usize| match self.1[at] {
            number if number.parse::<u64>().is_ok() => format!("{} = {number}", self.0),
            text => format!("{} = '{text}'", self.0),
        };
        given.map(line).unwrap_or_default()
    }

    fn given_by(self, file: &str) -> Option<&'static str> {
        (0..3).find_map(|at| (self.file(Some(at)) == file).then_some(self.1[at]))
    }
}

impl Run {
    async fn inherited(&self) -> String {
        let mut listed = self.world.list().await.into_iter();
        listed.find(|one| one.key == self.key.0).unwrap().value
    }

    fn in_force(&self) -> Vec<String> {
        let running = self.world.running();
        running.map(|holder| holder.value(self.key.0)).collect()
    }

    #[track_caller]
    fn assert_everywhere(&self, value: &str) {
        let values = self.in_force();
        assert!(
            values.iter().all(|one| one == value),
            "{values:?}, not {value}"
        );
    }

    /// Returns the value that all holders' files give, if they agree.
    fn agreed(&self) -> Option<&'static str> {
        let holders = &self.world.holders;
        let is_agreed = holders.iter().all(|one| one.file == holders[0].file);
        self.key.given_by(&holders[0].file).filter(|_| is_agreed)
    }

    fn has_spare(&self, position: usize) -> bool {
        let id = self.world.holders[position].id;
        self.world.running().any(|other| other.id != id)
    }

    /// Restarts one holder after the other with the same file, as Helm does.
    async fn roll_out(&mut self, given: Given) {
        let (file, agreed) = (self.key.file(given), self.agreed());
        let is_backup = self.key.0 == BACKUP.0;
        for position in 0..self.world.holders.len() {
            // A stalled rollout changes nothing for the holders that it has not reached.
            if let Some(agreed) = agreed.filter(|_| !is_backup) {
                assert_eq!(self.inherited().await, agreed);
            }
            self.world.restart(position, &file).await;
        }
        if given.is_none() && (self.is_chart || (agreed.is_some() && !is_backup)) {
            self.assert_everywhere(self.commanded);
        }
        if self.is_chart {
            self.plain = file;
        }
    }

    async fn command(&mut self, value: Given) {
        let (Key(name, values), world) = (self.key, &self.world);
        let given = Vec::from_iter(
            world
                .running()
                .filter_map(|one| self.key.given_by(&one.file)),
        );
        let wanted = values[value.unwrap_or(0)];
        if value.is_none() {
            world.unset(name).await.unwrap();
            self.commanded = wanted;
        } else {
            let is_allowed = name != BACKUP.0 && given.iter().all(|one| *one == wanted);
            assert_eq!(world.set(name, wanted).await.is_ok(), is_allowed);
            if !is_allowed {
                return;
            }
            self.commanded = wanted;
        }
        if name != BACKUP.0 && (value.is_some() || given.is_empty()) {
            self.assert_everywhere(wanted);
        }
    }

    async fn take(&mut self, step: Step) {
        let (count, before) = (self.world.holders.len(), self.inherited().await);
        let is_uncontested = (self.world.holders.iter()).all(|one| {
            self.key
                .given_by(&one.file)
                .is_none_or(|given| given == before)
        });
        let mut keeps = false;
        match step {
            Step::Restart(at, given) => {
                let file = if self.is_chart {
                    self.plain.clone()
                } else {
                    self.key.file(given)
                };
                keeps = file == self.world.holders[at % count].file;
                self.world.restart(at % count, &file).await;
            }
            Step::RollOut(given) => self.roll_out(given).await,
            Step::Stop(at) if self.has_spare(at % count) => {
                keeps = true;
                self.world.stop(at % count).await;
            }
            Step::Join(given) if count < 4 => {
                let file = if self.is_chart {
                    self.plain.clone()
                } else {
                    self.key.file(given)
                };
                keeps = self.key.0 != BACKUP.0 || file == self.plain;
                self.world.join(&file).await;
            }
            Step::Replace(at) => {
                keeps = is_uncontested;
                self.world.join(&self.plain).await;
                self.world.remove(at % count).await;
            }
            Step::Remove(at) if self.has_spare(at % count) => self.world.remove(at % count).await,
            Step::Set(value) => self.command(Some(value)).await,
            Step::Unset => self.command(None).await,
            Step::Lead(at) => {
                keeps = true;
                self.world.lead(at).await;
            }
            Step::Stop(_) | Step::Join(_) | Step::Remove(_) => {}
        }
        if keeps {
            assert_eq!(self.inherited().await, before, "{step:?}");
        }
    }

    /// Checks what must hold after every step.
    async fn check(&self) {
        let (inherited, applied) = (self.inherited().await, self.world.applied());
        for holder in self.world.running() {
            let own = self.key.given_by(&holder.file);
            let overriding = own.filter(|_| self.key.0 == REQUEST.0);
            assert_eq!(holder.value(self.key.0), overriding.unwrap_or(&inherited));
            let names_store = self.key.0 == BACKUP.0 && own.is_some_and(|to| !to.is_empty());
            assert!(!names_store || !inherited.is_empty());
        }
        self.agreed().inspect(|value| self.assert_everywhere(value));
        self.world.lead(1).await;
        assert_eq!(self.world.applied(), applied, "an idle cluster writes");
    }
}

proptest! {
    #![proptest_config(Config { cases: 96, rng_seed: RngSeed::Fixed(115), ..Config::default() })]

    #[test]
    fn the_value_in_force_never_depends_on_the_leader_or_the_order_of_restarts(
        key in proptest::sample::select(&[BACKUP, GC, REQUEST][..]),
        is_chart in proptest::bool::weighted(0.25),
        first in vec(given(), 1..4),
        steps in vec(step(), 1..16),
    ) {
        let files = Vec::from_iter(first.iter().map(|one| key.file(if is_chart { first[0] } else { *one })));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let world = World::of(&Vec::from_iter(files.iter().map(String::as_str)), is_chart, 0).await;
            let plain = key.file(first[0].filter(|_| is_chart));
            let mut run = Run { key, world, plain, is_chart, commanded: key.1[0] };
            run.check().await;
            for step in steps {
                run.take(step).await;
                run.check().await;
            }
        });
    }
}
