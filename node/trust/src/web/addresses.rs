//! Spares later connections the wait for a host's dead address. The HTTP library tries the addresses one after another,
//! so an address that connected late is tried first from then on.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connection, HttpInfo};
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::time::Instant;

/// A connection that takes less than this has not waited for a dead address.
const LATE: Duration = Duration::from_millis(500);
const REMEMBERED: usize = 64;

/// The addresses that connected late, most recent first.
static PREFERRED: Mutex<VecDeque<IpAddr>> = Mutex::new(VecDeque::new());

/// Returns the addresses of a host, in the order in which to try them.
pub async fn look_up(host: String) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::from_iter(tokio::net::lookup_host((host, 0)).await?);
    let preferred = PREFERRED.lock();
    let rank = |address: &SocketAddr| preferred.iter().position(|one| *one == address.ip());
    addresses.sort_by_key(|address| rank(address).unwrap_or(REMEMBERED));
    Ok(addresses)
}

pub(super) struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let found = look_up(name.as_str().to_owned());
        Box::pin(async { Ok(Box::new(found.await?.into_iter()) as Addrs) })
    }
}

/// Awaits a connection, and remembers its address if it came late.
pub(super) async fn learn<C: Connection, E>(
    connecting: impl Future<Output = Result<C, E>>,
) -> Result<C, E> {
    let (started, mut extras) = (Instant::now(), Default::default());
    let connection = connecting.await?;
    connection.connected().get_extras(&mut extras);
    if let Some(info) = extras
        .get::<HttpInfo>()
        .filter(|_| started.elapsed() >= LATE)
    {
        let (address, mut preferred) = (info.remote_addr().ip(), PREFERRED.lock());
        preferred.retain(|one| *one != address);
        preferred.push_front(address);
        preferred.truncate(REMEMBERED);
    }
    Ok(connection)
}
