//! A machine that runs one node as systemd would: its disks, its clock, its ports and its process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use metadata::ids::NodeId;
use node::assemble::host::{
    GrpcListener, GrpcServer, Host, HttpHandler, HttpListener, HttpServer, Stores,
};
use node::assemble::{Node, StartupError};
use node::config::Config;
use runtime::{Clock, ManualClock};
use storage::blob::MemoryBlobs;
use storage::error::StorageError;
use storage::layout::{DataDir, LOCK, assigned};
use storage::state::StateStore as _;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trust::link::Network;

use crate::disk::{Log, State};
use crate::lock;
use crate::network::{Interface, Net, ip};
use crate::plan::{Goal, Planted, REGIONS, Role, Spec, ZONES};
use crate::report::{Findings, Rule};

const DISK_BYTES: u64 = 1 << 30;
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// A file that stands for a store's own files: when the node deletes it, the store is empty.
const MARKER: &str = "simulated";

/// What all machines of a run share.
pub(crate) struct Site {
    pub(crate) net: Arc<Net>,
    pub(crate) directory: PathBuf,
    /// Settings besides the defaults, as `section.key` and value.
    pub(crate) settings: Vec<(&'static str, String)>,
    pub(crate) planted: Option<Planted>,
    pub(crate) goal: Goal,
    pub(crate) has_slow_syncs: bool,
    pub(crate) findings: Findings,
    /// The true time.
    pub(crate) clock: Clock,
}

pub(crate) struct Machine {
    pub(crate) index: usize,
    pub(crate) role: Role,
    pub(crate) zone: Option<usize>,
    site: Arc<Site>,
    clock: ManualClock,
    parts: Mutex<Parts>,
}

pub(crate) struct Parts {
    /// It has joined, and was not removed for good.
    pub(crate) exists: bool,
    pub(crate) region: usize,
    /// The region that its node names, if `region` only decides its latencies.
    pub(crate) label: Option<String>,
    pub(crate) former_regions: BTreeSet<usize>,
    pub(crate) is_full: bool,
    pub(crate) is_hung: bool,
    pub(crate) skew_seconds: i64,
    /// The highest log index that the node had applied before any of its crashes.
    pub(crate) applied_before_crash: u64,
    pub(crate) log: Log,
    pub(crate) state: Arc<State>,
    pub(crate) blobs: MemoryBlobs,
    process: Option<Process>,
    http: Option<(HttpHandler, CancellationToken)>,
}

#[derive(Clone)]
struct Process {
    machine: Arc<Machine>,
    terminate: CancellationToken,
    dead: CancellationToken,
}

impl Machine {
    pub(crate) fn new(index: usize, spec: Spec, site: Arc<Site>) -> Arc<Machine> {
        let clock = ManualClock::running(site.clock.unix_ms());
        let parts = Parts {
            exists: false,
            region: spec.region,
            label: None,
            former_regions: BTreeSet::new(),
            is_full: false,
            is_hung: false,
            skew_seconds: 0,
            applied_before_crash: 0,
            log: Log::default(),
            state: Arc::default(),
            blobs: MemoryBlobs::new(),
            process: None,
            http: None,
        };
        Arc::new(Machine {
            index,
            role: spec.role,
            zone: spec.zone,
            site,
            clock,
            parts: Mutex::new(parts),
        })
    }

    pub(crate) fn parts(&self) -> MutexGuard<'_, Parts> {
        lock(&self.parts)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.parts().process.is_some()
    }

    /// Its HTTP port, and the signal of the process's death.
    pub(crate) fn http(&self) -> Option<(HttpHandler, CancellationToken)> {
        self.parts().http.clone()
    }

    pub(crate) fn grpc_address(&self) -> String {
        format!("{}:5100", ip(self.index))
    }

    /// The node ID on its disk.
    pub(crate) fn node_id(&self) -> Option<NodeId> {
        assigned::owner(&self.path("data"))
            .ok()?
            .map(|(node, _)| node)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.site.directory.join(format!("{}.{name}", self.index))
    }

    /// `peers` are the addresses in its join token; the founder has none.
    pub(crate) fn install(self: &Arc<Self>, peers: &[String]) -> anyhow::Result<()> {
        std::fs::write(self.path("peers"), peers.join("\n"))?;
        self.parts().exists = true;
        self.start_with(peers.is_empty())
    }

    pub(crate) fn start(self: &Arc<Self>) -> anyhow::Result<()> {
        self.start_with(false)
    }

    fn start_with(self: &Arc<Self>, is_founder: bool) -> anyhow::Result<()> {
        if self.is_running() || !self.parts().exists {
            return Ok(());
        }
        let config = self.config(is_founder)?;
        let process = Process {
            machine: self.clone(),
            terminate: CancellationToken::new(),
            dead: CancellationToken::new(),
        };
        let mut parts = self.parts();
        self.site.net.power_on(self.index, parts.region);
        parts.process = Some(process.clone());
        let span = tracing::error_span!(parent: None, "machine", index = self.index);
        tokio::spawn(process.supervise(config).instrument(span));
        Ok(())
    }

    /// As `init` and `join` write it, but without TLS for clients.
    fn config(&self, is_founder: bool) -> anyhow::Result<Config> {
        let is_mislabelled = self.site.planted == Some(Planted::WrongLabels);
        let region = REGIONS[if is_mislabelled {
            0
        } else {
            self.parts().region
        }];
        let label = self.parts().label.clone();
        let blobs = match self.role {
            Role::Holder => "hold",
            Role::Witness => "none",
            Role::Edge => "cache",
        };
        let mut settings = vec![
            ("node.data_dir", self.path("data").display().to_string()),
            ("node.region", label.unwrap_or_else(|| region.to_owned())),
            ("node.blobs", blobs.to_owned()),
            ("http.listen", format!("{}:5000", ip(self.index))),
            ("http.open", "true".to_owned()),
            ("grpc.listen", self.grpc_address()),
            ("cluster.enroll", "true".to_owned()),
            (
                "cluster.secret_file",
                self.site.directory.join("secret").display().to_string(),
            ),
            (
                "cluster.peers_file",
                self.path("peers").display().to_string(),
            ),
            ("registry.read_level", "tags".to_owned()),
            ("storage.reserve_bytes", "0".to_owned()),
        ];
        if let Some(zone) = self.zone {
            settings.push(("node.zone", ZONES[zone].to_owned()));
        }
        if is_founder {
            settings.push((
                "cluster.members",
                format!("[{{ id = 1, grpc = \"{}\" }}]", self.grpc_address()),
            ));
        }
        let variable = |(key, value): (&str, String)| {
            (
                format!("ARGOSY__{}", key.replace('.', "__").to_uppercase()),
                value,
            )
        };
        let variables = settings
            .into_iter()
            .chain(self.site.settings.clone())
            .map(variable);
        // A later value replaces an earlier one.
        Ok(node::config::load(None, BTreeMap::from_iter(variables), &[])?.config)
    }

    /// Sends SIGTERM, and waits for the end.
    pub(crate) async fn stop(&self) {
        let process = self.parts().process.clone();
        if let Some(process) = process {
            process.terminate.cancel();
            process.dead.cancelled().await;
        }
    }

    /// Ends the process at once. Its tasks run on for a while, but reach neither the network nor these stores.
    pub(crate) fn crash(&self, is_powered: bool) -> anyhow::Result<()> {
        let mut parts = self.parts();
        let is_powered = is_powered && parts.process.is_some();
        self.site.net.kill(self.index, is_powered);
        let Some(process) = parts.process.take() else {
            return Ok(());
        };
        process.dead.cancel();
        parts.http = None;
        parts.applied_before_crash = parts
            .applied_before_crash
            .max(parts.state.applied()?.index.0);
        parts.log = parts.log.after_crash(is_powered)?;
        parts.state = Arc::new(parts.state.after_crash()?);
        parts.blobs = if !is_powered && self.site.planted == Some(Planted::LyingDisks) {
            MemoryBlobs::with_clock(self.clock.clock())
        } else {
            parts.blobs.fork()
        };
        // The dead process still holds the old one.
        ignore_missing(std::fs::remove_file(self.path("data").join(LOCK)))
    }

    pub(crate) fn wipe(&self) -> anyhow::Result<()> {
        self.crash(false)?;
        let mut parts = self.parts();
        parts.state = Arc::default();
        parts.blobs = MemoryBlobs::new();
        (parts.is_full, parts.is_hung) = (false, false);
        ignore_missing(std::fs::remove_dir_all(self.path("data")))
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        let mut parts = self.parts();
        parts.is_full = is_full;
        parts.limit_blobs();
    }

    /// Returns true if this changes anything.
    pub(crate) fn set_hung(&self, is_hung: bool) -> bool {
        let mut parts = self.parts();
        parts.blobs.set_hung(is_hung);
        std::mem::replace(&mut parts.is_hung, is_hung) != is_hung
    }

    pub(crate) fn set_skew(&self, seconds: i64) {
        self.parts().skew_seconds = seconds;
        let now_ms = self.site.clock.unix_ms();
        self.clock
            .set_unix_ms(now_ms.saturating_add_signed(seconds.saturating_mul(1000)));
    }
}

impl Parts {
    pub(crate) fn takes_blobs(&self) -> bool {
        !self.is_full && !self.is_hung
    }

    fn limit_blobs(&self) {
        self.blobs.limit(
            DISK_BYTES,
            if self.is_full {
                // The trash takes no space in this store, so the shortage must exceed what a node expects to gain from it.
                2 * DISK_BYTES
            } else {
                1 << 20
            },
        );
    }
}

fn ignore_missing(removed: std::io::Result<()>) -> anyhow::Result<()> {
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

impl Process {
    async fn supervise(self, config: Config) {
        let outcome = Box::pin(self.serve(config)).await;
        if self.dead.is_cancelled() {
            return;
        }
        let (machine, findings) = (&self.machine, &self.machine.site.findings);
        let restart = async {
            machine.crash(true)?;
            match outcome {
                Ok(()) => return Ok(()),
                // The binary restarts itself.
                Err(StartupError::Retired) => {}
                Err(error) => {
                    findings.add(
                        Rule::NodeFailed,
                        format!("machine {}: {error}", machine.index),
                    );
                    tokio::time::sleep(RESTART_DELAY).await;
                }
            }
            machine.start()
        };
        if let Err(error) = restart.await {
            findings.add(Rule::Simulator, error.to_string());
        }
    }

    /// What `argosy serve` does.
    async fn serve(&self, mut config: Config) -> Result<(), StartupError> {
        match self
            .until_signal(node::enroll::run_on(&mut config, self))
            .await
        {
            Some(enrolled) => enrolled?,
            None => return Ok(()),
        }
        let node = Node::start_on(&config, Arc::new(self.clone())).await?;
        let ended = self.until_signal(node.run()).await;
        let stopped = tokio::spawn(node.stop());
        match ended {
            Some(Err(error)) => Err(error),
            None => stopped.await.map_err(|_| StartupError::Interrupted),
        }
    }

    async fn until_signal<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.dead.cancelled() => None,
            () = self.terminate.cancelled() => None,
            done = Box::pin(work) => Some(done),
        }
    }
}

/// Whether the store in `directory` is new.
fn mark(directory: &Path) -> Result<bool, StorageError> {
    let path = directory.join(MARKER);
    let is_new = !path.exists();
    storage::durable::write_file(&path, b"")?;
    Ok(is_new)
}

#[async_trait]
impl Host for Process {
    fn clock(&self) -> Clock {
        self.machine.clock.clock()
    }

    fn network(&self) -> Arc<dyn Network> {
        Arc::new(Interface {
            net: self.machine.site.net.clone(),
            machine: self.machine.index,
            dead: self.dead.clone(),
        })
    }

    fn open_stores(&self, _: &Config, directory: &DataDir) -> Result<Stores, StartupError> {
        if self.dead.is_cancelled() {
            return Err(StartupError::Interrupted);
        }
        let mut parts = self.machine.parts();
        if mark(&directory.raft_dir())? {
            let is_forgetful = self.machine.index == 1
                && self.machine.site.planted == Some(Planted::ForgetfulState);
            parts.log = Log::new(self.machine.site.has_slow_syncs);
            parts.state = Arc::new(State::new(is_forgetful));
        }
        if mark(&directory.local_dir())? {
            parts.blobs = MemoryBlobs::with_clock(self.clock());
        }
        parts.limit_blobs();
        Ok(Stores {
            log: Arc::new(parts.log.clone()),
            state: parts.state.clone(),
            blobs: Arc::new(parts.blobs.clone()),
            damage: Box::new(|| Box::pin(std::future::pending())),
        })
    }

    async fn listen_grpc(&self, _: &str) -> Result<Box<dyn GrpcListener>, StartupError> {
        Ok(Box::new(self.clone()))
    }

    async fn listen_http(
        &self,
        _: &'static str,
        _: &str,
    ) -> Result<Box<dyn HttpListener>, StartupError> {
        Ok(Box::new(self.clone()))
    }
}

impl GrpcListener for Process {
    fn serve(
        self: Box<Self>,
        server: GrpcServer,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        if self.dead.is_cancelled() {
            return Box::pin(std::future::ready(Ok(())));
        }
        let mut accepted = self.machine.site.net.listen(self.machine.index);
        let credentials = server.credentials();
        let greet = move |end| {
            let credentials = credentials.clone();
            async move { credentials.accept_stream(end).await }
        };
        let incoming = futures::stream::poll_fn(move |context| accepted.poll_recv(context));
        Box::pin(server.serve(incoming.map(greet).buffer_unordered(1024)))
    }
}

impl HttpListener for Process {
    fn serve(self: Box<Self>, server: HttpServer) -> BoxFuture<'static, ()> {
        let (handler, stop) = server.into_handler();
        Box::pin(async move {
            let serve = async {
                self.machine.parts().http = Some((handler, self.dead.clone()));
                stop.cancelled().await;
                self.machine.parts().http = None;
            };
            tokio::select! {
                biased;
                () = self.dead.cancelled() => {}
                () = serve => {}
            }
        })
    }
}
