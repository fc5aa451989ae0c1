//! The chaos run.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::checks::{content, fsck, logs, state, tags};
use crate::client::push::Stage as ImageStage;
use crate::client::{Client, World, verify};
use crate::cluster::{Cluster, Plan};
use crate::collection::{Collection, Pace};
use crate::history::History;
use crate::nemesis::{ELECTION, Kind, Stage};
use crate::outside::Outside;
use crate::proxy::Weather;
use crate::report::{Check, Report};
use crate::run::{self, Workspace};
use crate::secure;
use crate::wide::{self, Owed};

/// Clients at once: few enough that the order of operations on one tag can be searched.
const CLIENTS: usize = 8;
/// Debug builds on a busy machine.
const START_TIME: Duration = Duration::from_secs(300);
/// Seldom enough that a round has something to do when its leader is killed in it.
const PACE: Pace = Pace {
    grace_ms: 20_000,
    interval_ms: 5_000,
};

/// How to run it.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// How long faults are made; longer when not every kind had its turn by then. Reading everything back comes on top.
    #[arg(long, default_value_t = 3.0)]
    minutes: f64,
    /// What is done, and when; without it a new one is taken and printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Kinds of faults, separated by commas; without it all.
    #[arg(long, value_enum, value_delimiter = ',')]
    nemesis: Vec<Kind>,
    /// How many nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=5))]
    nodes: u64,
    /// First of 500 ports on loopback.
    #[arg(long, default_value_t = 26000)]
    port_base: u16,
    /// Where the data goes; a directory for temporary files otherwise.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Break something on purpose: the run succeeds when the check that has to see it does, and no other.
    #[arg(long, value_enum)]
    sabotage: Option<Sabotage>,
    /// Clients use TLS and log in.
    #[arg(long)]
    secure: bool,
    /// Add a bucket with its faults, an upstream, sync rules, imports, retention and releases.
    #[arg(long)]
    wide: bool,
    /// Turn autopilot on, and let it replace the nodes that `members` wipes or kills. Needs --nodes 4.
    #[arg(long)]
    autopilot: bool,
}

/// Ways to prove that the checks see something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sabotage {
    /// Reads may be stale (`registry.read_level = "local"`).
    StaleTags,
    /// The blob files of all nodes are removed before everything is read back.
    LoseBlobs,
    /// A file that no record knows is put among the blobs of a stopped node.
    StrayFile,
    /// The nodes keep no blob for a manifest that comes later.
    NoGrace,
}

impl Sabotage {
    /// Of what at least one has to fail, and what may fail with it.
    fn explains(self) -> (&'static [Check], &'static [Check]) {
        match self {
            // A node that lags may list what it saw last, and serve what was deleted since; it asks before a 404. Which
            // of the two a client meets while a node is cut off is chance.
            Sabotage::StaleTags => (&[Check::Tags, Check::Lists], &[Check::Deleted]),
            Sabotage::StrayFile => (&[Check::Settled], &[]),
            Sabotage::NoGrace => (&[Check::Rejections], &[]),
            Sabotage::LoseBlobs => (
                &[Check::Whole],
                &[
                    Check::Durable,
                    Check::Alive,
                    Check::Answers,
                    Check::Logs,
                    Check::Fsck,
                ],
            ),
        }
    }
}

impl Arguments {
    fn kinds(&self) -> Vec<Kind> {
        if self.nemesis.is_empty() {
            // Who replaces one node of two has no majority meanwhile.
            let kinds = Kind::value_variants().iter().copied();
            kinds
                .filter(|kind| self.nodes >= 3 || *kind != Kind::Members)
                .filter(|kind| self.wide || !kind.needs_bucket())
                .collect()
        } else {
            self.nemesis.clone()
        }
    }

    fn reproduce(&self, seed: u64) -> String {
        let sabotage = self.sabotage.and_then(|kind| kind.to_possible_value());
        let sabotage = sabotage.map_or_else(String::new, |kind| {
            format!(" --sabotage {}", kind.get_name())
        });
        let secure = if self.secure { " --secure" } else { "" };
        let wide = if self.wide { " --wide" } else { "" };
        let autopilot = if self.autopilot { " --autopilot" } else { "" };
        format!(
            "./tests/chaos --minutes {} --seed {seed} --nodes {} --nemesis {}{sabotage}{secure}{wide}{autopilot}",
            self.minutes,
            self.nodes,
            run::names(&self.kinds())
        )
    }

    fn settings(&self) -> String {
        let election_ms = ELECTION.as_millis();
        let level = match self.sabotage {
            Some(Sabotage::StaleTags) => "local",
            _ => "linearizable",
        };
        let pace = match self.sabotage {
            Some(Sabotage::NoGrace) => Pace {
                grace_ms: 0,
                interval_ms: 200,
            },
            _ => PACE,
        };
        // So that pulls read the bucket, and its garbage is really deleted.
        let wide = if self.wide {
            "cache_max_bytes = 8000000\ntrash_ttl_ms = 5000\n[retention]\ninterval_ms = 3000\n"
        } else {
            ""
        };
        // Frequent snapshots, and few entries behind them: most returning nodes need one.
        format!(
            "[raft]\nheartbeat_ms = 200\nelection_min_ms = {}\nelection_max_ms = {election_ms}\n\
             snapshot_entries = 500\nkeep_entries = 100\ntick_ms = 500\n\n\
             [limits]\nstop_notice_ms = 200\nrequest_deadline_ms = 8000\n\n\
             [storage]\ndirect_io_after_bytes = 1\n{wide}\n\
             [registry]\nread_level = \"{level}\"\n\n{}",
            election_ms / 2,
            pace.settings()
        )
    }
}

/// Runs it. False when something was found.
pub(crate) fn run(arguments: &Arguments) -> Result<bool> {
    let started = Instant::now();
    let kinds = arguments.kinds();
    let disk_bytes = run::require(&kinds)?;
    ensure!(arguments.minutes > 0.0, "--minutes must be more than 0");
    let seed = arguments.seed.unwrap_or_else(run::seed_of_today);
    let reproduce = arguments.reproduce(seed);
    println!("seed {seed}; {reproduce}");
    let workspace = Workspace::create(arguments.dir.as_deref())?;
    // It continues the section [cluster].
    let mut settings = format!("enroll = {}\n{}", arguments.autopilot, arguments.settings());
    if arguments.secure {
        settings += &secure::prepare(&workspace.path)?;
    }
    let outside = arguments
        .wide
        .then(|| Outside::start(&workspace.path, arguments.port_base, seed))
        .transpose()?;
    settings.extend(outside.as_ref().map(|outside| &*outside.settings));
    let cluster = Cluster::start(Plan {
        nodes: arguments.nodes,
        port_base: arguments.port_base,
        directory: workspace.path.clone(),
        disk_bytes,
        has_fake_clock: kinds.contains(&Kind::Clock),
        grows: false,
        settings,
        seed,
    })?;
    cluster.wait_ready(START_TIME)?;
    if arguments.secure {
        secure::require_logins(&cluster)?;
    }
    let report = Arc::new(Report::default());
    let nodes = cluster.nodes.iter().map(|node| (node.id, node.http));
    let mut world = World::new(
        nodes.collect(),
        History::create(&workspace.path.join("history.jsonl"))?,
        report.clone(),
        seed,
        Duration::from_secs_f64(arguments.minutes * 60.0),
        Collection::follow(&cluster),
    );
    // Who reads what may be old is promised nothing.
    if arguments.sabotage != Some(Sabotage::StaleTags) {
        world.grace_ms = PACE.grace_ms;
    }
    let mut stage = Stage::new(&cluster, &world, report.clone(), &kinds);
    stage.outside = outside.as_ref();
    if arguments.autopilot {
        stage.enable_autopilot()?;
    }
    let owed = work(&stage)?;
    settle(&stage, owed.as_ref(), arguments.sabotage)?;
    judge(&stage, disk_bytes.is_some(), arguments.sabotage)?;
    owed.iter().for_each(|owed| owed.check_restored(&stage));
    run::conclude(&stage, &reproduce);
    drop(outside);
    if let Some(sabotage) = arguments.sabotage {
        drop(cluster);
        world.history.close()?;
        std::fs::remove_dir_all(&workspace.path)?;
        let (wanted, explained) = sabotage.explains();
        return Ok(report.print_expected(wanted, explained));
    }
    run::finish(cluster, &world, &workspace, &report, started)
}

/// Clients and nemesis, until the time is over.
fn work(stage: &Stage<'_>) -> Result<Option<Owed>> {
    stage
        .outside
        .iter()
        .try_for_each(|outside| wide::set_up(stage.cluster, outside))?;
    let world = stage.world;
    // Once is enough, unless a blob of it is collected because the nodes are told to.
    let mut client = Client::new(CLIENTS, world);
    let is_prepared = (0..100).any(|_| client.prepare_tags());
    ensure!(
        is_prepared,
        "nothing could be pushed before the first fault"
    );
    let numbers = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let numbers = &numbers;
            scope.spawn(move || Client::new(number, world).mix(numbers));
        }
        for (number, node) in (CLIENTS + 1..).zip(&world.nodes) {
            scope.spawn(move || Client::new(number, world).write_through(*node));
        }
        scope.spawn(|| stage.run());
        let wide = stage.outside.map(|outside| {
            for node in &stage.cluster.nodes {
                scope.spawn(|| wide::watch_health(stage, node.id));
            }
            scope.spawn(|| wide::work(stage, outside))
        });
        run::wait(stage);
        wide.map(|work| work.join().ok().context("the wide workload panicked")?)
            .transpose()
    })
}

/// Ends every fault, and reads everything back.
fn settle(stage: &Stage<'_>, owed: Option<&Owed>, sabotage: Option<Sabotage>) -> Result<()> {
    stage.recover();
    // The world is not over for those who check it.
    let world = stage.world;
    world.stop.store(false, Ordering::Relaxed);
    if sabotage == Some(Sabotage::StaleTags) {
        read_behind(stage)?;
    }
    if sabotage == Some(Sabotage::NoGrace) {
        Client::new(5_001, world).push_after_collection()?;
    }
    state::check_alive(world, &stage.report);
    if let Some((owed, outside)) = owed.zip(stage.outside) {
        owed.check(stage, outside);
    }
    state::check_copies(stage.cluster, &stage.report);
    if sabotage == Some(Sabotage::LoseBlobs) {
        lose_blobs(stage)?;
    }
    verify::read_everything(world);
    state::check_equal(stage.cluster, &stage.report);
    state::check_descriptors(stage.cluster, &stage.report);
    if sabotage.is_none() {
        let (collection, report) = (&world.collection, &stage.report);
        collection.judge(PACE, 0, world.duration, report);
    }
    Ok(())
}

/// What a node that is cut off answers by itself is old when the tag was moved meanwhile. Faults alone lead a client there
/// only by chance.
fn read_behind(stage: &Stage<'_>) -> Result<()> {
    let (cluster, nodes) = (stage.cluster, &stage.world.nodes);
    // Without a follower the others go on at once.
    let leader = cluster.wait_leader()?;
    let far = nodes.iter().find(|node| node.0 == leader);
    let near = nodes.iter().find(|node| node.0 != leader);
    let (far, near) = far.zip(near).context("it takes two")?;
    let cut = Weather {
        is_cut: true,
        ..Weather::default()
    };
    let cut_off = || {
        for other in nodes {
            cluster.network.set(near.0, other.0, cut);
            cluster.network.set(other.0, near.0, cut);
        }
    };
    let has_read = Client::new(5_001, stage.world).read_behind(*near, *far, cut_off);
    cluster.network.heal();
    ensure!(has_read, "a tag could not be moved");
    Ok(())
}

/// Three blobs of images, which node 1 has, on every node. All of them would be read for minutes, again and again, before
/// that is said.
fn lose_blobs(stage: &Stage<'_>) -> Result<()> {
    let cluster = stage.cluster;
    let images = stage.world.images.lock();
    let images = images.unwrap_or_else(PoisonError::into_inner).clone();
    let kept = images
        .iter()
        .filter(|image| image.stage() == ImageStage::Acknowledged);
    let kept = kept.flat_map(|image| &image.blobs);
    let kept: BTreeSet<String> = kept
        .map(|blob| blob.digest.replace("sha256:", ""))
        .collect();
    let blobs = cluster.node(1).data.join("blobs");
    let mut lost = Vec::new();
    for directory in std::fs::read_dir(blobs.join("sha256"))? {
        for file in std::fs::read_dir(directory?.path())? {
            let file = file?;
            if kept.contains(&*file.file_name().to_string_lossy()) {
                lost.push(file.path().strip_prefix(&blobs)?.to_owned());
            }
        }
    }
    lost.truncate(3);
    ensure!(!lost.is_empty(), "node 1 has no blob to lose");
    for node in &cluster.nodes {
        for file in &lost {
            // A node may have no copy of it.
            let _ = std::fs::remove_file(node.data.join("blobs").join(file));
        }
    }
    Ok(())
}

/// Under a name that no blob has: all zeros are the digest of nothing known.
fn plant_stray_file(cluster: &Cluster) -> Result<()> {
    let name = "0".repeat(64);
    let directory = cluster.node(1).data.join("blobs/sha256").join(&name[..2]);
    std::fs::create_dir_all(&directory)?;
    Ok(std::fs::write(directory.join(name), b"nobody's")?)
}

/// Judges the history, and the directories of the stopped nodes.
fn judge(stage: &Stage<'_>, has_disk_faults: bool, sabotage: Option<Sabotage>) -> Result<()> {
    let report = &stage.report;
    report.made(Check::Answers);
    report.made(Check::Rejections);
    let operations = stage.world.history.operations();
    let images = stage.world.images.lock();
    let images = images.unwrap_or_else(PoisonError::into_inner).clone();
    content::check(&operations, report);
    content::check_whole(&images, &operations, report);
    tags::check(&operations, report);
    fsck::check_settled(stage.cluster, report, |cluster| match sabotage {
        Some(Sabotage::StrayFile) => plant_stray_file(cluster),
        _ => Ok(()),
    })?;
    fsck::check(stage.cluster, report)?;
    logs::check(stage.cluster, has_disk_faults, report)?;
    run::summarize(&operations);
    Ok(())
}
