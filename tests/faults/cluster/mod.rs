//! Some real nodes that are one registry, with the network between them.

mod commands;
pub(crate) mod disk;
mod lead;
pub(crate) mod node;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use proto::admin::admin_client::AdminClient;
use proto::admin::gc_client::GcClient;
use proto::admin::heal_client::HealClient;
use proto::admin::{
    AddMemberRequest, CheckReply, CheckRequest, DrainReply, DrainRequest, GcRunRequest,
    RemoveMemberRequest, StartScrubRequest, StatusReply, StatusRequest,
};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use trust::{ANY_NODE, Bearer, ClusterSecret, Credentials, Dialer};

use crate::http;
use crate::proxy::Network;
use disk::Disk;
use node::Node;

/// How long one administrative question may take.
const ADMIN_TIME: Duration = Duration::from_secs(3);
/// How long a round of collection, or a change of the members, may take.
const GC_TIME: Duration = Duration::from_secs(20);
/// Reading a whole state takes longer, on a busy machine.
const CHECK_TIME: Duration = Duration::from_secs(600);

/// How a cluster is made.
pub(crate) struct Plan {
    /// How many nodes.
    pub(crate) nodes: u64,
    /// First port of a range of 500.
    pub(crate) port_base: u16,
    /// Where everything is.
    pub(crate) directory: PathBuf,
    /// A file system of its own for each node, of this many bytes.
    pub(crate) disk_bytes: Option<u64>,
    /// Put libfaketime before each node.
    pub(crate) has_fake_clock: bool,
    /// Only the first node starts a cluster, the others wait to be added.
    pub(crate) grows: bool,
    /// TOML for every node.
    pub(crate) settings: String,
    pub(crate) seed: u64,
}

/// What the cluster calls a node: at first by its own id, and with a new number each time it was replaced.
#[derive(Clone, Copy)]
struct Number {
    now: u64,
    /// It is not one of the first.
    is_later: bool,
}

/// Running nodes.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    numbers: Mutex<Vec<Number>>,
    pub(crate) network: Network,
    pub(crate) plan: Plan,
    pub(crate) operator: Dialer,
    pub(crate) runtime: Runtime,
}

/// Where a node is in lists of all.
fn place(node: u64) -> usize {
    usize::try_from(node - 1).unwrap_or(0)
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

impl Plan {
    fn http(&self, node: u64) -> SocketAddr {
        address(self.port_base + u16::try_from(node).unwrap_or(0))
    }

    fn grpc(&self, node: u64) -> SocketAddr {
        address(self.port_base + 100 + u16::try_from(node).unwrap_or(0))
    }

    /// The same for all nodes.
    pub(crate) fn secret_file(&self) -> PathBuf {
        self.directory.join("secret")
    }

    /// Where `from` finds `to`.
    fn proxy(&self, from: u64, to: u64) -> SocketAddr {
        address(self.port_base + 200 + u16::try_from(from * 10 + to).unwrap_or(0))
    }

    /// The configuration of `node`: it knows the others by the proxies of its pairs.
    fn configuration(&self, node: u64, data: &Path, numbers: &[Number]) -> String {
        self.configuration_at(node, data, (self.http(node), self.grpc(node)), numbers)
    }

    /// The same for a node that listens elsewhere and reaches nobody.
    fn configuration_alone(
        &self,
        node: u64,
        data: &Path,
        numbers: &[Number],
    ) -> (String, SocketAddr) {
        let free = |offset| address(self.port_base + 300 + offset);
        let text = self.configuration_at(node, data, (free(1), free(2)), numbers);
        (text, free(2))
    }

    fn configuration_at(
        &self,
        node: u64,
        data: &Path,
        (http, grpc): (SocketAddr, SocketAddr),
        numbers: &[Number],
    ) -> String {
        let is_alone = grpc != self.grpc(node);
        let members: String = (1..)
            .zip(numbers)
            .map(|(member, number)| {
                let at = if member == node {
                    grpc
                } else if is_alone {
                    address(self.port_base + 400 + u16::try_from(member).unwrap_or(0))
                } else {
                    self.proxy(node, member)
                };
                format!("    {{ id = {}, grpc = \"{at}\" }},\n", number.now)
            })
            .collect();
        let own = numbers[place(node)];
        let cluster = match (self.grows, node) {
            (true, 1) => String::new(),
            (true, _) => "wait_for_init = true\n".to_owned(),
            // One that was replaced waits to be added; its list only says where the others are.
            (false, _) => format!(
                "members = [\n{members}]\nwait_for_init = {}\n",
                own.is_later
            ),
        };
        let number = own.now;
        format!(
            "[node]\nid = {number}\ndata_dir = \"{}\"\n\n[http]\nlisten = \"{http}\"\n\n[grpc]\nlisten = \"{grpc}\"\n\n\
             [cluster]\nsecret_file = \"{}\"\n{cluster}\n{}",
            data.display(),
            self.secret_file().display(),
            self.settings
        )
    }
}

impl Cluster {
    /// Makes disks, configurations and the network, and starts every node.
    pub(crate) fn start(plan: Plan) -> Result<Cluster> {
        let cluster = Cluster::prepare(plan)?;
        for node in &cluster.nodes {
            node.start()?;
        }
        Ok(cluster)
    }

    /// Makes everything that nodes need, and starts none.
    pub(crate) fn prepare(plan: Plan) -> Result<Cluster> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        let secret = ClusterSecret::load_or_create(&plan.secret_file())?;
        let operator = Dialer::new(&Credentials::issue(&secret, Bearer::Operator)?);
        let ids: Vec<u64> = (1..=plan.nodes).collect();
        let network = Network::start(
            &ids,
            |from, to| plan.proxy(from, to),
            |to| plan.grpc(to),
            plan.seed,
        );
        let network = runtime
            .block_on(network)
            .with_context(|| format!("ports from {} are taken", plan.port_base))?;
        let numbers: Vec<Number> = ids
            .iter()
            .map(|id| Number {
                now: *id,
                is_later: false,
            })
            .collect();
        let mut nodes = Vec::new();
        for id in ids {
            let directory = plan.directory.join(format!("node-{id}"));
            fs::create_dir_all(&directory)?;
            let disk = match plan.disk_bytes {
                None => None,
                Some(bytes) => Some(Disk::create(&directory, id, bytes)?),
            };
            let root = disk
                .as_ref()
                .map_or(directory.clone(), |disk| disk.mount_point().to_owned());
            let data = root.join("data");
            fs::create_dir_all(&data)?;
            let text = plan.configuration(id, &data, &numbers);
            fs::write(directory.join("config.toml"), text)?;
            nodes.push(Node::new(
                id,
                plan.http(id),
                plan.grpc(id),
                directory,
                data,
                disk,
                plan.has_fake_clock,
            ));
        }
        Ok(Cluster {
            nodes,
            numbers: Mutex::new(numbers),
            network,
            plan,
            operator,
            runtime,
        })
    }

    pub(crate) fn node(&self, id: u64) -> &Node {
        &self.nodes[place(id)]
    }

    fn numbers(&self) -> MutexGuard<'_, Vec<Number>> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of node `id` in the cluster.
    pub(crate) fn number(&self, id: u64) -> u64 {
        self.numbers()[place(id)].now
    }

    /// The configuration of node `id` on other data, where it reaches nobody, and where it listens.
    pub(crate) fn configuration_alone(&self, id: u64, data: &Path) -> (String, SocketAddr) {
        self.plan.configuration_alone(id, data, &self.numbers())
    }

    /// Ends node `id` for good: its directory is emptied, and a node with a number that nobody had waits in its place to
    /// be added. The others reach it directly until their next start, from then on by their proxies.
    pub(crate) fn renew(&self, id: u64) -> Result<()> {
        let node = self.node(id);
        node.take_away();
        fs::remove_dir_all(&node.data)?;
        fs::create_dir_all(&node.data)?;
        let highest = self
            .numbers()
            .iter()
            .map(|number| number.now)
            .max()
            .unwrap_or(0);
        self.renumber(id, highest + 1)?;
        node.give_back()
    }

    /// Puts a node's new ID into every configuration.
    pub(crate) fn renumber(&self, id: u64, now: u64) -> Result<()> {
        let mut numbers = self.numbers();
        numbers[place(id)] = Number {
            now,
            is_later: true,
        };
        self.nodes.iter().try_for_each(|node| {
            node.configure(&self.plan.configuration(node.id, &node.data, &numbers))
        })
    }

    /// Waits until every node answers that it is ready. A node that ended by itself is an error at once.
    pub(crate) fn wait_ready(&self, bound: Duration) -> Result<()> {
        let deadline = Instant::now() + bound;
        for node in &self.nodes {
            self.wait_ready_of(node.id, deadline.saturating_duration_since(Instant::now()))?;
        }
        Ok(())
    }

    /// The same for one node.
    pub(crate) fn wait_ready_of(&self, id: u64, bound: Duration) -> Result<()> {
        let (node, deadline) = (self.node(id), Instant::now() + bound);
        loop {
            node.check_alive()?;
            if self.is_ready(node) {
                return Ok(());
            }
            let reason = self
                .status(id)
                .map_or_else(|| "it does not answer".to_owned(), |status| status.reason);
            ensure!(
                Instant::now() < deadline,
                "node {id} is not ready in time: {reason}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn is_ready(&self, node: &Node) -> bool {
        let request = http::Request {
            method: "GET",
            path: "/readyz",
            ..http::Request::default()
        };
        http::send(node.http, &request).is_ok_and(|answer| answer.status == 200)
    }

    /// What a node says of itself; `None` when it does not answer.
    pub(crate) fn status(&self, id: u64) -> Option<StatusReply> {
        self.status_at(self.node(id).grpc)
    }

    /// The same of whoever listens there.
    pub(crate) fn status_at(&self, grpc: SocketAddr) -> Option<StatusReply> {
        self.runtime.block_on(async {
            let asked = async {
                let mut client = admin(&self.operator, grpc).await?;
                Ok::<_, anyhow::Error>(client.status(StatusRequest {}).await?.into_inner())
            };
            tokio::time::timeout(ADMIN_TIME, asked).await.ok()?.ok()
        })
    }

    /// The fingerprint of a node's state, and the laws it breaks.
    pub(crate) fn check(&self, id: u64) -> Result<CheckReply> {
        let grpc = self.node(id).grpc;
        self.runtime.block_on(async {
            let asked = async {
                let mut client = admin(&self.operator, grpc).await?;
                Ok::<_, anyhow::Error>(client.check(CheckRequest {}).await?.into_inner())
            };
            tokio::time::timeout(CHECK_TIME, asked).await?
        })
    }

    /// Asks a node for a round of garbage collection; finished when it is over, or refused.
    pub(crate) fn start_round(&self, id: u64) -> JoinHandle<()> {
        let (grpc, operator) = (self.node(id).grpc, self.operator.clone());
        self.runtime.spawn(async move {
            let asked = async {
                let mut client = GcClient::new(channel(&operator, grpc).await?);
                client.run(GcRunRequest::default()).await?;
                Ok::<_, anyhow::Error>(())
            };
            // How it went is nobody's business: the node is about to die.
            let _ = tokio::time::timeout(CHECK_TIME, asked).await;
        })
    }

    /// One round of garbage collection, now.
    pub(crate) fn collect_garbage(&self, id: u64) -> Result<()> {
        let grpc = self.node(id).grpc;
        self.runtime.block_on(async {
            let asked = async {
                let mut client = GcClient::new(channel(&self.operator, grpc).await?);
                client.run(GcRunRequest::default()).await?;
                Ok(())
            };
            tokio::time::timeout(GC_TIME, asked).await?
        })
    }

    /// Has a node read everything it has.
    pub(crate) fn scrub(&self, id: u64) -> Result<()> {
        let grpc = self.node(id).grpc;
        self.runtime.block_on(async {
            let asked = async {
                let mut client = HealClient::new(channel(&self.operator, grpc).await?);
                client.start_scrub(StartScrubRequest {}).await?;
                Ok(())
            };
            tokio::time::timeout(ADMIN_TIME, asked).await?
        })
    }

    /// Makes node `new` a member; asks node `id`.
    pub(crate) fn add_member(&self, id: u64, new: u64) -> Result<()> {
        let (grpc, grpc_address) = (self.node(id).grpc, self.node(new).grpc.to_string());
        let wanted = AddMemberRequest {
            id: self.number(new),
            grpc_address,
            learner: false,
        };
        self.runtime.block_on(async {
            let asked = async {
                let mut client = admin(&self.operator, grpc).await?;
                client.add_member(wanted).await?;
                Ok(())
            };
            tokio::time::timeout(GC_TIME, asked).await?
        })
    }

    /// Lets the node with the number `leaving` drain, and says how far it is; asks node `id`.
    pub(crate) fn drain(&self, id: u64, leaving: u64) -> Result<DrainReply> {
        let grpc = self.node(id).grpc;
        let wanted = DrainRequest {
            node_id: leaving,
            draining: Some(true),
        };
        self.runtime.block_on(async {
            let asked = async {
                Ok(admin(&self.operator, grpc)
                    .await?
                    .drain(wanted)
                    .await?
                    .into_inner())
            };
            tokio::time::timeout(GC_TIME, asked).await?
        })
    }

    /// Removes the node with the number `leaving`, which drained and whose copies others have; asks node `id`.
    pub(crate) fn remove_member(&self, id: u64, leaving: u64) -> Result<()> {
        let grpc = self.node(id).grpc;
        let wanted = RemoveMemberRequest {
            node_id: leaving,
            force: false,
            allow_few: true,
        };
        self.runtime.block_on(async {
            let asked = async {
                admin(&self.operator, grpc)
                    .await?
                    .remove_member(wanted)
                    .await?;
                Ok(())
            };
            tokio::time::timeout(GC_TIME, asked).await?
        })
    }

    /// Ends every fault that a node or the network can be in.
    pub(crate) fn heal(&self) -> Result<()> {
        self.network.heal();
        for node in &self.nodes {
            node.resume();
            if let Some(disk) = &node.disk {
                disk.empty()?;
            }
            if !node.is_running() {
                node.start()?;
            }
        }
        Ok(())
    }

    /// Ends all processes and gives the disks back.
    pub(crate) fn destroy(&self) {
        for node in &self.nodes {
            node.kill();
            if let Some(disk) = &node.disk {
                let _ = disk.unmount();
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.destroy();
    }
}

async fn admin(operator: &Dialer, grpc: SocketAddr) -> Result<AdminClient<Channel>> {
    Ok(AdminClient::new(channel(operator, grpc).await?))
}

/// A connection to whoever listens there.
pub(crate) async fn channel(operator: &Dialer, grpc: SocketAddr) -> Result<Channel> {
    let endpoint = operator.endpoint(&grpc.to_string(), ANY_NODE)?;
    Ok(endpoint.connect().await?)
}
