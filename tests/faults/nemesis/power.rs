//! Power cuts, and what a crash at any moment would leave.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use proto::admin::StatusReply;

use super::Stage;
use crate::checks::fsck;
use crate::cluster::disk::Disk;
use crate::cluster::node;
use ::tests::rng::Rng;

/// How long a node on a crash image is watched after it answers.
const WATCHED: Duration = Duration::from_secs(2);
const ANSWER_TIME: Duration = Duration::from_secs(180);

pub(super) fn cut(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let (name, victims) = if rng.percent(40) {
        let all = stage.cluster.nodes.iter().map(|node| node.id).collect();
        ("all nodes".to_owned(), all)
    } else {
        stage.victims(rng)
    };
    let disk = |id: u64| stage.cluster.node(id).disk.as_ref().context("no disk");
    stage.world.begin_disk_trouble();
    let results: Vec<Result<()>> = std::thread::scope(|scope| {
        let cut = |id: u64| stage.cluster.node(id).cut_power();
        let cuts: Vec<_> = victims
            .iter()
            .map(|id| scope.spawn(move || cut(*id)))
            .collect();
        cuts.into_iter()
            .map(|cut| {
                cut.join()
                    .unwrap_or_else(|_| Err(anyhow::anyhow!("panicked")))
            })
            .collect()
    });
    results.into_iter().collect::<Result<()>>()?;
    for id in &victims {
        disk(*id)?.power_on()?;
    }
    stage.world.leave_disk_trouble();
    stage.hold(Duration::from_millis(*rng.pick(&[0, 1_000, 5_000])));
    for id in &victims {
        stage.cluster.node(*id).start()?;
    }
    Ok(format!("power cut of {name}"))
}

/// Cuts the power of a running node, copies its image, and starts a node on the copy, alone.
pub(super) fn crash_image(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let id = stage.any(rng);
    let directory = stage.cluster.plan.directory.join("crash");
    fs::create_dir_all(&directory)?;
    let victim = stage.cluster.node(id);
    let disk = victim.disk.as_ref().context("no disk")?;
    // A copy takes time. Nobody may write meanwhile, the kernel included, or the copy is of no moment at all.
    stage.world.begin_disk_trouble();
    victim.cut_power()?;
    let copied = disk.copy(&directory.join("image"), &directory.join("mount"));
    disk.power_on()?;
    stage.world.leave_disk_trouble();
    victim.start()?;
    let copy = copied?;
    let watched = watch(stage, id, &directory, &copy);
    copy.unmount()?;
    fs::remove_dir_all(&directory)?;
    let index = watched?;
    Ok(format!("crash image of node {id} starts at index {index}"))
}

/// What a node says of itself. Not its first answer: consensus reports the end of its log only a moment after it opened.
fn last_status(stage: &Stage<'_>, grpc: SocketAddr) -> Option<StatusReply> {
    let deadline = Instant::now() + ANSWER_TIME;
    loop {
        let status = stage.cluster.status_at(grpc);
        let has_read = |status: &StatusReply| status.applied_index <= status.last_log_index;
        if status.as_ref().is_some_and(has_read) || Instant::now() > deadline {
            return status;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Starts a node on the copy, checks what it says of itself, and ends it. Returns its applied index.
fn watch(stage: &Stage<'_>, id: u64, directory: &Path, copy: &Disk) -> Result<u64> {
    let data = copy.mount_point().join("data");
    fsck::check_directories(&[&data], &stage.report)?;
    let (text, grpc) = stage.cluster.configuration_alone(id, &data);
    let config = directory.join("config.toml");
    fs::write(&config, text)?;
    let log = directory.join("log");
    let mut child = node::command(&config, &log)?.spawn()?;
    let said = || {
        let lines = fs::read_to_string(&log).unwrap_or_default();
        let from = lines.len().saturating_sub(2_000);
        lines.get(from..).unwrap_or("").to_owned()
    };
    let started = Instant::now();
    let answers = loop {
        if let Some(status) = child.try_wait()? {
            anyhow::bail!(
                "the node on a crash image of node {id} ended with {status}:\n{}",
                said()
            );
        }
        if stage.cluster.status_at(grpc).is_some() {
            break true;
        }
        if started.elapsed() > ANSWER_TIME {
            break false;
        }
        std::thread::sleep(Duration::from_millis(200));
    };
    std::thread::sleep(WATCHED);
    let status = last_status(stage, grpc);
    let ended = child.try_wait()?;
    child.kill()?;
    child.wait()?;
    ensure!(answers, "no answer from a crash image:\n{}", said());
    ensure!(
        ended.is_none(),
        "the node on a crash image of node {id} ended:\n{}",
        said()
    );
    let status = status.context("the node on a crash image stopped answering")?;
    ensure!(
        status.applied_index <= status.last_log_index,
        "crash image of node {id}: applied {} is ahead of the log, {}",
        status.applied_index,
        status.last_log_index
    );
    ensure!(
        !said().contains("panicked at"),
        "a crash image of node {id} panics:\n{}",
        said()
    );
    Ok(status.applied_index)
}
