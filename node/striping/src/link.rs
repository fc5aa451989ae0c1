//! The way to one peer: its spare connections, and the traffic that decides how many are used.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use proto::stripe::Empty;
use proto::stripe::stripes_client::StripesClient;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::{Budget, Direction};

/// A kept connection saves the next layer two handshakes.
const SPARE_TTL: Duration = Duration::from_secs(30);
/// With less in flight, the window is not what limits a link.
const FAST_BYTES_PER_ROUND_TRIP: u64 = 1 << 20;
/// Each stripe moves a piece in a round trip at least, so that none looks stalled.
const STRIPE_BYTES_PER_ROUND_TRIP: u64 = 256 << 10;

/// Shared by all transfers with one peer.
pub struct Link {
    connect: Box<dyn Fn() -> Channel + Send + Sync>,
    spare: Mutex<Vec<(Instant, StripesClient<Channel>)>>,
    traffic: [Traffic; 2],
    pub(crate) budget: Budget,
}

/// Of one direction. Transfers that share a connection also share its window, so their sum counts.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: AtomicU64,
    /// Each transfer holds a clone while it moves.
    pub(crate) movers: Arc<()>,
}

impl Traffic {
    /// The bytes that move while `period` runs.
    pub(crate) async fn during<T>(&self, period: impl Future<Output = T>) -> (u64, T) {
        let before = self.bytes.load(Ordering::Relaxed);
        let outcome = period.await;
        (self.bytes.load(Ordering::Relaxed) - before, outcome)
    }
}

/// For one of `transfers` that together move so much.
pub(crate) fn stripes_wanted(bytes_per_round_trip: u64, transfers: usize, most: usize) -> usize {
    if bytes_per_round_trip < FAST_BYTES_PER_ROUND_TRIP {
        return 0;
    }
    let stripes =
        usize::try_from(bytes_per_round_trip / STRIPE_BYTES_PER_ROUND_TRIP).unwrap_or(most);
    stripes.min(most).div_ceil(transfers.max(1))
}

impl Link {
    /// Each call of `connect` must give a connection of its own, with a stream window of at most 4 MiB.
    pub fn new(budget: Budget, connect: impl Fn() -> Channel + Send + Sync + 'static) -> Arc<Link> {
        Arc::new(Link {
            connect: Box::new(connect),
            spare: Mutex::default(),
            traffic: Default::default(),
            budget,
        })
    }

    pub(crate) fn traffic(&self, direction: Direction) -> &Traffic {
        &self.traffic[direction as usize]
    }

    /// For one stripe at a time: two that shared a window could wait for each other.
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

    /// Includes the handshakes of a new connection. `None` if the peer cannot stripe.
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
