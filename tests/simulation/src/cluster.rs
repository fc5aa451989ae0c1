//! A simulated cluster: the fixture of generated runs and of tests.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::tests::rng::Rng;
use anyhow::{Context as _, anyhow};
use runtime::ManualClock;
use storage::blob::MemoryBlobs;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use trust::{Bearer, ClusterSecret, Credentials, Dialer};

use crate::client::Client;
use crate::ledger::Ledger;
use crate::machine::{Machine, Site};
use crate::network::{Interface, Net, OPERATOR};
use crate::operator::Operator;
use crate::plan::{Goal, LinkFault, Plan, Planted, REGIONS, Role, Side};
use crate::promise::Promises;
use crate::report::{Findings, Rule};
use crate::steps::History;
use crate::stock::Losses;

/// 2027-01-01.
pub(crate) const START_UNIX_SECONDS: u32 = 1_798_761_600;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const FORMING_TIME: Duration = Duration::from_secs(300);

/// Machines, their network, and what clients were promised.
pub struct Cluster {
    pub(crate) site: Arc<Site>,
    pub(crate) machines: Vec<Arc<Machine>>,
    pub(crate) ledger: Ledger,
    pub(crate) history: Mutex<History>,
    pub(crate) losses: Mutex<Losses>,
    pub(crate) promises: Mutex<Promises>,
    pub(crate) rng: Mutex<Rng>,
    dialer: Dialer,
    _directory: tempfile::TempDir,
}

impl Cluster {
    /// No machine runs yet. `settings` replace defaults on every node, as `section.key` and value.
    ///
    /// # Errors
    /// The plan is invalid, or there is no temporary directory.
    pub fn new(plan: &Plan, settings: Vec<(&'static str, String)>) -> anyhow::Result<Cluster> {
        plan.check()?;
        // Identities and fences are real files, and syncing them to a disk would be most of a run.
        // All runs draw the same random names, and after three collisions `tempfile` would draw from the run's seed.
        let prefix = format!("simulation-{:010}-", std::process::id());
        let directory = tempfile::TempDir::with_prefix_in(&prefix, "/dev/shm")
            .or_else(|_| tempfile::TempDir::with_prefix(&prefix))?;
        let secret = ClusterSecret::generate();
        secret.save(&directory.path().join("secret"))?;
        let mut rng = Rng::new(plan.seed, 1);
        let site = Arc::new(Site {
            net: Net::start(&mut rng),
            directory: directory.path().to_owned(),
            settings,
            planted: plan.planted,
            goal: plan.goal,
            has_slow_syncs: plan.slow_syncs,
            findings: Findings::default(),
            clock: ManualClock::running(u64::from(START_UNIX_SECONDS) * 1000).clock(),
        });
        let interface = Interface {
            net: site.net.clone(),
            machine: OPERATOR,
            dead: CancellationToken::new(),
        };
        let machines = plan.machines.iter().enumerate();
        Ok(Cluster {
            machines: machines
                .map(|(index, spec)| Machine::new(index, *spec, site.clone()))
                .collect(),
            site,
            ledger: Ledger::default(),
            history: Mutex::new(History::new()),
            losses: Mutex::default(),
            promises: Mutex::default(),
            rng: Mutex::new(rng),
            dialer: Dialer::new(&Credentials::issue(&secret, Bearer::Operator)?)
                .over(Arc::new(interface)),
            _directory: directory,
        })
    }

    /// Founds the cluster, joins the other machines, sets the rules, and routes each edge's region to it.
    ///
    /// # Errors
    /// It did not become healthy.
    pub async fn form(&self, plan: &Plan) -> anyhow::Result<()> {
        self.machines[0].install(&[])?;
        until(FORMING_TIME, || async { self.client(0).ready().await })
            .await
            .context("the founder is not ready")?;
        if plan.goal == Goal::Zone {
            until(FORMING_TIME, || async {
                self.operator(0).set_goal("zone").await
            })
            .await?;
        }
        for (index, spec) in plan.machines.iter().enumerate().skip(1) {
            if !spec.joins_later {
                self.join(index)?;
            }
        }
        until(FORMING_TIME, || self.is_formed())
            .await
            .context("the cluster does not form")?;
        if plan.rules.is_empty() {
            crate::lock(&self.history).rules.push(Vec::new());
        } else {
            self.set_rules(&plan.rules).await?;
        }
        let edges = plan
            .machines
            .iter()
            .filter(|spec| spec.role == Role::Edge && !spec.joins_later);
        for region in BTreeSet::from_iter(edges.map(|spec| spec.region)) {
            let route = format!(
                "[[route]]\nnetwork = \"10.{region}.0.0/16\"\nregion = \"{}\"\n",
                REGIONS[region]
            );
            until(FORMING_TIME, || async {
                self.operator(0).apply(route.clone()).await
            })
            .await?;
        }
        Ok(())
    }

    /// Every node is ready, and autopilot has not changed the voters for longer than it takes a node to be stable.
    async fn is_formed(&self) -> anyhow::Result<()> {
        for machine in self.running() {
            self.client(machine).ready().await?;
        }
        let before = self.operator(0).status().await?.voter_sets;
        if self.running().len() > 1 {
            sleep(Duration::from_secs(13)).await;
        }
        anyhow::ensure!(
            self.operator(0).status().await?.voter_sets == before,
            "the voters change"
        );
        Ok(())
    }

    pub(crate) fn join(&self, machine: usize) -> anyhow::Result<()> {
        let members = self.machines.iter().filter(|member| member.parts().exists);
        let peers = Vec::from_iter(members.map(|member| member.grpc_address()));
        self.machines[machine].install(&peers)
    }

    /// A client in the machine's own region.
    pub fn client(&self, machine: usize) -> Client<'_> {
        Client {
            cluster: self,
            machine,
            region: self.region(machine),
        }
    }

    /// `clusterctl` with this machine as its endpoint.
    pub fn operator(&self, machine: usize) -> Operator {
        Operator {
            dialer: self.dialer.clone(),
            address: self.machines[machine].grpc_address(),
        }
    }

    /// The machines whose process runs.
    pub fn running(&self) -> Vec<usize> {
        self.machines
            .iter()
            .filter(|machine| machine.is_running())
            .map(|machine| machine.index)
            .collect()
    }

    /// Adds to the round trip between a machine and every other.
    pub fn delay(&self, machine: usize, round_trip_ms: u64) {
        self.site.net.delay(machine, round_trip_ms / 2);
    }

    /// The node ID on a machine's disk.
    pub fn node_id(&self, machine: usize) -> Option<u64> {
        self.machines[machine].node_id().map(|node| node.0)
    }

    /// The blobs on a machine's disk.
    pub fn blobs(&self, machine: usize) -> MemoryBlobs {
        self.machines[machine].parts().blobs.clone()
    }

    pub(crate) fn region(&self, machine: usize) -> usize {
        self.machines[machine].parts().region
    }

    /// Returns the machine's zone. A machine without a zone label is a zone of its own.
    pub(crate) fn zone(&self, machine: usize) -> Side {
        let zone = self.machines[machine].zone;
        zone.map_or(Side::Machine(machine), |zone| {
            Side::Zone(self.region(machine), zone)
        })
    }

    /// Whether each can open connections to the other, and send it anything.
    pub(crate) fn are_linked(&self, one: usize, other: usize) -> bool {
        let works = |from, to| {
            let fault = self.site.net.fault(from, to);
            fault.is_none_or(|fault| fault == LinkFault::Slow)
        };
        matches!(
            self.site.planted,
            Some(Planted::HiddenLinkFaults | Planted::AlwaysReady)
        ) || (works(one, other) && works(other, one))
    }

    /// A generator of its own for one task.
    pub fn fork_rng(&self) -> Rng {
        Rng::new(crate::lock(&self.rng).next(), 0)
    }

    pub(crate) fn found(&self, rule: Rule, detail: String) {
        self.site.findings.add(rule, detail);
    }

    pub(crate) fn count(&self, what: &str) {
        self.site.findings.count(what);
    }
}

/// Repeats `attempt` until it succeeds.
///
/// # Errors
/// Its last error, once `limit` has passed in simulated time.
pub async fn until<T, E: Display, F: Future<Output = Result<T, E>>>(
    limit: Duration,
    attempt: impl Fn() -> F,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() >= deadline => return Err(anyhow!("{error:#}")),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}
