//! From a configuration to a running node: the only place where the floors meet.

pub mod enroll;
pub(crate) mod fenced;
pub(crate) mod floors;
pub(crate) mod fronts;
pub mod host;
mod monitoring;
mod names;
pub(crate) mod opening;
pub mod preflight;
pub(crate) mod probes;
pub(crate) mod remotes;
pub(crate) mod security;
mod settings;
pub(crate) mod stores;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use consensus::{Formation, Member, RaftNode, RaftOptions};
use futures::future::OptionFuture;
use metadata::ids::NodeId;
use metadata::log::{self, LogError};
use metadata::profile::NodeProfile;
use metadata::query;
use registry::Registry;
use runtime::{Clients, Job, MemoryLimit, Shutdown};
use storage::blob::BlobStore;
use storage::error::StorageError;
use storage::layout::{DataDir, assigned, rollback};
use storage::reserve::Reserve;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use trust::{Dialer, LiveCredentials};

use crate::assemble::host::{Host, Stores, System};
use crate::assemble::security::Security;
use crate::config::Config;
use crate::grpc;
use crate::health::handover::Handover;
use crate::host::certificates::Keeper;
use crate::host::local_socket::LocalSocket;
use crate::host::{credentials, descriptors};
use crate::membership::Membership;
use crate::otlp;
use crate::recovery::journal::restore::Restorer;
pub use crate::startup_error::StartupError;

/// Time for tasks, consensus and the gRPC front to end, each.
const STOP_TIME: Duration = Duration::from_secs(10);

/// How often a new node looks whether its cluster has been given a name.
const BIND_INTERVAL: Duration = Duration::from_millis(500);
/// How often a disk that did not take the cluster's name is asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How often the reserve of the Raft directory is looked at.
const RESERVE_INTERVAL: Duration = Duration::from_secs(1);

/// What is open on disk.
pub(crate) struct Disk {
    pub(crate) stores: Stores,
    reserve: Reserve,
    pub(crate) directory: DataDir,
}

/// A running node.
pub struct Node {
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) security: Security,
    stores: Stores,
    registry: Arc<Registry>,
    pub(crate) membership: Membership,
    pub(crate) bucket: Option<Arc<Restorer>>,
    stopping: Arc<AtomicBool>,
    /// Is `None` unless the node runs in a pod.
    handover: Option<Handover>,
    work: Shutdown,
    http: (CancellationToken, JoinHandle<()>),
    grpc: (
        CancellationToken,
        JoinHandle<Result<(), tonic::transport::Error>>,
    ),
    config: Config,
    /// Holds the lock of the data directory.
    directory: Arc<DataDir>,
}

pub(crate) fn open_disk(config: &Config, host: &dyn Host) -> Result<Disk, StartupError> {
    // First: the databases may open more files than the usual soft limit allows.
    descriptors::raise();
    let raw = &config.raw;
    let directory = DataDir::open(&raw.node.data_dir, NodeId(raw.node.id))?;
    Ok(Disk {
        reserve: Reserve::open(&directory.raft_dir(), raw.storage.reserve_bytes)?,
        stores: host.open_stores(config, &directory)?,
        directory,
    })
}

pub(crate) fn raft_options(config: &Config, directory: &DataDir, dialer: &Dialer) -> RaftOptions {
    let raw = &config.raw;
    let snapshots = snapshot_directory(&raw.node.data_dir);
    let mut options = RaftOptions::new(NodeId(raw.node.id), directory.disk_id(), snapshots);
    options.dialer = dialer.clone();
    options.stripes = striping::Budget::new(raw.replication.stripe_memory_bytes);
    options.http_address.clone_from(&config.http_advertise);
    options.grpc_address.clone_from(&config.grpc_advertise);
    options.profile = config.profile();
    let members = raw.cluster.members.iter();
    options.members = members
        .map(|member| Member {
            node: NodeId(member.id),
            grpc_address: member.grpc.clone(),
        })
        .collect();
    options.formation = if raw.cluster.waits_to_be_added() {
        Formation::Manual
    } else {
        Formation::Static
    };
    options.copies = raw.replication.copies;
    options.write_copies = raw.replication.write_copies;
    options.allows_weak_durability = raw.replication.allow_weak_durability;
    options.heartbeat = Duration::from_millis(raw.raft.heartbeat_ms);
    options.election_timeout_min = Duration::from_millis(raw.raft.election_min_ms);
    options.election_timeout_max = Duration::from_millis(raw.raft.election_max_ms);
    options.snapshot_after_entries = raw.raft.snapshot_entries;
    options.keep_entries = raw.raft.keep_entries;
    options.log_max_bytes = raw.raft.log_max_bytes;
    options.snapshot_resume = Duration::from_millis(raw.raft.snapshot_resume_ms);
    options.ready_lag_entries = raw.raft.ready_lag_entries;
    options.sync_max = Duration::from_millis(raw.raft.sync_max_ms);
    options.proposals_in_flight_bytes =
        MemoryLimit::current().scale(options.proposals_in_flight_bytes);
    options.tick = Duration::from_millis(raw.raft.tick_ms);
    options
}

/// Unless it is configured: what the file system of the blobs holds, in steps of about a tenth, because some tell another
/// size at every look.
async fn tell_capacity(profile: &mut NodeProfile, blobs: &dyn BlobStore) {
    if profile.capacity_bytes == 0 {
        let total_bytes = blobs.usage().await.unwrap_or_default().total_bytes;
        let rounded_bits = 60_u32.saturating_sub(total_bytes.leading_zeros());
        profile.capacity_bytes = total_bytes >> rounded_bits << rounded_bits;
    }
}

fn snapshot_directory(data: &Path) -> std::path::PathBuf {
    data.join("snapshots")
}

async fn http_listeners(
    config: &Config,
    host: &dyn Host,
) -> Result<fronts::Listeners, StartupError> {
    let address = &config.raw.telemetry.metrics_listen;
    Ok(fronts::Listeners {
        main: host
            .listen_http("http.listen", &config.raw.http.listen)
            .await?,
        metrics: if address.is_empty() {
            None
        } else {
            Some(
                host.listen_http("telemetry.metrics_listen", address)
                    .await?,
            )
        },
    })
}

async fn open_raft(
    config: &Config,
    disk: &Disk,
    credentials: &LiveCredentials,
    work: &Shutdown,
) -> Result<Arc<RaftNode>, StartupError> {
    let mut options = raft_options(config, &disk.directory, &Dialer::live(credentials));
    options.work = work.clone();
    options.is_old_copy = rollback::is_marked(disk.directory.path());
    tell_capacity(&mut options.profile, disk.stores.blobs.as_ref()).await;
    let raft = RaftNode::open(options, disk.stores.log.clone(), disk.stores.state.clone()).await?;
    raft.hold_back(config.is_secluded || rollback::is_marked(disk.directory.path()));
    if let Some(id) = disk.directory.cluster_id() {
        credentials.set_cluster(&id);
    }
    Ok(raft)
}

impl Node {
    /// Opens the disk, starts every floor and both fronts, and begins to take part in the cluster. Returns as soon
    /// as the fronts answer; the node is ready when `/readyz` says so. `joined` resolves when it takes part.
    ///
    /// # Errors
    /// The disk is damaged, in use or another node's; an address is taken.
    pub async fn start(config: &Config) -> Result<Node, StartupError> {
        Node::start_on(config, Arc::new(System)).await
    }

    /// [`Node::start`] on any machine.
    ///
    /// # Errors
    /// The same.
    pub async fn start_on(config: &Config, host: Arc<dyn Host>) -> Result<Node, StartupError> {
        let disk = open_for_serving(config.clone(), host.clone()).await?;
        let refill = monitoring::open_refill(config, &disk.stores).await?;
        let listeners = http_listeners(config, &*host).await?;
        let grpc_listener = host.listen_grpc(&config.raw.grpc.listen).await?;
        let loopback = grpc_listener.loopback_address();
        let socket = LocalSocket::open(config, loopback)?;
        let credentials = credentials::of(config, &disk.directory.disk_id()).await?;
        let credentials = credentials.over(host.network());
        let (dialer, clients) = (Dialer::live(&credentials), Clients::default());
        let work = Shutdown::with_clock(host.clock());
        let raft = open_raft(config, &disk, &credentials, &work).await?;
        let stores = disk.stores;
        tend_reserve(disk.reserve, &work);
        let security = Security::start(config, &disk.directory, &raft, &credentials, &work)?;
        let (live, admin) = (&security.live, &security.admin);
        crate::recovery::backups::start(live, loopback, admin, &credentials);
        let keeper = serve_credentials(config, &raft, &credentials, socket, &work);
        let upper = floors::start(live, &raft, &stores.blobs, &dialer, &clients, &work)?;
        let remotes = remotes::start(config, &raft, &upper, &security, &dialer, &work)?;
        let bucket = upper.bucket.as_ref().map(|(_, bucket)| bucket.clone());
        crate::recovery::rollback::start(config, &raft, admin, bucket.clone(), &work);
        let (grpc_stop, stopping) = (CancellationToken::new(), Arc::<AtomicBool>::default());
        let blob_services = (&upper.registry, &upper.replication);
        let membership = Membership::start(config, &raft, blob_services, &credentials, &work);
        let setup = monitoring::setup_check(&security, &upper.registry, &remotes, &stopping);
        let monitor = monitoring::start(config, &raft, &stores, &upper, refill, setup, &work);
        let parts = fronts::Parts {
            monitor: &monitor,
            membership: &membership,
            security: &security,
            config,
            raft: &raft,
            registry: &upper.registry,
            blobs: &stores.blobs,
            keeper: &keeper,
            remotes: &remotes,
            bucket: &bucket,
            requests: Default::default(),
            health: Arc::default(),
            proxies: fronts::proxies(config),
        };
        let collector = parts.collector(&work);
        otlp::export_metrics(collector.clone(), &work);
        let probes = probes::of(&parts, &stopping, collector);
        probes::announce(&parts, &probes, &work);
        probes::offer_downloads(&parts, &probes, &work);
        let (services, web) = fronts::services(&parts, upper.blob_server, &work);
        let grpc = grpc_listener.serve(grpc::server(credentials, services, grpc_stop.clone()));
        let http_stop = web.0.stop.clone();
        let http = fronts::serve_http(&parts, listeners, probes, web, clients);
        say_started(config);
        Ok(Node {
            raft,
            security,
            stores,
            registry: upper.registry,
            handover: Handover::in_pod(monitor, &membership),
            membership,
            bucket,
            stopping,
            work,
            #[expect(clippy::disallowed_methods, reason = "`stop` waits for it")]
            http: (http_stop, tokio::spawn(http)),
            #[expect(clippy::disallowed_methods, reason = "`stop` waits for it")]
            grpc: (grpc_stop, tokio::spawn(grpc)),
            config: config.clone(),
            directory: Arc::new(disk.directory),
        })
    }

    /// Takes part in the cluster and goes on until consensus fails. Completes only with an error.
    ///
    /// # Errors
    /// The disk of this node is not the one the cluster knows; or a store failed and going on could lose data.
    pub async fn run(&self) -> Result<std::convert::Infallible, StartupError> {
        if let Some(restorer) = &self.bucket {
            restorer.before_joining().await;
        }
        if self.raft.join().await? {
            opening::secure_new_cluster(&self.config, &self.security.access);
        }
        tracing::info!("joined");
        tokio::select! {
            biased;
            index = self.raft.diverged() => Err(self.fence(crate::assemble::fenced::diverged(index, self.raft.is_forgotten()))),
            reason = self.membership.superseded() => Err(self.fence(reason)),
            refused = self.bind_to_cluster() => Err(refused),
            retired = self.membership.retired() => Err(retired.map_or_else(Into::into, |()| StartupError::Retired)),
            failed = self.raft.failed() => Err(StartupError::Failed(failed)),
            damage = (self.stores.damage)() => Err(damage.into()),
        }
    }

    fn fence(&self, reason: String) -> StartupError {
        let marked = storage::layout::fence::set(self.directory.path(), &reason);
        marked.map_or_else(Into::into, |()| StartupError::Fenced(reason))
    }

    /// Writes the name of the cluster into the data directory as soon as it is known, so that the directory can never
    /// serve another one. Completes only when the directory belongs to another cluster.
    async fn bind_to_cluster(&self) -> StartupError {
        loop {
            let raft = self.raft.clone();
            let directory = self.directory.clone();
            let bound = runtime::blocking(move || bind(raft.as_ref(), &directory)).await;
            match bound {
                Ok(Ok(true)) => {
                    self.directory
                        .cluster_id()
                        .iter()
                        .for_each(|id| self.membership.set_cluster(id));
                    return std::future::pending().await;
                }
                Ok(Ok(false)) => tokio::time::sleep(BIND_INTERVAL).await,
                // A full or failing disk of the blobs: the node serves what it can, and notes the name when it can.
                Ok(Err(StartupError::Storage(error @ StorageError::Io { .. }))) => {
                    tracing::warn!(%error, "failed to persist the cluster ID");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Ok(Err(error)) => return error,
                Err(_) => return StartupError::Interrupted,
            }
        }
    }

    /// Stops in order: not ready, drain requests and uploads, finish tasks, hand leadership over, close.
    pub async fn stop(self) {
        let turn = OptionFuture::from(self.handover.as_ref().map(Handover::await_turn));
        let needed_at = turn.await.unwrap_or_else(runtime::now);
        self.stopping.store(true, Ordering::Relaxed);
        let limits = &self.config.raw.limits;
        let notice = Duration::from_millis(limits.stop_notice_ms);
        tokio::time::sleep_until((needed_at + notice).into()).await;
        let (http_stop, http) = self.http;
        let drained = tokio::time::Instant::now() + Duration::from_millis(limits.drain_ms);
        http_stop.cancel();
        if http.await.is_err() {
            tracing::warn!("failed to run the HTTP server");
        }
        // Clients that go on later do so when this node is back.
        let _ = tokio::time::timeout_at(drained, self.registry.uploads_at_rest()).await;
        self.membership.leave_if_scaled_away().await;
        if let Err(late) = self.work.close_and_wait(STOP_TIME).await {
            tracing::warn!(%late, "failed to finish background tasks before shutdown");
        }
        if let Some(restorer) = self.bucket {
            restorer.bucket.release().await;
        }
        if let Err(error) = self.raft.shutdown(runtime::now() + STOP_TIME).await {
            tracing::warn!(%error, "failed to shut down Raft cleanly");
        }
        let (grpc_stop, grpc) = self.grpc;
        grpc_stop.cancel();
        if tokio::time::timeout(STOP_TIME, grpc).await.is_err() {
            tracing::warn!("failed to stop the gRPC server before the timeout");
        }
        drop(self.stores);
        tracing::info!("node stopped");
    }
}

/// Keeps the node's certificate current, and hands out operator certificates on the local socket.
fn serve_credentials(
    config: &Config,
    raft: &Arc<RaftNode>,
    credentials: &LiveCredentials,
    socket: Option<LocalSocket>,
    work: &Shutdown,
) -> Keeper {
    let keeper = Keeper::new(config, credentials);
    keeper.tend(work);
    if let Some(socket) = socket {
        socket.serve(raft, credentials, work);
    }
    keeper
}

async fn open_for_serving(config: Config, host: Arc<dyn Host>) -> Result<Disk, StartupError> {
    let disk = runtime::blocking(move || {
        let disk = open_disk(&config, &*host)?;
        opening::check_upgrade(&config, &*disk.stores.state).map(|()| disk)
    });
    let disk = disk.await.map_err(|_| StartupError::Interrupted)??;
    if assigned::has_returned(disk.directory.path()) {
        disk.stores.blobs.save_awaits_offer(true).await?;
        assigned::forget_return(disk.directory.path())?;
    }
    Ok(disk)
}

fn say_started(config: &Config) {
    let raw = &config.raw;
    tracing::info!(
        node_id = raw.node.id,
        http = raw.http.listen,
        tls = config.tls.is_some(),
        grpc = raw.grpc.listen,
        data_dir = %raw.node.data_dir.display(),
        // Autopilot decides on them for a node that enrolls.
        copies = (!raw.cluster.enroll).then_some(config.copies),
        write_copies = (!raw.cluster.enroll).then_some(config.write_copies),
        "node started"
    );
}

/// Binds the directory to the cluster; false while the cluster has no name.
fn bind(raft: &RaftNode, directory: &DataDir) -> Result<bool, StartupError> {
    let cluster = log::read(raft, query::cluster)
        .map_err(|error| StartupError::Failed(LogError::Fatal(error.to_string())))?;
    let Some(cluster) = cluster else {
        return Ok(false);
    };
    directory.bind_cluster(&cluster.cluster_id)?;
    Ok(true)
}

/// Gives the reserve up and makes it again as the disk fills and empties.
fn tend_reserve(reserve: Reserve, work: &Shutdown) {
    let reserve = Arc::new(reserve);
    let job = Job::new(
        work,
        "disk-reserve",
        "maintain the disk space reserve",
        RESERVE_INTERVAL,
    );
    let mut job = job.delayed().steady();
    work.background("maintain the disk space reserve", async move {
        loop {
            let reserve = reserve.clone();
            let tend = async {
                let tended = runtime::blocking(move || reserve.tend()).await;
                Ok::<_, StartupError>(tended.map_err(|_| StartupError::Interrupted)??)
            };
            job.run(tend).await;
        }
    });
}
