//! Measures how long pushes fail after the moment from which they must work.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, interval, sleep};

use super::availability;
use crate::cluster::Cluster;
use crate::facts::Facts;
use crate::images::Image;
use crate::lock;
use crate::plan::LinkFault;
use crate::report::Rule;

/// The longest stall that is allowed.
const LIMIT: Duration = Duration::from_secs(30);
/// The extra time that is allowed while a link passes only small packets. Such a link looks healthy until two probes
/// have timed out, and only then can the usual failover begin (decision 63).
const BLACK_HOLE_DETECTION: Duration = Duration::from_secs(30);
/// A new attempt starts this often while the earlier ones continue, so that a request that hangs hides no recovery.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(4);
/// Without new faults, each node is probed this often, because the cluster's own reactions can stall pushes too.
const PROBE_INTERVAL: Duration = Duration::from_secs(120);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The time since which a push through a machine has had to work, for each machine and team.
type Obligations = Mutex<BTreeMap<(usize, &'static str), Instant>>;

/// Probes every machine after each fault. It runs until it is dropped.
pub(crate) async fn watch(cluster: &Cluster) {
    let obligations = Obligations::default();
    let sample = async {
        loop {
            let facts = Facts::gather(cluster);
            let promised = facts.map(|facts| availability::promised(cluster, &facts));
            let before = std::mem::take(&mut *lock(&obligations));
            let since = |target| {
                (
                    target,
                    before.get(&target).copied().unwrap_or(Instant::now()),
                )
            };
            *lock(&obligations) = promised.into_iter().flatten().map(since).collect();
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    let machines = 0..cluster.machines.len();
    let probes = machines.map(|machine| watch_machine(cluster, &obligations, machine));
    tokio::join!(sample, futures::future::join_all(probes));
}

async fn watch_machine(cluster: &Cluster, obligations: &Obligations, machine: usize) {
    let mut rng = cluster.fork_rng();
    let mut last_success = Instant::now();
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let last_fault = lock(&cluster.history).last_fault;
        let mut targets = Vec::from_iter(lock(obligations).clone());
        targets.retain(|((promised, _), _)| *promised == machine);
        let Some((target, promised_since)) = targets.get(rng.index(targets.len())).copied() else {
            continue;
        };
        let mut start = last_fault.max(promised_since);
        if start < last_success {
            start = last_success + PROBE_INTERVAL;
        }
        let is_still_promised = || {
            lock(&cluster.history).last_fault == last_fault
                && lock(obligations).get(&target) == Some(&promised_since)
        };
        if start <= Instant::now() && measure(cluster, target, start, is_still_promised).await {
            last_success = Instant::now();
        }
    }
}

/// Pushes new images until one is acknowledged. Returns false if a new fault or the end of the promise came first.
async fn measure(
    cluster: &Cluster,
    (machine, team): (usize, &'static str),
    start: Instant,
    is_still_promised: impl Fn() -> bool,
) -> bool {
    let (client, mut rng) = (cluster.client(machine), cluster.fork_rng());
    let (mut attempts, mut samples) = (interval(ATTEMPT_INTERVAL), interval(SAMPLE_INTERVAL));
    let mut pushes = FuturesUnordered::new();
    let mut reason = "no request has been answered".to_owned();
    let mut is_reported = false;
    let mut faults = cluster.site.net.faults().into_values();
    let limit = if faults.any(|fault| fault == LinkFault::SmallOnly) {
        LIMIT + BLACK_HOLE_DETECTION
    } else {
        LIMIT
    };
    loop {
        let has_succeeded = tokio::select! {
            biased;
            Some(pushed) = pushes.next() => {
                let pushed: Result<(), crate::client::Failure> = pushed;
                pushed.map_err(|failure| reason = failure.to_string()).is_ok()
            }
            _ = samples.tick() => false,
            _ = attempts.tick() => {
                let image = Arc::new(Image::small(&mut rng, &format!("{team}/app")));
                pushes.push(async move { client.push_recorded(&image).await });
                false
            }
        };
        if !is_still_promised() {
            return false;
        }
        cluster.site.findings.note_stall(start.elapsed());
        if start.elapsed() > limit && !std::mem::replace(&mut is_reported, true) {
            let seconds = limit.as_secs();
            cluster.found(
                Rule::Stall,
                format!("pushes to {team}/app on machine {machine} have failed for {seconds} s: {reason}"),
            );
        }
        if has_succeeded {
            cluster.count("judged: stalls");
            return true;
        }
    }
}
