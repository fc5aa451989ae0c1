//! Cases in which a backup is made, and in which a node becomes a new cluster from one.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::bench::{self, Bench};
use super::case::{self, Outcome};
use super::fresh::{Fresh, READY_TIME};
use super::points::{Action, Point};
use crate::cluster::{Cluster, Plan};

impl Fresh<'_> {
    /// The only node is backed up with the point set, and once more without it: what was not interrupted is whole.
    pub(super) fn back_up(
        &self,
        plan: Plan,
        text: &str,
        point: Point,
        action: Action,
    ) -> Result<Outcome> {
        let mut bench = Bench::start(plan, self.report)?;
        let mut images = Vec::new();
        bench.work(1, 0, &mut images);
        let cluster = &bench.cluster;
        let place = cluster.plan.directory.join("place");
        let victim = cluster.node(1);
        let from = victim.printed_bytes();
        bench::set(victim, text)?;
        let first = clusterctl(cluster, &["create", "--to"], &place);
        let outcome = self.watch(cluster, 1, from, point, action)?;
        ensure!(
            first.is_ok() == (action == Action::Delay),
            "the first backup: {first:?}"
        );
        victim.kill();
        victim.set_failpoints("# off")?;
        victim.start()?;
        cluster.wait_ready(READY_TIME)?;
        clusterctl(cluster, &["create", "--to"], &place)?;
        // Reads every byte, and fails when one is wrong or missing.
        let verified = clusterctl(cluster, &["verify", "--from"], &place)?;
        let whole = verified["backups"].as_array().map(Vec::len);
        ensure!(
            whole == Some(1 + usize::from(first.is_ok())),
            "not every backup that was made is complete: {verified}"
        );
        bench.check(&images, 0);
        bench.number += 1;
        bench.last = images;
        self.finish(bench)?;
        Ok(outcome)
    }

    /// The only node is backed up and lost. An empty one with the point set is restored, dies, and is restored again.
    pub(super) fn restore(
        &self,
        plan: Plan,
        text: &str,
        point: Point,
        action: Action,
    ) -> Result<Outcome> {
        let mut bench = Bench::start(plan, self.report)?;
        let mut images = Vec::new();
        bench.work(1, 0, &mut images);
        let cluster = &bench.cluster;
        let place = cluster.plan.directory.join("place");
        let made = clusterctl(cluster, &["create", "--to"], &place)?;
        let id = made["id"].as_str().context("the backup has no id")?;
        let victim = cluster.node(1);
        victim.set_failpoints(text)?;
        let from = victim.printed_bytes();
        cluster.renew(1)?;
        // It may fail: that is what it is for.
        let has_fired = || Ok(case::count(victim, from, point.name)? > 0);
        let _ = restore(cluster, id, &place, has_fired);
        let outcome = self.watch(cluster, 1, from, point, action)?;
        victim.kill();
        victim.set_failpoints("# off")?;
        victim.start()?;
        restore(cluster, id, &place, || Ok(false))?;
        cluster.wait_ready(READY_TIME)?;
        bench.check(&images, 0);
        bench.number += 1;
        bench.last = images;
        self.finish(bench)?;
        Ok(outcome)
    }
}

/// Tries until all of it is restored, or there is no point in it any more: the node may not listen yet.
fn restore(
    cluster: &Cluster,
    id: &str,
    place: &Path,
    is_over: impl Fn() -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + READY_TIME;
    loop {
        let restored = clusterctl(cluster, &["restore", id, "--from"], place);
        if restored.is_ok() || is_over()? || Instant::now() > deadline {
            return restored.map(drop);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Runs `clusterctl backup` and returns what it says.
fn clusterctl(cluster: &Cluster, arguments: &[&str], place: &Path) -> Result<Value> {
    let output = cluster
        .clusterctl()?
        .args(["--output", "json", "backup"])
        .args(arguments)
        .arg(place)
        .output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "clusterctl: {}", errors.trim());
    Ok(serde_json::from_slice(&output.stdout)?)
}
