//! Names across an air gap: generated sequences of upstreams, several sets, a pattern and lost deltas on two clusters.
//! They run in real time, because the upstream is a server on loopback. `SITE_SEEDS=100..400` runs other sequences.

mod fallback;
mod gap;
mod imagesets;
mod names;
mod outages;
mod public;
mod site;
mod steps;

use std::ops::Range;
use std::time::Duration;

use futures::{StreamExt as _, stream};

use self::gap::Gap;
use self::steps::Step;
use crate::oracles::Finding;

const GATE_SEEDS: Range<u64> = 0..24;
/// A sequence mostly waits for jobs.
const AT_ONCE: usize = 12;

/// Polls until a background job has made `holds` true.
async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    for _ in 0..3000 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out while waiting until {what}");
}

/// Waits for the job that deletes spared images. Its pause is a multiple of its last scan's duration, which can be
/// minutes on a busy machine, so this waits on the paused clock. No request to an upstream may be in progress.
async fn await_pruning(is_pruned: impl AsyncFn() -> bool) {
    tokio::time::pause();
    for _ in 0..1800 {
        if is_pruned().await {
            return tokio::time::resume();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("the spared image has not been pruned");
}

/// Returns the steps up to the first finding.
async fn run(upstream: &str, steps: &[Step]) -> Option<(Finding, Vec<Step>)> {
    let mut gap = Gap::start(upstream).await;
    for (at, step) in steps.iter().enumerate() {
        if let Err(finding) = Box::pin(gap.take(step)).await {
            return Some((finding, steps[..=at].to_vec()));
        }
    }
    let finding = Box::pin(gap.settle()).await.err();
    finding.map(|finding| (finding, steps.to_vec()))
}

#[tokio::test]
async fn every_ready_name_pulls_the_digest_of_its_source() {
    let runs = stream::iter(crate::seeds("SITE_SEEDS", GATE_SEEDS)).map(async |seed| {
        let upstream = if seed % 2 == 0 { "hub" } else { "docker.io" };
        let (finding, steps) = Box::pin(run(upstream, &steps::draw(seed))).await?;
        println!("seed {seed}, {}: {}", finding.oracle, finding.detail);
        steps.iter().for_each(|step| println!("  {step:?}"));
        Some((seed, finding.oracle))
    });
    let found: Vec<_> = runs.buffer_unordered(AT_ONCE).collect().await;
    let found = Vec::from_iter(found.into_iter().flatten());
    assert!(found.is_empty(), "{found:?}");
}
