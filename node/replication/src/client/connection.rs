//! One peer: its channels and its health.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use metadata::ids::NodeId;
use parking_lot::{Mutex, MutexGuard};
use striping::{Budget, Direction, Link, Striped};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint, Uri};
use trust::Dialer;

use super::probe::Suspicion;
use crate::contact::Contact;
use crate::peers::{BlobPart, Flow};
use crate::transport::{self, Client};

/// Failures in a row after which a peer counts as unreachable. One alone may be a connection that broke while idle.
const FAILURES_MAX: u32 = 2;

/// The weight of a new round trip in the average is one in this many, as TCP has it.
const SMOOTHING: u64 = 8;
const SHORT_BYTES: u64 = 1 << 20;

pub(super) struct Connection {
    pub(super) node: NodeId,
    pub(super) address: String,
    /// Of the credentials that it connects with.
    pub(super) edition: u64,
    channels: Mutex<Channels>,
    stripes: Arc<Link>,
    /// Bytes of fetches, over all channels.
    pub(super) received: Arc<AtomicU64>,
    health: Mutex<Health>,
    contact: Mutex<Contact>,
    suspicion: Mutex<Suspicion>,
    detour: Mutex<Option<Arc<Connection>>>,
    dialer: Dialer,
    endpoint: Endpoint,
    paced_endpoint: Endpoint,
}

/// Each is made on first use. Closing one lets its calls in progress complete.
#[derive(Default)]
struct Channels {
    control: Option<Channel>,
    bulk: Option<Bulk>,
}

#[derive(Clone)]
struct Bulk {
    eager: Channel,
    paced: Channel,
    /// For short fetches, which must neither wait behind long ones nor delay pings.
    short: Channel,
}

#[derive(Clone, Copy, Default)]
struct Health {
    pinged_at: Option<Instant>,
    smoothed_us: Option<u64>,
    /// Failures since the last answer.
    failures: u32,
}

impl Connection {
    pub(super) fn new(
        dialer: &Dialer,
        node: NodeId,
        address: String,
        budget: Budget,
    ) -> Result<Connection, tonic::transport::Error> {
        // Read first: credentials that are replaced meanwhile make a new connection, not one that is kept for ever.
        let edition = dialer.edition();
        let endpoint = |flow| transport::endpoint(dialer, node, &address, flow);
        let endpoints = [endpoint(Flow::Eager)?, endpoint(Flow::Paced)?];
        Ok(Connection::at(
            dialer, edition, node, address, endpoints, budget,
        ))
    }

    /// The same peer, with every call relayed by the peer of `via`.
    pub(super) fn through(
        &self,
        via: &Connection,
    ) -> Result<Connection, Box<dyn std::error::Error>> {
        let origin: Uri = trust::relay_origin(self.node.0).parse()?;
        let endpoint = |flow| {
            transport::endpoint(&self.dialer, via.node, &via.address, flow)
                .map(|endpoint| endpoint.origin(origin.clone()))
        };
        let endpoints = [endpoint(Flow::Eager)?, endpoint(Flow::Paced)?];
        // Stripes would end at the relay.
        let (address, unstriped) = (via.address.clone(), Budget::new(0));
        Ok(Connection {
            received: self.received.clone(),
            ..Connection::at(
                &self.dialer,
                self.edition,
                self.node,
                address,
                endpoints,
                unstriped,
            )
        })
    }

    fn at(
        dialer: &Dialer,
        edition: u64,
        node: NodeId,
        address: String,
        [endpoint, paced]: [Endpoint; 2],
        budget: Budget,
    ) -> Connection {
        let (striping, stripe) = (dialer.clone(), endpoint.clone());
        Connection {
            node,
            edition,
            channels: Mutex::default(),
            stripes: Link::new(budget, move || striping.connect_lazy(&stripe)),
            address,
            received: Arc::default(),
            health: Mutex::default(),
            contact: Mutex::new(Contact::new()),
            suspicion: Mutex::default(),
            dialer: dialer.clone(),
            detour: Mutex::default(),
            endpoint,
            paced_endpoint: paced,
        }
    }

    fn bulk_channels(&self) -> Bulk {
        let open = || Bulk {
            eager: self.dialer.connect_lazy(&self.endpoint),
            paced: self.dialer.connect_lazy(&self.paced_endpoint),
            short: self.dialer.connect_lazy(&self.paced_endpoint),
        };
        self.channels.lock().bulk.get_or_insert_with(open).clone()
    }

    pub(super) fn has_bulk(&self) -> bool {
        self.channels.lock().bulk.is_some()
    }

    pub(super) fn close_bulk(&self) {
        self.channels.lock().bulk = None;
    }

    /// For a peer that is no longer pinged. Only its round-trip time stays true for long.
    pub(super) fn close(&self) {
        *self.channels.lock() = Channels::default();
        *self.suspicion() = Suspicion::default();
        *self.detour() = None;
        *self.contact() = Contact::new();
        self.with_health(|health| (health.pinged_at, health.failures) = (None, 0));
    }

    /// `None` while it is not pinged.
    pub(super) fn pinged_at(&self) -> Option<Instant> {
        self.with_health(|health| health.pinged_at)
    }

    /// A peer's silence counts from its first ping.
    pub(super) fn begin_ping(&self) {
        if self.with_health(|health| health.pinged_at.replace(Instant::now()).is_none()) {
            *self.contact() = Contact::new();
        }
    }

    /// For streams of bytes.
    pub(super) fn bulk(&self, flow: Flow, direction: Direction) -> Client {
        transport::client(self.striped(flow, direction))
    }

    fn striped(&self, flow: Flow, direction: Direction) -> Striped {
        let channel = match flow {
            Flow::Eager => self.bulk_channels().eager,
            Flow::Paced => self.bulk_channels().paced,
        };
        Striped::new(channel, self.stripes.clone(), direction)
    }

    pub(super) fn for_part(&self, part: &BlobPart) -> Client {
        let channel = if part.range.end.saturating_sub(part.range.start) <= SHORT_BYTES {
            Striped::never(self.bulk_channels().short)
        } else if part.may_stripe {
            self.striped(part.flow, Direction::Response)
        } else {
            Striped::never(self.bulk_channels().paced)
        };
        transport::client(channel.counting(self.received.clone()))
    }

    /// Saves the first pull two handshakes on each connection.
    pub(super) fn preconnect(&self) {
        let Bulk { eager, short, .. } = self.bulk_channels();
        for channel in [eager, short] {
            let mut client = transport::client(Striped::never(channel));
            tokio::spawn(
                async move { drop(client.ping(proto::blob::PingRequest::default()).await) },
            );
        }
    }

    /// For small calls.
    pub(super) fn control(&self) -> Client {
        let open = || self.dialer.connect_lazy(&self.endpoint);
        let channel = self
            .channels
            .lock()
            .control
            .get_or_insert_with(open)
            .clone();
        transport::client(Striped::never(channel))
    }

    pub(super) fn short(&self) -> Client {
        transport::client(Striped::never(self.bulk_channels().short))
    }

    /// With a connection of its own.
    pub(super) fn fresh(&self) -> Client {
        transport::client(Striped::never(self.dialer.connect_lazy(&self.endpoint)))
    }

    pub(super) fn suspicion(&self) -> MutexGuard<'_, Suspicion> {
        self.suspicion.lock()
    }

    pub(super) fn detour(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.detour.lock()
    }

    pub(super) fn answered(&self, round_trip: Duration) {
        self.stripes.note_round_trip(round_trip);
        let sample = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX / SMOOTHING);
        self.with_health(|health| {
            let smoothed = health
                .smoothed_us
                .map_or(sample, |old| (old * (SMOOTHING - 1) + sample) / SMOOTHING);
            (health.smoothed_us, health.failures) = (Some(smoothed), 0);
        });
    }

    pub(super) fn contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock()
    }

    pub(super) fn failed(&self) {
        self.with_health(|health| health.failures = health.failures.saturating_add(1));
    }

    /// A peer that was never tried counts as reachable.
    pub(super) fn is_reachable(&self) -> bool {
        self.with_health(|health| health.failures < FAILURES_MAX) && !self.contact().is_blocked()
    }

    pub(super) fn round_trip_us(&self) -> Option<u64> {
        self.with_health(|health| health.smoothed_us)
            .filter(|_| self.is_reachable())
    }

    /// A peer that does not answer serves nobody.
    pub(super) fn serves_clients(&self) -> bool {
        self.is_reachable() && self.contact().report().serves_clients
    }

    /// A peer older than 0.6.0 does not measure its load, so any client counts as load there.
    pub(super) fn is_busy(&self) -> bool {
        let is_busy = self.contact().report().is_busy;
        is_busy.map_or_else(|| self.serves_clients(), |busy| busy && self.is_reachable())
    }

    pub(super) fn refuses_copies(&self) -> bool {
        self.contact().report().refuses_copies
    }

    fn with_health<T>(&self, body: impl FnOnce(&mut Health) -> T) -> T {
        body(&mut self.health.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn health_follows_answers_and_failures() {
        let peer = Connection::new(
            &Dialer::plain(),
            NodeId(2),
            "127.0.0.1:1".into(),
            Budget::default(),
        )
        .unwrap();
        assert!(peer.is_reachable());
        assert_eq!(peer.round_trip_us(), None);
        peer.answered(Duration::from_micros(800));
        assert_eq!(peer.round_trip_us(), Some(800));
        peer.answered(Duration::from_micros(1_600));
        assert_eq!(peer.round_trip_us(), Some(900));
        peer.failed();
        assert!(peer.is_reachable());
        peer.failed();
        assert!(!peer.is_reachable());
        assert_eq!(peer.round_trip_us(), None);
        peer.answered(Duration::from_micros(900));
        assert!(peer.is_reachable());
        assert_eq!(peer.round_trip_us(), Some(900));
    }

    #[tokio::test]
    async fn a_peer_serves_clients_as_long_as_it_answers() {
        let peer = Connection::new(
            &Dialer::plain(),
            NodeId(2),
            "127.0.0.1:1".into(),
            Budget::default(),
        )
        .unwrap();
        assert!(!peer.serves_clients());
        peer.contact().hear(proto::blob::PingReply {
            serves_clients: true,
            ..Default::default()
        });
        assert!(peer.serves_clients());
        peer.failed();
        peer.failed();
        assert!(!peer.serves_clients());
    }
}
