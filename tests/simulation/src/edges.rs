//! Three voters and many edges, each in a region of its own: idle, through a failover, and through a mass return.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, until};
use crate::images::Image;
use crate::machine::Machine;
use crate::network::Traffic;
use crate::plan::{Plan, REGIONS, Role, Spec};
use crate::run::on_virtual_time;

/// The simulated network has no more addresses.
pub const EDGES_MAX: u8 = 250;
const VOTERS: usize = 3;
const JOINING_AT_ONCE: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(600);
/// Longer than the connections of a join stay open.
const SETTLING: Duration = Duration::from_secs(15);
/// Two ticks of log time.
const IDLE_SECONDS: u64 = 20;
/// The outage has as many pushes, so the log is purged meanwhile.
const SNAPSHOT_ENTRIES: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One node's share of an idle cluster, sent and received.
#[derive(Clone, Copy, Debug)]
pub struct Idle {
    /// In both directions.
    pub connections: usize,
    /// Writes to a connection, by either end.
    pub messages_per_second: u64,
    /// With TLS, and without the headers of TCP and IP.
    pub megabytes_per_day: u64,
}

/// An event, until every edge is ready again.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    /// Simulated.
    pub time: Duration,
    /// The longest of the pushes that ran meanwhile.
    pub longest_push: Duration,
    /// Of an average edge.
    pub messages: u64,
    /// Of an average edge.
    pub bytes: u64,
}

/// What [`run`] has counted.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// The most of any edge.
    pub edge: Idle,
    /// The leader's.
    pub leader: Idle,
    /// The leader loses its power.
    pub failover: Recovery,
    /// How long `health` takes while every edge is off.
    pub health: Duration,
    /// Every edge starts at once, and needs a snapshot.
    pub mass_return: Recovery,
}

impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, idle) in [("edge", self.edge), ("leader", self.leader)] {
            writeln!(
                f,
                "idle {name}: {} connections, {} messages a second, {} MB a day",
                idle.connections, idle.messages_per_second, idle.megabytes_per_day
            )?;
        }
        for (name, event) in [("failover", self.failover), ("return", self.mass_return)] {
            writeln!(
                f,
                "{name}: all ready after {:.1?}, longest push {:.2?}; {} messages and {} bytes for each edge",
                event.time, event.longest_push, event.messages, event.bytes
            )?;
        }
        write!(f, "health while all edges are off: {:.2?}", self.health)
    }
}

struct Fleet {
    cluster: Cluster,
    edges: Range<usize>,
}

/// Runs the whole scenario on virtual time.
///
/// # Errors
/// A push failed during the return, or the cluster did not recover.
pub fn run(edges: u8) -> Result<Costs> {
    on_virtual_time(0, async || {
        let fleet = Fleet::form(usize::from(edges)).await?;
        let (edge, leader) = fleet.idle().await?;
        let failover = fleet.fail_over().await.context("failover")?;
        let (health, mass_return) = fleet.leave_and_return().await.context("mass return")?;
        Ok(Costs {
            edge,
            leader,
            failover,
            health,
            mass_return,
        })
    })
}

impl Fleet {
    async fn form(count: usize) -> Result<Fleet> {
        let plan = Plan {
            machines: vec![Spec::default(); VOTERS],
            ..Plan::default()
        };
        let settings = vec![
            ("raft.snapshot_entries", SNAPSHOT_ENTRIES.to_string()),
            ("raft.keep_entries", "10".to_owned()),
        ];
        let mut cluster = Cluster::new(&plan, settings)?;
        cluster.form(&plan).await?;
        let voters = Vec::from_iter(cluster.machines.iter().map(|voter| voter.grpc_address()));
        let edges = VOTERS..VOTERS + count;
        for first in edges.clone().step_by(JOINING_AT_ONCE) {
            let joining = first..edges.end.min(first + JOINING_AT_ONCE);
            for index in joining.clone() {
                let spec = Spec {
                    region: 1 + index % (REGIONS.len() - 1),
                    zone: None,
                    role: Role::Edge,
                    joins_later: true,
                };
                let machine = Machine::new(index, spec, cluster.site.clone());
                machine.parts().label = Some(format!("shop{index}"));
                machine.install(&voters)?;
                cluster.machines.push(machine);
            }
            until(TIMEOUT, || are_ready(&cluster, joining.clone())).await?;
        }
        Ok(Fleet { cluster, edges })
    }

    async fn leader(&self) -> Result<usize> {
        let leader = self.cluster.operator(0).status().await?.leader_id;
        let mut voters = 0..VOTERS;
        let leader = voters.find(|voter| self.cluster.node_id(*voter) == leader);
        leader.context("no voter leads")
    }

    async fn idle(&self) -> Result<(Idle, Idle)> {
        let (net, leader) = (&self.cluster.site.net, self.leader().await?);
        sleep(SETTLING).await;
        net.take_traffic();
        sleep(Duration::from_secs(IDLE_SECONDS)).await;
        let traffic = net.take_traffic();
        let of = |machine| {
            let Traffic { messages, bytes } = traffic.get(&machine).copied().unwrap_or_default();
            Idle {
                connections: net.connections(machine),
                messages_per_second: messages / IDLE_SECONDS,
                megabytes_per_day: bytes * (86_400 / IDLE_SECONDS) / 1_000_000,
            }
        };
        let edge = self.edges.clone().map(of);
        let edge = edge.max_by_key(|edge| (edge.connections, edge.megabytes_per_day));
        Ok((edge.context("there is no edge")?, of(leader)))
    }

    async fn push(&self, voter: usize) -> Result<Duration> {
        let (image, started) = (
            Image::small(&mut self.cluster.fork_rng(), "team/app"),
            Instant::now(),
        );
        self.cluster.client(voter).push(&image).await?;
        Ok(started.elapsed())
    }

    /// Pushes through `voter` until every edge is ready.
    async fn recover(&self, voter: usize) -> Result<Recovery> {
        let (net, started) = (&self.cluster.site.net, Instant::now());
        net.take_traffic();
        let mut longest_push = self.push(voter).await?;
        while let Err(error) = are_ready(&self.cluster, self.edges.clone()).await {
            ensure!(started.elapsed() < TIMEOUT, error);
            longest_push = longest_push.max(self.push(voter).await?);
            sleep(POLL_INTERVAL).await;
        }
        let (traffic, count) = (net.take_traffic(), self.edges.len() as u64);
        let edges = || traffic.range(self.edges.clone()).map(|(_, one)| one);
        Ok(Recovery {
            time: started.elapsed(),
            longest_push,
            messages: edges().map(|one| one.messages).sum::<u64>() / count,
            bytes: edges().map(|one| one.bytes).sum::<u64>() / count,
        })
    }

    async fn fail_over(&self) -> Result<Recovery> {
        let leader = self.leader().await?;
        self.cluster.machines[leader].crash(false)?;
        let recovery = self.recover((leader + 1) % VOTERS).await?;
        self.cluster.machines[leader].start()?;
        until(TIMEOUT, || are_ready(&self.cluster, 0..VOTERS)).await?;
        Ok(recovery)
    }

    async fn leave_and_return(&self) -> Result<(Duration, Recovery)> {
        let edges = &self.cluster.machines[self.edges.clone()];
        edges.iter().try_for_each(|edge| edge.crash(false))?;
        sleep(SETTLING).await;
        for _ in 0..SNAPSHOT_ENTRIES {
            self.push(0).await?;
        }
        let asked = Instant::now();
        let summary = self.cluster.operator(0).health().await?.edges;
        let health = asked.elapsed();
        let unreachable = summary.map(|summary| summary.unreachable);
        ensure!(unreachable == Some(edges.len() as u64), "{summary:?}");
        edges.iter().try_for_each(Machine::start)?;
        Ok((health, self.recover(0).await?))
    }
}

async fn are_ready(cluster: &Cluster, machines: Range<usize>) -> Result<()> {
    for machine in machines {
        let ready = cluster.client(machine).ready().await;
        ready.with_context(|| format!("machine {machine} is not ready"))?;
    }
    Ok(())
}
