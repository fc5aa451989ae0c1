//! The network between the machines: connections with TCP's timeouts, over links that can be damaged.

mod pipe;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ::tests::rng::Rng;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};
use trust::link::{CONNECT_TIMEOUT, Connecting, Network, UNACKNOWLEDGED_TIMEOUT};

pub(crate) use self::pipe::End;
use self::pipe::Pipe;
use crate::lock;
use crate::plan::{LinkFault, REGIONS};

/// The operator's machine, whose links never fail.
pub(crate) const OPERATOR: usize = 253;
const PACKET_BYTES: usize = 1380;
const SYN_INTERVAL: Duration = Duration::from_secs(1);
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Linux's defaults, for connections that set no timeouts of their own.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
const DEFAULT_UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(900);

/// An address that is reserved for documentation. No socket is ever opened.
pub(crate) fn ip(machine: usize) -> String {
    format!("192.0.2.{}", machine + 1)
}

pub(crate) fn machine_at(host: &str) -> Option<usize> {
    host.strip_prefix("192.0.2.")?
        .parse::<usize>()
        .ok()?
        .checked_sub(1)
}

/// How bytes travel on a link that works.
#[derive(Clone, Copy)]
struct Path {
    latency: Duration,
    bytes_per_second: u64,
}

#[derive(Default)]
struct Host {
    region: usize,
    is_powered: bool,
    /// Added to each way of its links with other nodes.
    delay_ms: u64,
    listener: Option<mpsc::UnboundedSender<End>>,
}

#[derive(Default)]
struct Links {
    hosts: BTreeMap<usize, Host>,
    latency_ms: [[u64; REGIONS.len()]; REGIONS.len()],
    /// By the machine that opens a connection, and the one that accepts it.
    faults: BTreeMap<(usize, usize), LinkFault>,
}

/// What a machine has sent and received. A message is one write, which TLS has made of what was ready.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

pub(crate) struct Net {
    links: Mutex<Links>,
    pipes: Mutex<Vec<Weak<Pipe>>>,
    /// Two runs that differ in anything rarely agree on this.
    pub(crate) sent_bytes: AtomicU64,
    traffic: Mutex<BTreeMap<usize, Traffic>>,
}

impl Net {
    pub(crate) fn start(rng: &mut Rng) -> Arc<Net> {
        let mut links = Links::default();
        for one in 0..REGIONS.len() {
            for other in 0..=one {
                let latency_ms = if one == other { 1 } else { rng.range(8, 70) };
                links.latency_ms[one][other] = latency_ms;
                links.latency_ms[other][one] = latency_ms;
            }
        }
        links.hosts.entry(OPERATOR).or_default().is_powered = true;
        let net = Arc::new(Net {
            links: Mutex::new(links),
            pipes: Mutex::default(),
            sent_bytes: AtomicU64::default(),
            traffic: Mutex::default(),
        });
        let retransmitting = net.clone();
        tokio::spawn(async move {
            loop {
                sleep(RETRANSMIT_INTERVAL).await;
                retransmitting
                    .pipes()
                    .iter()
                    .for_each(|pipe| pipe.retransmit());
            }
        });
        net
    }

    fn pipes(&self) -> Vec<Arc<Pipe>> {
        let mut pipes = lock(&self.pipes);
        pipes.retain(|pipe| pipe.strong_count() > 0);
        pipes.iter().filter_map(Weak::upgrade).collect()
    }

    fn count(&self, machines: [usize; 2], size_bytes: u64) {
        self.sent_bytes.fetch_add(size_bytes, Ordering::Relaxed);
        let mut traffic = lock(&self.traffic);
        for machine in machines {
            let own = traffic.entry(machine).or_default();
            own.messages += 1;
            own.bytes += size_bytes;
        }
    }

    /// By machine, since the last call.
    pub(crate) fn take_traffic(&self) -> BTreeMap<usize, Traffic> {
        std::mem::take(&mut lock(&self.traffic))
    }

    pub(crate) fn connections(&self, machine: usize) -> usize {
        let pipes = self.pipes().into_iter();
        pipes.filter(|pipe| pipe.is_open_at(machine)).count()
    }

    pub(crate) fn power_on(&self, machine: usize, region: usize) {
        let mut links = lock(&self.links);
        let host = links.hosts.entry(machine).or_default();
        host.region = region;
        host.is_powered = true;
    }

    /// Ends the machine's process. Its peers are told unless it has lost its power.
    pub(crate) fn kill(&self, machine: usize, is_powered: bool) {
        if let Some(host) = lock(&self.links).hosts.get_mut(&machine) {
            host.is_powered = is_powered;
            host.listener = None;
        }
        self.pipes()
            .iter()
            .for_each(|pipe| pipe.kill(machine, is_powered));
    }

    /// The connections to the machine's gRPC port, until it listens anew or dies.
    pub(crate) fn listen(&self, machine: usize) -> mpsc::UnboundedReceiver<End> {
        let (sender, receiver) = mpsc::unbounded_channel();
        lock(&self.links).hosts.entry(machine).or_default().listener = Some(sender);
        receiver
    }

    pub(crate) fn damage(&self, from: usize, to: usize, fault: LinkFault) {
        let mut links = lock(&self.links);
        links.faults.insert((from, to), fault);
        if fault != LinkFault::OneWay {
            links.faults.insert((to, from), fault);
        }
    }

    pub(crate) fn delay(&self, machine: usize, delay_ms: u64) {
        lock(&self.links).hosts.entry(machine).or_default().delay_ms = delay_ms;
    }

    pub(crate) fn mend(&self) {
        lock(&self.links).faults.clear();
    }

    pub(crate) fn faults(&self) -> BTreeMap<(usize, usize), LinkFault> {
        lock(&self.links).faults.clone()
    }

    /// Returns the fault on the connections that `from` opens to `to`.
    pub(crate) fn fault(&self, from: usize, to: usize) -> Option<LinkFault> {
        lock(&self.links).faults.get(&(from, to)).copied()
    }

    /// Returns true if the link between the two machines has no fault in either direction.
    pub(crate) fn is_sound(&self, one: usize, other: usize) -> bool {
        self.fault(one, other).is_none() && self.fault(other, one).is_none()
    }

    /// `None` if a write of this size does not arrive, on a connection from `client` to `server`.
    fn path(&self, [client, server]: [usize; 2], size_bytes: usize) -> Option<Path> {
        let links = lock(&self.links);
        let region = |machine| {
            links
                .hosts
                .get(&machine)
                .filter(|host| host.is_powered)
                .map(|host| host.region)
        };
        let latency_ms = links.latency_ms[region(client)?][region(server)?];
        let (latency_ms, bytes_per_second) = match links.faults.get(&(client, server)) {
            Some(LinkFault::Cut | LinkFault::OneWay) => return None,
            Some(LinkFault::SmallOnly) if size_bytes > PACKET_BYTES => return None,
            Some(LinkFault::Slow) => (150, 250_000),
            _ if client == OPERATOR => (1, 125_000_000),
            _ => (
                latency_ms + links.hosts[&client].delay_ms + links.hosts[&server].delay_ms,
                125_000_000,
            ),
        };
        Some(Path {
            latency: Duration::from_millis(latency_ms),
            bytes_per_second,
        })
    }

    async fn handshake(&self, machines: [usize; 2]) {
        loop {
            match self.path(machines, 0) {
                Some(path) => return sleep(2 * path.latency).await,
                None => sleep(SYN_INTERVAL).await,
            }
        }
    }
}

/// The network as one process sees it.
#[derive(Clone)]
pub(crate) struct Interface {
    pub(crate) net: Arc<Net>,
    pub(crate) machine: usize,
    pub(crate) dead: CancellationToken,
}

impl std::fmt::Debug for Interface {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the interface of machine {}", self.machine)
    }
}

impl Interface {
    async fn open(
        self,
        uri: Uri,
        connect: Duration,
        unacknowledged: Duration,
    ) -> io::Result<TokioIo<End>> {
        let server = uri
            .host()
            .and_then(machine_at)
            .ok_or(io::ErrorKind::HostUnreachable)?;
        let machines = [self.machine, server];
        timeout(connect, self.net.handshake(machines)).await?;
        if self.dead.is_cancelled() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let listener = lock(&self.net.links)
            .hosts
            .get(&server)
            .and_then(|host| host.listener.clone());
        let listener = listener
            .filter(|listener| !listener.is_closed())
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        let pipe = Pipe::new(
            self.net.clone(),
            machines,
            [unacknowledged, UNACKNOWLEDGED_TIMEOUT],
        );
        lock(&self.net.pipes).push(Arc::downgrade(&pipe));
        let [client, server] = pipe.ends();
        listener
            .send(server)
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(TokioIo::new(client))
    }
}

impl Network for Interface {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        let own = self.clone();
        let open = move |uri| {
            Box::pin(
                own.clone()
                    .open(uri, DEFAULT_CONNECT_TIMEOUT, DEFAULT_UNACKNOWLEDGED_TIMEOUT),
            )
        };
        Box::pin(async move {
            endpoint
                .connect_with_connector(tower::service_fn(open))
                .await
        })
    }

    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        let own = self.clone();
        let open = move |uri| {
            Box::pin(
                own.clone()
                    .open(uri, CONNECT_TIMEOUT, UNACKNOWLEDGED_TIMEOUT),
            )
        };
        endpoint.connect_with_connector_lazy(tower::service_fn(open))
    }
}

#[cfg(test)]
mod tests;
