//! A lock for each key.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Mutex as Lock, OwnedMutexGuard};

/// Clones share the locks. Waiters are served in order.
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

    /// Marks the key as in use until the result is dropped, without taking a turn.
    pub fn enter(&self, key: K) -> Arc<Lock<()>> {
        let mut locks = self.locks();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }

    /// Whether anybody holds the key, waits for it or has entered it.
    pub fn is_in_use(&self, key: &K) -> bool {
        self.locks()
            .get(key)
            .is_some_and(|lock| lock.strong_count() > 0)
    }

    /// Holds the key until the result is dropped.
    pub async fn take(&self, key: K) -> OwnedMutexGuard<()> {
        self.enter(key).lock_owned().await
    }
}
