//! The one who breaks things: a seeded schedule of faults, each begun, held and healed.

mod autopilot;
mod bucket;
mod clock;
mod collection;
mod disk;
mod members;
mod network;
mod power;
mod process;
mod turns;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;

use crate::client::World;
use crate::cluster::Cluster;
use crate::outside::Outside;
use crate::report::{Check, Report};
use crate::wide::damage;
use ::tests::rng::Rng;
use turns::Turns;

/// A node that was killed replays its log; the machine may be busy.
const READY_TIME: Duration = Duration::from_secs(300);
/// Writes resume within 5 s of any fault that leaves a majority connected. That holds for the default election timeout
/// of 900 ms, and scales with [`ELECTION`].
const RESUME_TIME: Duration = ELECTION
    .saturating_mul(5_000)
    .checked_div(900)
    .expect("not zero");
/// How long a fault goes on at most until a write has succeeded in it: elections and disks are slow on a busy machine.
const WRITE_TIME: Duration = Duration::from_secs(120);
/// The longest a follower waits before it stands for election; the configuration of the nodes.
pub(crate) const ELECTION: Duration = Duration::from_millis(1600);

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Kind {
    /// SIGKILL of one node, the leader, or all.
    Kill,
    /// SIGKILL of the leader in the middle of a round of garbage collection.
    Collect,
    /// SIGSTOP for half to ten election timeouts, then SIGCONT.
    Pause,
    /// SIGSTOP of the leader until another one leads, again and again.
    Churn,
    /// SIGTERM and start, one node or one after the other.
    Restart,
    /// One node cut off, the leader cut off, one direction, or one pair.
    Partition,
    /// Links that are late or narrow.
    Slow,
    /// Links that reset their connections.
    Lossy,
    /// The wall clock jumps by years (libfaketime).
    Clock,
    /// A full disk on one node, the leader, or all (root, loop devices).
    Disk,
    /// A power cut of one node or all (root, loop devices).
    Power,
    /// A node alone on a copy of the disk of a running one, which is what a crash leaves (root, loop devices).
    Crash,
    /// A node leaves for good, alive or dead, and an empty one with another number takes its place.
    Members,
    /// The bucket resets its connections, or hangs (--wide).
    BucketDown,
    /// The bucket is far, narrow and lossy (--wide).
    BucketSlow,
    /// A bit flips in a layer and in an object of the metadata, on MinIO's disk (--wide).
    ObjectRot,
    /// Two such objects are deleted (--wide).
    ObjectLoss,
    /// The bucket's owner object and metadata go back in time (--wide).
    BucketRollback,
}

impl Kind {
    /// As the options name it.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Whether the nodes need file systems of their own.
    pub(crate) fn needs_disks(self) -> bool {
        matches!(self, Kind::Disk | Kind::Power | Kind::Crash)
    }

    pub(crate) fn needs_bucket(self) -> bool {
        matches!(
            self,
            Kind::BucketDown
                | Kind::BucketSlow
                | Kind::ObjectRot
                | Kind::ObjectLoss
                | Kind::BucketRollback
        )
    }

    /// Whether it may be made while another fault is.
    fn goes_beside(self, other: Kind) -> bool {
        match other {
            // A change of the members is what others are to meet.
            Kind::Members => self.is_of_the_network() || matches!(self, Kind::Kill | Kind::Pause),
            _ => self.is_of_the_network() && !other.is_of_the_network(),
        }
    }

    fn is_of_the_network(self) -> bool {
        matches!(self, Kind::Partition | Kind::Slow | Kind::Lossy)
    }
}

/// What a fault works on.
pub(crate) struct Stage<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) world: &'a World,
    pub(crate) report: Arc<Report>,
    pub(crate) outside: Option<&'a Outside>,
    turns: Turns,
    has_autopilot: bool,
    /// Whether the fault of the moment has no second one beside it.
    is_alone: AtomicBool,
}

impl<'a> Stage<'a> {
    /// Faults of these kinds will be made; with none the world stays whole.
    pub(crate) fn new(
        cluster: &'a Cluster,
        world: &'a World,
        report: Arc<Report>,
        kinds: &[Kind],
    ) -> Stage<'a> {
        Stage {
            cluster,
            world,
            report,
            turns: Turns::new(kinds),
            outside: None,
            has_autopilot: false,
            is_alone: AtomicBool::new(true),
        }
    }

    /// Makes faults until the world is over.
    pub(crate) fn run(&self) {
        let kinds = &self.turns.kinds;
        if kinds.is_empty() {
            return;
        }
        self.report.made(Check::Ready);
        let mut rng = Rng::new(self.world.seed, 0xFA17);
        self.rest(&mut rng, 2_000, 4_000);
        let mut round = 0;
        // The first rounds go through all kinds; before that the world is not over.
        let mut order = kinds.clone();
        for last in (1..order.len()).rev() {
            order.swap(last, rng.index(last + 1));
        }
        while !self.world.is_over() {
            let kind = match order.get(round) {
                Some(kind) => *kind,
                None => *rng.pick(kinds),
            };
            let beside = kinds.iter().filter(|other| other.goes_beside(kind));
            let beside: Vec<Kind> = beside.copied().collect();
            let chance = if kind == Kind::Members { 70 } else { 30 };
            let second = (!beside.is_empty() && rng.percent(chance)).then(|| *rng.pick(&beside));
            self.is_alone.store(second.is_none(), Ordering::SeqCst);
            let (mut one, mut other) = (Rng::new(rng.next(), 1), Rng::new(rng.next(), 2));
            std::thread::scope(|scope| {
                if let Some(second) = second {
                    scope.spawn(move || self.make(second, &mut other));
                }
                self.make(kind, &mut one);
            });
            self.turns.end_one();
            self.recover();
            self.rest(&mut rng, 1_000, 5_000);
            round += 1;
        }
        self.turns.judge(&self.report);
    }

    /// Whether some kind waits for its first turn.
    pub(crate) fn lacks_turns(&self) -> bool {
        self.turns.are_missing(self.world.started.elapsed())
    }

    fn make(&self, kind: Kind, rng: &mut Rng) {
        let started = Instant::now();
        let result = match kind {
            Kind::Kill => process::kill(self, rng),
            Kind::Collect => collection::kill_in_round(self, rng),
            Kind::Pause => process::pause(self, rng),
            Kind::Churn => process::churn(self, rng),
            Kind::Restart => process::restart(self, rng),
            Kind::Partition => network::partition(self, rng),
            Kind::Slow => network::slow(self, rng),
            Kind::Lossy => network::lossy(self, rng),
            Kind::Clock => clock::jump(self, rng),
            Kind::Disk => disk::fill(self, rng),
            Kind::Power => power::cut(self, rng),
            Kind::Crash => power::crash_image(self, rng),
            Kind::Members if self.has_autopilot => autopilot::lose_node(self, rng),
            Kind::Members => members::replace(self, rng),
            Kind::BucketDown => bucket::fail(self, rng),
            Kind::BucketSlow => bucket::slow(self, rng),
            Kind::ObjectRot => damage::damage(self, rng, true),
            Kind::ObjectLoss => damage::damage(self, rng, false),
            Kind::BucketRollback => damage::roll_back(self),
        };
        let at = self.world.started.elapsed().as_secs();
        match result {
            Ok(what) => {
                println!(
                    "{at:>6} s  {what} ({:.1} s)",
                    started.elapsed().as_secs_f64()
                );
                self.turns.count(kind);
            }
            Err(error) => self
                .report
                .found(Check::Nemesis, format!("at {at} s: {kind:?}: {error:#}")),
        }
    }

    /// Heals everything and waits until every node is ready. Deaths that a disk explains are forgiven.
    pub(crate) fn recover(&self) {
        let started = Instant::now();
        if let Err(error) = self.try_recover() {
            let at = self.world.started.elapsed().as_secs();
            self.report
                .found(Check::Ready, format!("at {at} s: {error:#}"));
            let _ = self.cluster.heal();
        }
        let took = started.elapsed();
        if took > Duration::from_secs(10) {
            println!("          ready again after {:.1} s", took.as_secs_f64());
        }
    }

    fn try_recover(&self) -> Result<()> {
        let deadline = Instant::now() + READY_TIME;
        loop {
            for node in &self.cluster.nodes {
                if node.is_running()
                    && let Err(died) = node.check_alive()
                    && !self.world.has_disk_trouble()
                {
                    self.cluster.heal()?;
                    return Err(died);
                }
            }
            self.cluster.heal()?;
            let ready = self.cluster.wait_ready(READY_TIME);
            // A node whose disk was full may take a while to end, and is started again then.
            let has_ended = self.cluster.nodes.iter().any(|node| !node.is_running());
            let is_explained = has_ended && self.world.has_disk_trouble();
            if ready.is_ok() || !is_explained || Instant::now() >= deadline {
                return ready;
            }
        }
    }

    /// Waits, but not longer than the run takes.
    pub(crate) fn hold(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end && !self.world.is_over() {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits while a majority of the nodes can reach each other: writes must never pause for [`RESUME_TIME`]. Returns their
    /// longest pause.
    pub(crate) fn hold_serving(&self, time: Duration) -> Duration {
        // A second fault may take the majority away.
        if !self.is_alone.load(Ordering::SeqCst) {
            return self.longest_silence(time);
        }
        // Long enough to tell a pause from a stop.
        let silence = self.longest_silence(time.max(RESUME_TIME + Duration::from_secs(1)));
        self.report.made(Check::Progress);
        if silence > RESUME_TIME {
            let at = self.world.started.elapsed().as_secs();
            let text = format!(
                "at {at} s: no write succeeded for {silence:.1?} although a majority was connected"
            );
            self.report.found(Check::Progress, text);
        }
        silence
    }

    /// Waits as `hold` does, and returns the longest time in which no write succeeded.
    fn longest_silence(&self, time: Duration) -> Duration {
        let done = || self.world.writes.load(Ordering::SeqCst);
        let end = Instant::now() + time;
        let (mut before, mut last, mut longest) = (done(), Instant::now(), Duration::ZERO);
        while Instant::now() < end && !self.world.is_over() {
            std::thread::sleep(Duration::from_millis(20));
            longest = longest.max(last.elapsed());
            let now = done();
            if now != before {
                (before, last) = (now, Instant::now());
            }
        }
        longest
    }

    /// Some writes must succeed while this goes on, unless it is cut short or another fault is made beside it. It is done
    /// again until one did.
    pub(crate) fn serving(&self, mut work: impl FnMut()) {
        let done = || self.world.writes.load(Ordering::SeqCst);
        let (before, started) = (done(), Instant::now());
        loop {
            work();
            if self.world.is_over() || !self.is_alone.load(Ordering::SeqCst) {
                return;
            }
            if done() != before || started.elapsed() >= WRITE_TIME {
                break;
            }
        }
        self.report.made(Check::Progress);
        if done() == before {
            let at = self.world.started.elapsed().as_secs();
            let time = started.elapsed().as_secs();
            let text = format!("at {at} s: not one write succeeded for {time} s");
            self.report.found(Check::Progress, text);
        }
    }

    /// How often each kind was made.
    pub(crate) fn summary(&self) -> String {
        self.turns.summary()
    }

    fn rest(&self, rng: &mut Rng, low_ms: u64, high_ms: u64) {
        self.hold(Duration::from_millis(rng.range(low_ms, high_ms)));
    }

    /// Any node.
    pub(crate) fn any(&self, rng: &mut Rng) -> u64 {
        rng.pick(&self.cluster.nodes).id
    }

    /// The leader, or any node when none says that it leads.
    pub(crate) fn leader(&self, rng: &mut Rng) -> u64 {
        self.cluster.leader().unwrap_or_else(|| self.any(rng))
    }

    /// Whom to hit: one, the leader or all, and how to call them.
    pub(crate) fn victims(&self, rng: &mut Rng) -> (String, Vec<u64>) {
        match rng.range(0, 10) {
            0..4 => {
                let node = self.any(rng);
                (format!("node {node}"), vec![node])
            }
            4..8 => {
                let node = self.leader(rng);
                (format!("leader {node}"), vec![node])
            }
            _ => {
                let all = self.cluster.nodes.iter().map(|node| node.id).collect();
                ("all nodes".to_owned(), all)
            }
        }
    }
}
