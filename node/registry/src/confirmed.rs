//! Tracks how stale this node's state may be. A *confirmation* is a point in time at which this node is known to have
//! been up to date: it has applied every write that was acknowledged before that time.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use metadata::ids::LogIndex;
use parking_lot::Mutex;
use runtime::Age as _;
use tokio::sync::Semaphore;

use crate::error::not_stored;
use crate::{Registry, Result};

/// The name of the local record that stores when this node was last known to be up to date. The record survives
/// restarts, and holds the Unix time in milliseconds and the applied index.
const NOTE: &str = "confirmed";
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for confirming with a quorum that the state is up to date. It is long enough to outlast an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_RETRY: Duration = Duration::from_millis(100);

pub(crate) struct Confirmed {
    last: Mutex<Option<Instant>>,
    /// Allows only one background read index request at a time, since all readers benefit from its result.
    pub(crate) asking: Arc<Semaphore>,
    /// The time at which this node was last known to be up to date before its restart, and the index that it had
    /// applied then.
    before_restart: OnceLock<(SystemTime, LogIndex)>,
}

impl Default for Confirmed {
    fn default() -> Self {
        Confirmed {
            last: Mutex::default(),
            asking: Arc::new(Semaphore::new(1)),
            before_restart: OnceLock::new(),
        }
    }
}

impl Confirmed {
    /// Records that this node has applied every write that was acknowledged before `moment`. `moment` is the time at
    /// which a successful read barrier started.
    pub(crate) fn at(&self, moment: Instant) {
        let mut last = self.last.lock();
        *last = (*last).max(Some(moment));
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.last.lock()
    }

    /// Returns true if this node was known to be up to date at some point before its restart, and `revision` is at
    /// least the index that it had applied then. The time since then does not matter.
    pub(crate) fn covers(&self, revision: LogIndex) -> bool {
        self.before_restart
            .get()
            .is_some_and(|(_, applied)| revision >= *applied)
    }

    /// Returns the wall-clock time since the state was last confirmed as up to date before the restart. Returns `None`
    /// if the clock has gone backwards, or if `revision` is older than that state.
    pub(crate) fn age_before_restart(
        &self,
        revision: LogIndex,
        now: SystemTime,
    ) -> Option<Duration> {
        let (moment, applied) = self.before_restart.get()?;
        now.duration_since(*moment)
            .ok()
            .filter(|_| revision >= *applied)
    }
}

pub(crate) fn start(registry: &Arc<Registry>) {
    let Some(interval) = registry.options.get().reads.confirm_interval else {
        return;
    };
    let job = registry.job(
        "confirm-state",
        "confirm that this node is up to date",
        interval,
    );
    registry.repeat(job, move |registry| async move {
        registry.confirm_if_idle(interval).await;
        Ok::<(), Infallible>(())
    });
    let owner = Arc::downgrade(registry);
    let falls_back = (registry.options).map(|options| options.reads.level.falls_back());
    let saving = falls_back.rerun(move |falls_back| {
        let owner = owner.clone();
        async move {
            if *falls_back {
                tokio::join!(save_always(owner.clone()), save_first(owner));
            }
        }
    });
    let name = "save the time when this node was last up to date";
    registry.shutdown.background(name, saving);
}

/// Loads the time when this node was last up to date, and then saves it periodically.
async fn save_always(owner: Weak<Registry>) {
    let Some(registry) = owner.upgrade() else {
        return;
    };
    registry.load_confirmation().await;
    let action = "save the time when this node was last up to date";
    // A failure of this job is only advisory, because a node with a full disk can still serve reads.
    let mut job = (registry.job("save-confirmation", action, NOTE_INTERVAL)).advisory(true);
    drop(registry);
    while job.wait().await
        && let Some(registry) = owner.upgrade()
    {
        job.run(registry.save_confirmation()).await;
    }
}

/// Waits until this node first catches up, and saves that time at once. A node that is switched off soon after joining
/// then still knows that it was once up to date.
async fn save_first(owner: Weak<Registry>) {
    while let Some(registry) = owner.upgrade() {
        if registry
            .barrier(runtime::now() + CONFIRM_TIMEOUT)
            .await
            .is_ok()
        {
            // Ignore a failure here. The periodic job saves the time again and reports errors.
            return drop(registry.save_confirmation().await);
        }
        drop(registry);
        tokio::time::sleep(FIRST_RETRY).await;
    }
}

impl Registry {
    async fn confirm_if_idle(&self, interval: Duration) {
        let last = self.confirmed.last();
        if last.is_none_or(|last| last.age() >= interval) {
            // Ignore a failure. It only means that the time of the last confirmation is not advanced.
            let _ = self.barrier(runtime::now() + CONFIRM_TIMEOUT).await;
        }
    }

    async fn load_confirmation(&self) {
        let note = self.blobs.note(NOTE).await.ok().flatten();
        let parse = |note: Vec<u8>| {
            let text = String::from_utf8(note).ok()?;
            let (unix_ms, applied) = text.split_once(' ')?;
            let moment = UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms.parse().ok()?))?;
            Some((moment, LogIndex(applied.parse().ok()?)))
        };
        if let Some(saved) = note.and_then(parse) {
            self.confirmed.before_restart.get_or_init(|| saved);
        }
    }

    async fn save_confirmation(&self) -> Result<()> {
        let age = self.confirmed.last().map(|last| last.age());
        let Some(age) = age.filter(|age| *age < NOTE_INTERVAL) else {
            return Ok(());
        };
        let seen = self.look(|_| Ok(()))?;
        let unix_ms = Duration::from_millis(self.shutdown.clock().unix_ms()).saturating_sub(age);
        let note = format!("{} {}", unix_ms.as_millis(), seen.revision.0);
        self.blobs
            .save_note(NOTE, note.into_bytes())
            .await
            .map_err(not_stored)
    }
}
