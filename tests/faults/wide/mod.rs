//! The rest of the product under chaos: the cache, sync, imports, retention, releases, `health` and the journal.

pub(crate) mod damage;
mod images;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cluster::{Cluster, node};
use crate::nemesis::Stage;
use crate::outside::{Outside, Process};
use crate::report::Check;
use ::tests::rng::Rng;
use images::{Image, Registry};

const ROUND_PAUSE: Duration = Duration::from_secs(4);
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// Refusals in a row, each followed by a passing `health`.
const UNSEEN_REFUSALS_MAX: u32 = 10;
/// Longer than a job's longest back-off.
const SETTLE_TIME: Duration = Duration::from_secs(150);
const KEEP_LAST: u64 = 3;

fn must(cluster: &Cluster, words: &str) -> Result<String> {
    let (is_done, said) = cluster.ask(1, &Vec::from_iter(words.split(' ')));
    ensure!(is_done, "clusterctl {words}: {said}");
    Ok(said)
}

fn eventually<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < SETTLE_TIME => std::thread::sleep(PROBE_PAUSE),
            outcome => return outcome,
        }
    }
}

pub(crate) fn set_up(cluster: &Cluster, outside: &Outside) -> Result<()> {
    let url = format!("http://{}", outside.registry);
    eventually(|| Registry::open(outside.registry).push("source", &Image::new("source", 0)))?;
    for words in [
        format!("upstream add cached {url} --max-size 1MiB"),
        format!("sync add in --from {url} --repos source --prefix synced --every 20s"),
        format!("sync add out --to {url} --repos released*"),
        format!("retention add retained --keep-last {KEEP_LAST} --keep-tags *0"),
    ] {
        must(cluster, &words)?;
    }
    Ok(())
}

/// The images that the cluster owes, with their repositories.
#[derive(Default)]
pub(crate) struct Owed(Vec<(String, Image)>);

/// Uses each feature in turn until the faults end. Only what was acknowledged is owed.
pub(crate) fn work(stage: &Stage<'_>, outside: &Outside) -> Result<Owed> {
    let (cluster, source, mut rng) = (
        stage.cluster,
        Registry::open(outside.registry),
        Rng::new(stage.world.seed, 0x71DE),
    );
    let (mut owed, mut retained, mut number) = (Vec::new(), Vec::new(), 0);
    let release = cluster.plan.directory.join("release.json");
    while !stage.world.is_over() {
        number += 1;
        let (id, image) = (stage.any(&mut rng), Image::new("source", number));
        let node = Registry::node(cluster.node(id).http);
        source.push("source", &image)?;
        owed.extend(
            node.pull("cached/source", &image)
                .is_ok()
                .then(|| ("cached/source".to_owned(), image.clone())),
        );
        owed.push(("synced/source".to_owned(), image));
        let (name, image) = (format!("imported/{number}"), Image::new("imported", number));
        source.push(&name, &image)?;
        // An import that is cut off stops collection for ten minutes, and the run must see some first.
        if stage.world.started.elapsed() > stage.world.duration / 2
            && cluster
                .ask(
                    id,
                    &[
                        "import",
                        &outside.storage.to_string_lossy(),
                        "--repos",
                        &name,
                    ],
                )
                .0
        {
            owed.push((name, image));
        }
        let image = Image::new("retained", number);
        if node.push("retained", &image).is_ok() {
            retained.push(number);
            let tag = json!({ "source": format!("retained:v{number}"), "target": format!("released:v{number}") });
            std::fs::write(
                &release,
                json!({ "name": image.tag, "tag": [tag] }).to_string(),
            )?;
            if number % 3 == 1
                && cluster
                    .ask(id, &["release", "apply", &release.to_string_lossy()])
                    .0
            {
                owed.push(("released".to_owned(), image));
            }
        }
        stage.hold(ROUND_PAUSE);
    }
    retained.retain(|kept| kept % 10 == 0 || kept + KEEP_LAST > number);
    owed.extend(
        retained
            .into_iter()
            .map(|kept| ("retained".to_owned(), Image::new("retained", kept))),
    );
    Ok(Owed(owed))
}

/// Pushes through one node, and asks for the verdict after each refusal.
pub(crate) fn watch_health(stage: &Stage<'_>, id: u64) {
    let (node, mut unseen) = (Registry::node(stage.cluster.node(id).http), 0);
    while !stage.world.is_over() {
        match node.push_blob("probe", format!("{:?}", Instant::now()).as_bytes()) {
            Err(error)
                if stage
                    .cluster
                    .ask(id % stage.cluster.plan.nodes + 1, &["health"])
                    .0 =>
            {
                unseen += 1;
                if unseen == UNSEEN_REFUSALS_MAX {
                    stage.report.found(
                        Check::Health,
                        format!("health passes while node {id} refuses: {error}"),
                    );
                }
            }
            _ => unseen = 0,
        }
        stage.hold(PROBE_PAUSE);
    }
}

fn note(stage: &Stage<'_>, check: Check, outcome: Result<()>) {
    stage.report.made(check);
    if let Err(error) = outcome {
        stage.report.found(check, format!("{error:#}"));
    }
}

impl Owed {
    fn pull_from(&self, registry: Registry) -> Result<()> {
        self.0
            .iter()
            .try_for_each(|(repository, image)| registry.pull(repository, image))
    }

    /// After the faults. It removes the sync rules, so that the log comes to rest.
    pub(crate) fn check(&self, stage: &Stage<'_>, outside: &Outside) {
        note(stage, Check::Kept, self.check_kept(stage.cluster, outside));
        note(
            stage,
            Check::Health,
            eventually(|| must(stage.cluster, "health")).map(drop),
        );
        note(
            stage,
            Check::Kept,
            ["sync remove in", "sync remove out"]
                .into_iter()
                .try_for_each(|words| must(stage.cluster, words).map(drop)),
        );
    }

    fn check_kept(&self, cluster: &Cluster, outside: &Outside) -> Result<()> {
        for words in ["sync run in", "sync run out", "retention run"] {
            eventually(|| must(cluster, words))?;
        }
        for family in ["cached", "synced", "imported", "released", "retained"] {
            let count = self
                .0
                .iter()
                .filter(|(name, _)| name.starts_with(family))
                .count();
            ensure!(count > 0, "nothing was {family}");
            println!("{count} images {family}");
        }
        for node in cluster.nodes.iter().map(|node| Registry::node(node.http)) {
            self.pull_from(node)?;
            let left = node.numbers("retained")?;
            ensure!(
                left.iter().filter(|number| *number % 10 != 0).count() as u64 <= KEEP_LAST,
                "retention left {left:?}"
            );
            left.into_iter()
                .try_for_each(|number| node.pull("retained", &Image::new("retained", number)))?;
        }
        let mut released = self.0.iter().filter(|(name, _)| name == "released");
        released.try_for_each(|(name, image)| Registry::open(outside.registry).pull(name, image))
    }

    /// Once the nodes are stopped.
    pub(crate) fn check_restored(&self, stage: &Stage<'_>) {
        note(stage, Check::Restored, self.restore(stage.cluster));
    }

    fn restore(&self, cluster: &Cluster) -> Result<()> {
        let (plan, config) = (&cluster.plan, cluster.plan.directory.join("restored.toml"));
        let [http, grpc] =
            [460, 461].map(|offset| SocketAddr::from(([127, 0, 0, 1], plan.port_base + offset)));
        let (data, secret) = (plan.directory.join("restored"), plan.secret_file());
        let own = format!(
            "[node]\ndata_dir = {data:?}\n[http]\nlisten = \"{http}\"\n[grpc]\nlisten = \"{grpc}\"\n[cluster]\nsecret_file = {secret:?}\nwait_for_init = true\n"
        );
        std::fs::write(&config, own + &plan.settings)?;
        let _node = Process(node::command(&config, &plan.directory.join("restored.log"))?.spawn()?);
        eventually(|| {
            for words in [&["bucket", "restore"][..], &["check"]] {
                let output = cluster.clusterctl_at(grpc)?.args(words).output()?;
                ensure!(
                    output.status.success(),
                    "{words:?}: {}",
                    String::from_utf8_lossy(&output.stderr)
                );
            }
            self.pull_from(Registry::node(http))
        })
    }
}
