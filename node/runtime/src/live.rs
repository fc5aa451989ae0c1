//! A setting that can change while the node runs.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

type Follower<T> = Box<dyn Fn(&T) + Send + Sync>;

/// The current value of a setting. Clones share the value. Take one snapshot with [`Live::get`] for each request or
/// round.
pub struct Live<T> {
    value: watch::Sender<Arc<T>>,
    followers: Arc<Mutex<Vec<Follower<T>>>>,
}

impl<T> Clone for Live<T> {
    fn clone(&self) -> Live<T> {
        Live {
            value: self.value.clone(),
            followers: self.followers.clone(),
        }
    }
}

impl<T> From<T> for Live<T> {
    fn from(value: T) -> Live<T> {
        Live {
            value: watch::Sender::new(Arc::new(value)),
            followers: Arc::default(),
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Live<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

impl<T> Live<T> {
    /// Returns the current value.
    pub fn get(&self) -> Arc<T> {
        self.value.borrow().clone()
    }

    /// Replaces the value. Every follower has seen it when this function returns.
    pub fn set(&self, value: T) {
        // The lock keeps two changes from reaching the followers in different orders.
        let (followers, value) = (self.followers.lock(), Arc::new(value));
        self.value.send_replace(value.clone());
        followers.iter().for_each(|follower| follower(&value));
    }

    /// Calls `follower` with the current value, and with every later one.
    pub fn follow(&self, follower: impl Fn(&T) + Send + Sync + 'static) {
        let mut followers = self.followers.lock();
        follower(&self.get());
        followers.push(Box::new(follower));
    }

    /// Returns a setting that is computed from this one. It changes only when the result does.
    pub fn map<U>(&self, derive: impl Fn(&T) -> U + Send + Sync + 'static) -> Live<U>
    where
        U: PartialEq + Send + Sync + 'static,
    {
        let derived = Live::from(derive(&self.get()));
        let target = derived.clone();
        self.follow(move |value| {
            let new = derive(value);
            if *target.get() != new {
                target.set(new);
            }
        });
        derived
    }

    /// Runs `task` with the current value. At every change, it cancels the task and runs it again. It never returns.
    pub async fn rerun<F: Future<Output = ()>>(self, mut task: impl FnMut(Arc<T>) -> F) {
        let mut changes = self.value.subscribe();
        loop {
            let value = changes.borrow_and_update().clone();
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = Box::pin(task(value)) => drop(changes.changed().await),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_runs_again_only_when_its_own_part_changes() {
        let (both, runs) = (Live::from((1, 'a')), Mutex::new(Vec::new()));
        let task = both.map(|both| both.0).rerun(async |number| {
            runs.lock().push(*number);
            std::future::pending().await
        });
        let changes = async {
            for value in [(1, 'b'), (2, 'b'), (2, 'c')] {
                tokio::time::sleep(Duration::from_secs(1)).await;
                both.set(value);
            }
        };
        tokio::select! {
            () = task => {}
            () = changes => {}
        }
        assert_eq!(*runs.lock(), [1, 2]);
    }
}
