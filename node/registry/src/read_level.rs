//! How new an answer must be: what the operator configured, what a request wishes, and what the two make together.

use std::time::Duration;

/// What an answer promises about everything that was acknowledged before it was asked for. The first three
/// are ordered from strong to weak; `Available` is comparable only with the first and the third.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadLevel {
    /// All of it is in the answer.
    Linearizable,
    /// The answer is at most so far behind: [`Bounds`].
    Bounded,
    /// Nothing: it is what this node has applied.
    Local,
    /// `Linearizable` while a quorum responds, and `Local` up to an optional age while none does.
    Available,
    /// `Available`, but content that is named by its digest, and present, is served as at `Bounded`.
    Tags,
}

impl ReadLevel {
    /// Waits for a quorum while there is one, and serves this node's own state otherwise.
    pub(crate) fn falls_back(self) -> bool {
        matches!(self, ReadLevel::Available | ReadLevel::Tags)
    }
}

/// How far behind an answer at [`ReadLevel::Bounded`] may be. Both hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Everything acknowledged until this long before the answer is in it.
    pub age: Duration,
    /// At most so many entries are missing of those that this node knows to be committed.
    pub entries: u64,
}

impl Bounds {
    fn narrowed(self, other: Bounds) -> Bounds {
        Bounds {
            age: self.age.min(other.age),
            entries: self.entries.min(other.entries),
        }
    }
}

/// How far behind an answer may be, as the node that gave it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// Everything acknowledged until this long before the answer is in it. `None`: this process has not been told by a
    /// quorum yet.
    pub age: Option<Duration>,
    /// Entries that are missing of those this node knows to be committed. `None`: it knows of none yet.
    pub entries: Option<u64>,
}

/// What a request wishes. What it leaves open is as configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadWish {
    /// The level.
    pub level: ReadLevel,
    /// Instead of [`Bounds::age`].
    pub max_age: Option<Duration>,
    /// Instead of [`Bounds::entries`].
    pub max_entries: Option<u64>,
}

/// What the operator chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The level of requests that name none.
    pub level: ReadLevel,
    /// The bounds of [`ReadLevel::Bounded`] where a request names none.
    pub bounds: Bounds,
    /// The oldest state that [`ReadLevel::Available`] serves without a quorum; `None`: any.
    pub available_age: Option<Duration>,
    /// How often a node without requests confirms its state, so that age limits count from the start of an outage.
    pub confirm_interval: Option<Duration>,
    /// Whether a request may have a weaker level, or wider bounds, than these. Without it, one that wishes so is answered
    /// as configured: what is newer than asked for is never wrong.
    pub allows_weaker: bool,
}

impl Default for ReadOptions {
    fn default() -> Self {
        ReadOptions {
            level: ReadLevel::Linearizable,
            bounds: Bounds {
                age: Duration::from_secs(10),
                entries: 1_000,
            },
            available_age: None,
            confirm_interval: None,
            allows_weaker: true,
        }
    }
}

/// What one read has to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Promise {
    pub(crate) level: ReadLevel,
    pub(crate) bounds: Bounds,
}

impl ReadOptions {
    /// What a request with this wish gets.
    pub(crate) fn promise(&self, wish: Option<&ReadWish>) -> Promise {
        let configured = Promise {
            level: self.level,
            bounds: self.bounds_of(self.level),
        };
        let Some(wish) = wish else {
            return configured;
        };
        let default = self.bounds_of(wish.level);
        let wished = Promise {
            level: wish.level,
            bounds: Bounds {
                age: wish.max_age.unwrap_or(default.age),
                entries: wish.max_entries.unwrap_or(default.entries),
            },
        };
        if self.allows_weaker || self.level == ReadLevel::Local {
            return wished;
        }
        // The weakest promise that keeps both.
        let level = match (self.level, wish.level) {
            (ReadLevel::Linearizable, _) | (_, ReadLevel::Linearizable) => ReadLevel::Linearizable,
            (_, ReadLevel::Local) => return configured,
            (ReadLevel::Bounded, ReadLevel::Bounded) => ReadLevel::Bounded,
            (ReadLevel::Tags, ReadLevel::Tags) => ReadLevel::Tags,
            _ => ReadLevel::Available,
        };
        let bounds = wished.bounds.narrowed(configured.bounds);
        Promise { level, bounds }
    }

    /// What `promise` settles for when a digest names the content, if that is less.
    pub(crate) fn by_digest(&self, promise: &Promise) -> Option<Promise> {
        (promise.level == ReadLevel::Tags).then(|| Promise {
            level: ReadLevel::Bounded,
            bounds: self.bounds.narrowed(promise.bounds),
        })
    }

    fn bounds_of(&self, level: ReadLevel) -> Bounds {
        match level {
            ReadLevel::Available | ReadLevel::Tags => Bounds {
                age: self.available_age.unwrap_or(Duration::MAX),
                entries: u64::MAX,
            },
            _ => self.bounds,
        }
    }
}

impl Promise {
    /// Whether an answer from this node's own state keeps it; at `Available`, once the quorum is lost.
    pub(crate) fn is_kept_by(&self, lag: &Lag) -> bool {
        match self.level {
            ReadLevel::Linearizable => false,
            ReadLevel::Bounded | ReadLevel::Available | ReadLevel::Tags => {
                lag.age.unwrap_or(Duration::MAX) <= self.bounds.age
                    && lag.entries.is_none_or(|count| count <= self.bounds.entries)
            }
            ReadLevel::Local => true,
        }
    }

    /// Whether reads like this one will soon have to wait for the cluster, unless it is asked before.
    pub(crate) fn is_wearing_off(&self, lag: &Lag) -> bool {
        self.level == ReadLevel::Bounded && lag.age.is_none_or(|age| age > self.bounds.age / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn wish(level: ReadLevel, seconds: Option<u32>, max_entries: Option<u64>) -> ReadWish {
        ReadWish {
            level,
            max_age: seconds.map(|seconds| SECOND * seconds),
            max_entries,
        }
    }

    fn options(level: ReadLevel, allows_weaker: bool) -> ReadOptions {
        ReadOptions {
            level,
            bounds: Bounds {
                age: SECOND * 10,
                entries: 100,
            },
            allows_weaker,
            ..ReadOptions::default()
        }
    }

    #[test]
    fn available_and_bounded_narrow_each_other() {
        let (available, bounded) = (ReadLevel::Available, ReadLevel::Bounded);
        let strict = |configured, wished| {
            let wish = ReadWish {
                level: wished,
                max_age: None,
                max_entries: None,
            };
            promised(options(configured, false), Some(wish))
        };
        assert_eq!(strict(available, bounded), (available, 10, 100));
        assert_eq!(strict(bounded, available), (available, 10, 100));
        let unlimited = (available, u64::MAX, u64::MAX);
        assert_eq!(strict(available, ReadLevel::Local), unlimited);
        let linearizable = ReadLevel::Linearizable;
        assert_eq!(strict(linearizable, available).0, linearizable);
    }

    fn promised(options: ReadOptions, wish: Option<ReadWish>) -> (ReadLevel, u64, u64) {
        let promise = options.promise(wish.as_ref());
        let bounds = promise.bounds;
        (promise.level, bounds.age.as_secs(), bounds.entries)
    }

    #[test]
    fn a_wish_replaces_what_is_configured_where_that_is_allowed() {
        use ReadLevel::{Bounded, Linearizable, Local};
        let configured = options(Bounded, true);
        assert_eq!(promised(configured, None), (Bounded, 10, 100));
        let stricter = wish(Linearizable, None, None);
        assert_eq!(promised(configured, Some(stricter)).0, Linearizable);
        let weaker = wish(Local, None, None);
        assert_eq!(promised(configured, Some(weaker)).0, Local);
        let wider = wish(Bounded, Some(20), Some(200));
        assert_eq!(promised(configured, Some(wider)), (Bounded, 20, 200));
        let one = wish(Bounded, Some(5), None);
        assert_eq!(promised(configured, Some(one)), (Bounded, 5, 100));
    }

    #[test]
    fn a_weaker_wish_gets_what_is_configured_where_it_is_not() {
        use ReadLevel::{Bounded, Linearizable, Local};
        let strict = options(Linearizable, false);
        let weaker = wish(Bounded, Some(5), None);
        assert_eq!(promised(strict, Some(weaker)).0, Linearizable);
        let bounded = options(Bounded, false);
        let weaker = wish(Local, None, None);
        assert_eq!(promised(bounded, Some(weaker)), (Bounded, 10, 100));
        let wider = wish(Bounded, Some(20), Some(50));
        assert_eq!(promised(bounded, Some(wider)), (Bounded, 10, 50));
        let stricter = wish(Linearizable, None, None);
        assert_eq!(promised(bounded, Some(stricter)).0, Linearizable);
        let any = options(Local, false);
        let wide = wish(Bounded, Some(20), Some(200));
        assert_eq!(promised(any, Some(wide)), (Bounded, 20, 200));
    }

    #[test]
    fn bounds_hold_up_to_their_edge() {
        let promise = options(ReadLevel::Bounded, true).promise(None);
        let lag = |milliseconds: Option<u64>, entries: Option<u64>| Lag {
            age: milliseconds.map(Duration::from_millis),
            entries,
        };
        assert!(promise.is_kept_by(&lag(Some(10_000), Some(100))));
        assert!(promise.is_kept_by(&lag(Some(0), None)));
        assert!(!promise.is_kept_by(&lag(Some(10_001), Some(0))));
        assert!(!promise.is_kept_by(&lag(Some(0), Some(101))));
        assert!(!promise.is_kept_by(&lag(None, Some(0))), "never confirmed");
        assert!(!promise.is_wearing_off(&lag(Some(3_333), None)));
        assert!(promise.is_wearing_off(&lag(Some(3_334), None)));
    }
}
