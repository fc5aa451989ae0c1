//! The pool of additional connections to one peer, and the traffic counters that determine how many are used.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use proto::stripe::Empty;
use proto::stripe::stripes_client::StripesClient;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::{Budget, Direction};

/// How long an idle connection is kept. Reusing it saves the next transfer the TCP and TLS handshakes.
const SPARE_TTL: Duration = Duration::from_secs(30);
/// The minimum round-trip time for striping. With a shorter round-trip time, the window of a single connection already
/// allows more than 1 Gbit/s.
pub(crate) const LONG_ROUND_TRIP: Duration = Duration::from_millis(15);
/// How long striping stays off after a ping faster than `LONG_ROUND_TRIP`. A busy nearby peer answers most pings late,
/// and striping would only add to its load.
const SHORT_FOR: Duration = Duration::from_secs(30);
/// The minimum number of bytes per round trip for striping. Below this, throughput is not limited by the TCP window, so
/// more connections would not help.
const FAST_BYTES_PER_ROUND_TRIP: u64 = 1 << 20;
/// The minimum traffic per round trip for each additional connection, so that no connection is so slow that it appears
/// stalled.
const STRIPE_BYTES_PER_ROUND_TRIP: u64 = 256 << 10;

/// The connection pool and traffic counters for one peer, shared by all transfers with that peer.
pub struct Link {
    connect: Box<dyn Fn() -> Channel + Send + Sync>,
    spare: Mutex<Vec<(Instant, StripesClient<Channel>)>>,
    traffic: [Traffic; 2],
    short_until: Mutex<Option<Instant>>,
    pub(crate) budget: Budget,
}

/// The traffic with a peer in one direction. It is summed over all transfers, because transfers on the same connection
/// share its window.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: AtomicU64,
    /// Counts the active transfers through its reference count. Each transfer holds a clone while it is making
    /// progress.
    pub(crate) movers: Arc<()>,
}

impl Traffic {
    /// Awaits the future `period`. Returns the number of bytes that were transferred in the meantime, and the future's
    /// output.
    pub(crate) async fn during<T>(&self, period: impl Future<Output = T>) -> (u64, T) {
        let before = self.bytes.load(Ordering::Relaxed);
        let outcome = period.await;
        (self.bytes.load(Ordering::Relaxed) - before, outcome)
    }
}

/// Returns how many additional connections each transfer should use, if `transfers` transfers together move
/// `bytes_per_round_trip`.
pub(crate) fn stripes_wanted(bytes_per_round_trip: u64, transfers: usize, most: usize) -> usize {
    if bytes_per_round_trip < FAST_BYTES_PER_ROUND_TRIP {
        return 0;
    }
    let stripes =
        usize::try_from(bytes_per_round_trip / STRIPE_BYTES_PER_ROUND_TRIP).unwrap_or(most);
    stripes.min(most).div_ceil(transfers.max(1))
}

impl Link {
    /// Creates the pool for one peer. Each call of `connect` must open a separate connection, with a stream window of
    /// at most 4 MiB.
    pub fn new(budget: Budget, connect: impl Fn() -> Channel + Send + Sync + 'static) -> Arc<Link> {
        Arc::new(Link {
            connect: Box::new(connect),
            spare: Mutex::default(),
            traffic: Default::default(),
            short_until: Mutex::default(),
            budget,
        })
    }

    /// Records a ping's round-trip time.
    pub fn note_round_trip(&self, time: Duration) {
        if time < LONG_ROUND_TRIP {
            *self.short_until.lock() = Some(Instant::now() + SHORT_FOR);
        }
    }

    pub(crate) fn is_short(&self) -> bool {
        self.short_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }

    pub(crate) fn traffic(&self, direction: Direction) -> &Traffic {
        &self.traffic[direction as usize]
    }

    /// Takes a connection from the pool, or opens a new one. Each connection carries one stream of pieces at a time,
    /// because two streams that share a flow control window could deadlock.
    pub(crate) fn take(&self) -> StripesClient<Channel> {
        let spare = self.spare().pop();
        spare.map_or_else(
            || StripesClient::new((self.connect)()),
            |(_, client)| client,
        )
    }

    pub(crate) fn put_back(self: &Arc<Self>, client: StripesClient<Channel>) {
        self.spare().push((Instant::now(), client));
        let link = Arc::downgrade(self);
        tokio::spawn(async move {
            sleep(SPARE_TTL).await;
            if let Some(link) = link.upgrade() {
                link.spare()
                    .retain(|(since, _)| since.elapsed() < SPARE_TTL);
            }
        });
    }

    /// Measures the round-trip time with a ping, including the handshakes if a new connection is needed. Returns `None`
    /// if the ping fails, for example because the peer does not support striping.
    pub(crate) async fn round_trip(self: &Arc<Self>) -> Option<Duration> {
        let (mut client, started) = (self.take(), Instant::now());
        let reply = client.ping(Empty {}).await;
        self.put_back(client);
        reply.ok().map(|_| started.elapsed())
    }

    fn spare(&self) -> MutexGuard<'_, Vec<(Instant, StripesClient<Channel>)>> {
        self.spare.lock()
    }
}
