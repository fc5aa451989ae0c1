//! How old this node's state may be: the last moment of which it is known to have everything acknowledged until then.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use metadata::ids::LogIndex;
use parking_lot::Mutex;
use runtime::Age as _;
use tokio::sync::Semaphore;

use crate::error::not_stored;
use crate::{Registry, Result};

/// The note that carries a confirmation over a restart: Unix milliseconds, and the index applied by then.
const NOTE: &str = "confirmed";
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// Long enough for an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_RETRY: Duration = Duration::from_millis(100);

pub(crate) struct Confirmed {
    last: Mutex<Option<Instant>>,
    /// Held by who asks in the background: one question is enough for all.
    pub(crate) asking: Arc<Semaphore>,
    /// The last confirmation of an earlier process, and the index that it holds for.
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
    /// A quorum answered a question that was asked at `moment`.
    pub(crate) fn at(&self, moment: Instant) {
        let mut last = self.last.lock();
        *last = (*last).max(Some(moment));
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.last.lock()
    }

    /// Whether an earlier process has confirmed a state that `revision` includes, whatever the clock says.
    pub(crate) fn covers(&self, revision: LogIndex) -> bool {
        self.before_restart
            .get()
            .is_some_and(|(_, applied)| revision >= *applied)
    }

    /// The age of the state at `revision` by the wall clock, for a process that has no confirmation of its own. Unknown if
    /// the clock or the state went back.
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
    let Some(interval) = registry.options.reads.confirm_interval else {
        return;
    };
    let job = registry.job("confirm-state", "confirm the state", interval);
    registry.repeat(job, move |registry| async move {
        registry.confirm_if_idle(interval).await;
        Ok::<(), Infallible>(())
    });
    if registry.options.reads.level.falls_back() {
        let loading = registry.clone();
        let load = async move { loading.load_confirmation().await };
        drop(registry.shutdown.spawn("load the confirmation", load));
        registry.shutdown.background(
            "save the first confirmation",
            save_first(Arc::downgrade(registry)),
        );
        let job = registry.job(
            "save-confirmation",
            "save the time of the last confirmation",
            NOTE_INTERVAL,
        );
        // A node with a full disk still serves.
        registry.repeat(job.advisory(true), |registry| async move {
            registry.save_confirmation().await
        });
    }
}

/// A node that is switched off soon after it has joined must still know that it was current once.
async fn save_first(owner: Weak<Registry>) {
    while let Some(registry) = owner.upgrade() {
        if registry
            .barrier(runtime::now() + CONFIRM_TIMEOUT)
            .await
            .is_ok()
        {
            // The job repeats it, and reports a failure.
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
            // Without a response the state just grows older.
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
