//! Connections until it is known who made them. Whoever reaches the port may begin one, and must not keep out those who belong
//! to the cluster.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use rustix::net::Shutdown;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use trust::{LiveCredentials, TlsStream};

/// Handshakes that may be under way at once; further callers wait.
const HANDSHAKES_MAX: usize = 1024;
/// Of one address; one more is turned away.
const HANDSHAKES_EACH_MAX: usize = 64;
/// Callers without a certificate that are let in within `STRANGER_TIME`; one more is turned away.
const STRANGERS_MAX: usize = 256;
/// How long each may stay connected: longer than a new node waits for the secret.
const STRANGER_TIME: Duration = Duration::from_secs(10);
/// Pause after a failed accept. When file descriptors ran out the listener fails again at once, until there is one.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Whoever connects, once it is known who that is. One that says nothing holds up nobody at another address.
pub(super) fn greeted(
    incoming: impl Stream<Item = io::Result<TcpStream>> + Send,
    credentials: LiveCredentials,
) -> impl Stream<Item = io::Result<TlsStream<TcpStream>>> {
    let places = Arc::new(Semaphore::new(STRANGERS_MAX));
    let addresses = Arc::new(Addresses::default());
    let greeting = move |caller: io::Result<TcpStream>| {
        let (credentials, places) = (credentials.clone(), places.clone());
        // Before the caller may have to wait for others to end.
        let entered = caller.and_then(|caller| {
            let address = caller.peer_addr()?.ip();
            Ok((caller, addresses.clone().enter(address)?))
        });
        async move {
            let (caller, _entered) = entered?;
            greet(caller, &credentials, &places).await
        }
    };
    let paced = incoming.then(|caller| async move {
        if let Err(error) = &caller {
            tracing::warn!(%error, "failed to accept a gRPC connection");
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
        caller
    });
    paced.map(greeting).buffer_unordered(HANDSHAKES_MAX)
}

async fn greet(
    caller: TcpStream,
    credentials: &LiveCredentials,
    places: &Arc<Semaphore>,
) -> io::Result<TlsStream<TcpStream>> {
    let caller = credentials.accept(caller).await?;
    let (socket, session) = caller.get_ref();
    if session.peer_certificates().is_none() {
        limit_stay(socket, places)?;
    }
    Ok(caller)
}

/// A new node has no certificate yet, so whoever reaches the port may connect, but must not keep file descriptors from
/// those who belong to the cluster.
fn limit_stay(socket: &TcpStream, places: &Arc<Semaphore>) -> io::Result<()> {
    let place = places
        .clone()
        .try_acquire_owned()
        .map_err(io::Error::other)?;
    let socket = socket.as_fd().try_clone_to_owned()?;
    #[expect(clippy::disallowed_methods, reason = "it only closes a socket")]
    tokio::spawn(async move {
        tokio::time::sleep(STRANGER_TIME).await;
        // Fails when the caller has left.
        let _ = rustix::net::shutdown(&socket, Shutdown::Both);
        drop(place);
    });
    Ok(())
}

/// How many handshakes each address has under way.
#[derive(Debug, Default)]
struct Addresses(Mutex<HashMap<IpAddr, usize>>);

/// One of them, as long as this lives.
#[derive(Debug)]
struct Entered {
    addresses: Arc<Addresses>,
    address: IpAddr,
}

impl Addresses {
    fn enter(self: Arc<Self>, address: IpAddr) -> io::Result<Entered> {
        let mut all = self.0.lock();
        let under_way = all.entry(address).or_default();
        if *under_way >= HANDSHAKES_EACH_MAX {
            return Err(io::Error::other("too many TLS handshakes from one address"));
        }
        *under_way += 1;
        drop(all);
        Ok(Entered {
            addresses: self,
            address,
        })
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let addresses = &self.addresses.0;
        let mut all = addresses.lock();
        if let Some(under_way) = all.get_mut(&self.address) {
            *under_way -= 1;
            if *under_way == 0 {
                all.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_without_a_certificate_are_few_and_do_not_stay() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut caller = TcpStream::connect(address).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let places = Arc::new(Semaphore::new(1));
        limit_stay(&socket, &places).unwrap();
        assert!(limit_stay(&socket, &places).is_err(), "the place is taken");
        let _place = places.acquire().await.unwrap();
        assert_eq!(caller.read(&mut [0]).await.unwrap(), 0);
    }

    #[test]
    fn one_address_does_not_take_all_places() {
        let addresses = Arc::new(Addresses::default());
        let [silent, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let enter = |address| addresses.clone().enter(address);
        let mut entered: Vec<_> = (0..HANDSHAKES_EACH_MAX)
            .map(|_| enter(silent).unwrap())
            .collect();
        assert!(enter(silent).is_err());
        assert!(enter(other).is_ok());
        entered.pop();
        assert!(enter(silent).is_ok());
        drop(entered);
        assert!(addresses.0.lock().is_empty());
    }
}
