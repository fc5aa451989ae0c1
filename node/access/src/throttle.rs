//! Rate limiters, and pools that limit how many expensive logins run at once.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quick_cache::unsync::Cache;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::error::AccessError;
use crate::subject::Name;

/// The maximum number of keys that one rate limiter tracks.
const KEYS_MAX: usize = 20_000;
/// The maximum number of logins that may wait for a free slot in a [`Pool`].
const WAITING_MAX: usize = 256;
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A rate limiter with a token bucket for each key (GCRA). Unlike the `governor` crate, this limiter can refund a
/// token. Refunds make it possible to count only the logins that fail.
pub(crate) struct Limiter<K> {
    interval: Duration,
    burst: u32,
    /// The time at which each key's token bucket will be full again.
    full_at: Mutex<Cache<K, Instant>>,
}

impl<K: Hash + Eq + Clone> Limiter<K> {
    pub(crate) fn new(interval: Duration, burst: u32) -> Limiter<K> {
        Limiter {
            interval,
            burst,
            full_at: Mutex::new(Cache::new(KEYS_MAX)),
        }
    }

    /// Takes one token from the bucket of `key`. If the bucket is empty, returns the time until a token is available.
    pub(crate) fn take(&self, key: &K) -> Result<(), Duration> {
        self.take_many(key, 1)
    }

    /// Takes `count` tokens at once. If too few are available, takes none and returns how long to wait.
    pub(crate) fn take_many(&self, key: &K, count: u32) -> Result<(), Duration> {
        let (mut buckets, now) = (self.lock(), Instant::now());
        let full_at = buckets.get(key).map_or(now, |at| now.max(*at)) + self.interval * count;
        let wait = (full_at - now).saturating_sub(self.interval * self.burst);
        if !wait.is_zero() {
            return Err(wait);
        }
        buckets.insert(key.clone(), full_at);
        Ok(())
    }

    fn refund(&self, key: &K) {
        if let Some(mut full_at) = self.lock().get_mut(key) {
            *full_at -= self.interval;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Cache<K, Instant>> {
        self.full_at.lock()
    }
}

/// Returns the address by which a client is rate limited. IPv6 addresses are truncated to their /64 prefix, because one
/// client controls a whole /64.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Limits the rate of failed password logins. There is one limit for each client address, and one for each pair of
/// address and user. There is no limit for a user across all addresses, because anybody could exhaust such a limit to
/// lock the user out.
pub(crate) struct FailedLogins {
    by_account: Limiter<(IpAddr, Name)>,
    by_client: Limiter<IpAddr>,
}

impl FailedLogins {
    pub(crate) fn new() -> FailedLogins {
        FailedLogins {
            by_account: Limiter::new(Duration::from_secs(5), 20),
            by_client: Limiter::new(Duration::from_millis(500), 100),
        }
    }

    /// Counts a login attempt as failed before the password is checked, so that a client cannot avoid the limit by
    /// disconnecting. If the login succeeds, the caller refunds the attempt.
    pub(crate) fn charge(&self, client: IpAddr, name: &Name) -> Result<(), AccessError> {
        let (client, account) = (network(client), (network(client), name.clone()));
        let taken = self.by_account.take(&account).and_then(|()| {
            let taken = self.by_client.take(&client);
            taken.inspect_err(|_| self.by_account.refund(&account))
        });
        taken.map_err(|retry_after| AccessError::Throttled {
            reason: "too many failed logins",
            retry_after,
        })
    }

    /// Returns an error if the client is rate limited, without counting an attempt. This keeps such clients out of the
    /// login queue.
    pub(crate) fn check(&self, client: IpAddr, name: &Name) -> Result<(), AccessError> {
        self.charge(client, name)
            .map(|()| self.refund(client, name))
    }

    pub(crate) fn refund(&self, client: IpAddr, name: &Name) {
        self.by_account.refund(&(network(client), name.clone()));
        self.by_client.refund(&network(client));
    }
}

/// A concurrency limit with a bounded wait queue. Callers are refused when the queue is full.
pub(crate) struct Pool {
    working: Arc<Semaphore>,
    waiting: Semaphore,
}

impl Pool {
    pub(crate) fn new(workers: usize) -> Pool {
        Pool {
            working: Arc::new(Semaphore::new(workers)),
            waiting: Semaphore::new(WAITING_MAX),
        }
    }

    pub(crate) async fn enter(&self) -> Result<OwnedSemaphorePermit, AccessError> {
        let _waiting = self.waiting.try_acquire().map_err(|_| busy())?;
        let entered = tokio::time::timeout(WAIT_MAX, self.working.clone().acquire_owned());
        entered.await.ok().and_then(Result::ok).ok_or_else(busy)
    }
}

fn busy() -> AccessError {
    AccessError::Throttled {
        reason: "too many logins at once",
        retry_after: Duration::from_secs(1),
    }
}

/// Serializes concurrent logins that use the same credentials. Later logins wait without occupying a slot in a
/// [`Pool`], and then reuse the first login's cached result.
#[derive(Default)]
pub(crate) struct EqualLogins(Mutex<HashMap<[u8; 32], Weak<Semaphore>>>);

impl EqualLogins {
    pub(crate) async fn turn(&self, key: [u8; 32]) -> Result<OwnedSemaphorePermit, AccessError> {
        let entered = tokio::time::timeout(2 * WAIT_MAX, self.queue(key).acquire_owned());
        entered.await.ok().and_then(Result::ok).ok_or_else(busy)
    }

    fn queue(&self, key: [u8; 32]) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        queues.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::new(Semaphore::new(1));
            queues.retain(|_, queue| queue.strong_count() > 0);
            queues.insert(key, Arc::downgrade(&queue));
            queue
        })
    }
}

/// Runs `work` on a blocking thread. The thread holds `permit` until the work ends, even if the caller is cancelled.
pub(crate) async fn blocking<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<(T, OwnedSemaphorePermit), AccessError> {
    let done = runtime::blocking(move || (work(), permit)).await;
    done.map_err(|error| AccessError::Unavailable(error.to_string()))
}
