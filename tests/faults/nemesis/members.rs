//! Nodes that leave for good, each followed by an empty one with a number that nobody had.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Stage;
use ::tests::rng::Rng;

/// Whatever is broken beside it heals within this time, and then it goes on.
const CHANGE_TIME: Duration = Duration::from_secs(600);
/// A node that leaves alive leaves one voter less until the next one comes; below four that would lower how many copies
/// a push waits for, and a blob of that time would not survive the next replacement.
const NODES_TO_LEAVE: usize = 4;

pub(super) fn replace(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let cluster = stage.cluster;
    let node = if rng.percent(40) {
        stage.leader(rng)
    } else {
        stage.any(rng)
    };
    let old = cluster.number(node);
    let is_alive = cluster.nodes.len() >= NODES_TO_LEAVE && rng.percent(50);
    if is_alive {
        leave(stage, rng, node, old)?;
        cluster.renew(node)?;
        join(stage, rng, node)?;
    } else {
        cluster.renew(node)?;
        join(stage, rng, node)?;
        leave(stage, rng, node, old)?;
    }
    let how = if is_alive { "leaves" } else { "is lost" };
    let new = cluster.number(node);
    Ok(format!("member {old} {how}, {new} takes its place"))
}

fn join(stage: &Stage<'_>, rng: &mut Rng, node: u64) -> Result<()> {
    insist(stage, rng, node, "add", |asked| {
        stage.cluster.add_member(asked, node).map(|()| 0)
    })
}

/// What the member holds is copied elsewhere, then it is removed.
fn leave(stage: &Stage<'_>, rng: &mut Rng, node: u64, number: u64) -> Result<()> {
    insist(stage, rng, node, "drain", |asked| {
        Ok(stage.cluster.drain(asked, number)?.needed_blobs)
    })?;
    insist(stage, rng, node, "remove", |asked| {
        stage.cluster.remove_member(asked, number).map(|()| 0)
    })
}

/// Asks one of the other nodes after the other, as an operator would, until nothing is left to do. That takes as long as it
/// takes while less and less is left.
fn insist(
    stage: &Stage<'_>,
    rng: &mut Rng,
    node: u64,
    what: &str,
    ask: impl Fn(u64) -> Result<u64>,
) -> Result<()> {
    let ids = stage.cluster.nodes.iter().map(|other| other.id);
    let others: Vec<u64> = ids.filter(|other| *other != node).collect();
    let (mut least, mut moved) = (u64::MAX, Instant::now());
    loop {
        let last = match ask(*rng.pick(&others)) {
            Ok(0) => return Ok(()),
            Ok(left) => {
                if left < least {
                    (least, moved) = (left, Instant::now());
                }
                format!("{left} copies have to be made")
            }
            Err(error) => format!("{error:#}"),
        };
        let text = format!("{what} of node {node} stands still: {last}");
        ensure!(moved.elapsed() < CHANGE_TIME, text);
        std::thread::sleep(Duration::from_millis(200));
    }
}
