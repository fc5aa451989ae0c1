//! Time, as something a test can hold still.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time of the machine, or of a test. Cheap to clone; clones of a manual clock share its time.
///
/// The monotonic time is for measuring and for deadlines; the unix time is for stamps that leave the process. An
/// administrator may set the unix time back, so no two stamps may be subtracted to learn how long something took.
#[derive(Debug, Clone)]
pub struct Clock(Source);

#[derive(Debug, Clone)]
enum Source {
    System { start: Instant },
    Manual(ManualClock),
}

impl Default for Clock {
    fn default() -> Clock {
        Clock::system()
    }
}

impl Clock {
    /// The time of the machine. Its monotonic part is tokio's, so it stands still with a paused runtime.
    pub fn system() -> Clock {
        Clock(Source::System {
            start: Instant::now(),
        })
    }

    /// Time since some fixed moment in the past. Never goes back.
    pub fn monotonic(&self) -> Duration {
        match &self.0 {
            Source::System { start } => start.elapsed(),
            Source::Manual(manual) => manual.read().monotonic,
        }
    }

    /// Milliseconds since 1970. May jump in either direction.
    pub fn unix_ms(&self) -> u64 {
        let since = self.wall().duration_since(SystemTime::UNIX_EPOCH);
        // A machine that believes it is before 1970 has no battery; zero is as good as what it believes.
        since.map_or(0, whole_ms)
    }

    /// The same time as [`Clock::unix_ms`].
    #[expect(
        clippy::disallowed_methods,
        reason = "only `Clock` may read the system time"
    )]
    pub fn wall(&self) -> SystemTime {
        match &self.0 {
            Source::System { .. } => SystemTime::now(),
            Source::Manual(manual) => {
                SystemTime::UNIX_EPOCH + Duration::from_millis(manual.read().unix_ms)
            }
        }
    }
}

/// A clock that a test sets.
#[derive(Debug, Clone)]
pub struct ManualClock(Arc<Mutex<Reading>>);

#[derive(Debug, Clone, Copy)]
struct Reading {
    monotonic: Duration,
    unix_ms: u64,
    /// Tokio's time at this reading, if the clock runs.
    taken: Option<Instant>,
}

impl Reading {
    fn advance(&mut self, passed: Duration) {
        self.monotonic = self.monotonic.saturating_add(passed);
        self.unix_ms = self.unix_ms.saturating_add(whole_ms(passed));
    }

    fn current(mut self) -> Reading {
        if let Some(taken) = self.taken {
            let passed = Duration::from_millis(whole_ms(taken.elapsed()));
            self.advance(passed);
            self.taken = Some(taken + passed);
        }
        self
    }
}

impl ManualClock {
    /// A clock that stands at this unix time, with its monotonic time at zero.
    pub fn new(unix_ms: u64) -> ManualClock {
        ManualClock(Arc::new(Mutex::new(Reading {
            monotonic: Duration::ZERO,
            unix_ms,
            taken: None,
        })))
    }

    /// A clock that starts at this unix time, and then runs with tokio's.
    pub fn running(unix_ms: u64) -> ManualClock {
        let clock = ManualClock::new(unix_ms);
        clock.change(|reading| reading.taken = Some(Instant::now()));
        clock
    }

    /// The clock to hand to the code under test.
    pub fn clock(&self) -> Clock {
        Clock(Source::Manual(self.clone()))
    }

    /// Lets time pass for both readings.
    pub fn advance(&self, passed: Duration) {
        self.change(|reading| reading.advance(passed));
    }

    /// Sets the unix time, as an administrator or a time daemon would; the monotonic time stays.
    pub fn set_unix_ms(&self, unix_ms: u64) {
        self.change(|reading| reading.unix_ms = unix_ms);
    }

    fn read(&self) -> Reading {
        self.0.lock().current()
    }

    fn change(&self, change: impl FnOnce(&mut Reading)) {
        let mut reading = self.0.lock();
        *reading = reading.current();
        change(&mut reading);
    }
}

fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manual_clock_moves_only_when_told() {
        let manual = ManualClock::new(1_000);
        let clock = manual.clock();
        assert_eq!(
            (clock.monotonic(), clock.unix_ms()),
            (Duration::ZERO, 1_000)
        );
        manual.advance(Duration::from_millis(250));
        assert_eq!(
            (clock.monotonic(), clock.clone().unix_ms()),
            (Duration::from_millis(250), 1_250)
        );
    }

    #[test]
    fn setting_the_unix_time_back_leaves_the_monotonic_time() {
        let manual = ManualClock::new(1_000);
        manual.advance(Duration::from_secs(1));
        manual.set_unix_ms(5);
        assert_eq!(manual.clock().monotonic(), Duration::from_secs(1));
        assert_eq!(manual.clock().unix_ms(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_clock_goes_on_from_where_it_was_set() {
        let manual = ManualClock::running(1_000);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(manual.clock().unix_ms(), 3_000);
        manual.set_unix_ms(5);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(manual.clock().unix_ms(), 1_005);
        assert_eq!(manual.clock().monotonic(), Duration::from_secs(3));
    }

    #[test]
    fn the_system_clock_tells_the_time_of_the_machine() {
        let clock = Clock::default();
        let before = clock.monotonic();
        // 2020-01-01: any machine that builds this is past it.
        assert!(clock.unix_ms() > 1_577_836_800_000);
        assert!(clock.monotonic() >= before);
    }

    #[tokio::test(start_paused = true)]
    async fn the_system_clock_follows_a_paused_runtime() {
        let clock = Clock::default();
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(clock.monotonic(), Duration::from_secs(3600));
    }
}
