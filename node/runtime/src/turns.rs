//! Async locks that are looked up by key, so that tasks with different keys do not wait for each other.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Mutex as Lock, OwnedMutexGuard};

/// A set of async locks, one for each key. Clones share the locks, and waiters are served in arrival order.
#[derive(Clone)]
pub struct Turns<K>(Arc<Mutex<HashMap<K, Weak<Lock<()>>>>>);

impl<K> Default for Turns<K> {
    fn default() -> Self {
        Turns(Arc::default())
    }
}

impl<K: Eq + Hash> Turns<K> {
    fn locks(&self) -> MutexGuard<'_, HashMap<K, Weak<Lock<()>>>> {
        self.0.lock()
    }

    /// Marks the key as in use until the returned value is dropped, without locking it.
    pub fn enter(&self, key: K) -> Arc<Lock<()>> {
        let mut locks = self.locks();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }

    /// Returns true if a task holds the key's lock, waits for it, or has marked the key with `enter`.
    pub fn is_in_use(&self, key: &K) -> bool {
        self.locks()
            .get(key)
            .is_some_and(|lock| lock.strong_count() > 0)
    }

    /// Locks the key until the returned guard is dropped.
    pub async fn take(&self, key: K) -> OwnedMutexGuard<()> {
        self.enter(key).lock_owned().await
    }
}
