//! Computes how old an item is, for the jobs that delete items by age. A wall clock can jump, so an item counts as old
//! only if it is old by both the wall clock and log time.

use proto::resource::ClockOffset;

use crate::apply::MAX_TICK_MS;
use crate::command::Command;
use crate::ids::LogTime;
use crate::query;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    Offset(ClockOffset) = "clock-offset", const IS_BOOKKEEPING: bool = true;
}

/// The time at which something happened, as both wall-clock time and log time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The Unix time in milliseconds, from the clock of the node that recorded it.
    pub unix_ms: u64,
    /// The log time, or `None` if the record was written by an older version or at a lower feature level.
    pub log_time: Option<LogTime>,
}

/// The current time, as both wall-clock time and log time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// The Unix time in milliseconds, from this node's clock.
    pub unix_ms: u64,
    /// The current log time. The leader advances it in ticks, so it can be up to one tick late.
    pub log_time: LogTime,
    /// Unix time minus log time, in milliseconds. If a stamp has no log time, this offset is used to estimate it. The
    /// offset never increases, so those stamps do not look older if the clock later jumps ahead.
    pub offset_ms: u64,
}

impl Now {
    /// Returns the current time as this node sees it. Before deleting anything by age, propose the command from
    /// [`Now::record`].
    pub fn read(view: &dyn MetadataView, unix_ms: u64) -> Result<Now, ViewError> {
        let (log_time, stored) = (
            query::time(view)?.0,
            resource::get::<Offset>(view, SINGLETON)?,
        );
        let seen_ms = unix_ms.saturating_sub(log_time.0);
        let offset_ms = stored.map_or(seen_ms, |stored| seen_ms.min(stored.body.offset_ms));
        Ok(Now {
            unix_ms,
            log_time,
            offset_ms,
        })
    }

    /// Returns the command that stores `offset_ms` in the replicated state. If an offset is already stored, returns
    /// `None` unless `offset_ms` is lower than the stored offset by more than one tick.
    pub fn record(&self, view: &dyn MetadataView) -> Result<Option<Command>, ViewError> {
        let stored = resource::get::<Offset>(view, SINGLETON)?;
        let is_news = stored.as_ref().is_none_or(|stored| {
            stored.body.offset_ms.saturating_sub(self.offset_ms) > MAX_TICK_MS
        });
        let expected = stored.map_or(resource::ABSENT, |stored| stored.revision);
        let offset = ClockOffset {
            offset_ms: self.offset_ms,
        };
        // `put` cannot fail here, because the name is fixed and the body is a single number.
        Ok(resource::put::<Offset>(SINGLETON, offset, Some(expected))
            .ok()
            .filter(|_| is_news))
    }

    /// Returns the age of `then` in milliseconds: the smaller of its age by the wall clock and its age by log time.
    pub fn age_ms(&self, then: Stamp) -> u64 {
        let now_ms = self.log_time.0.saturating_add(MAX_TICK_MS);
        let logged_ms = match then.log_time {
            Some(then) => now_ms.saturating_sub(then.0),
            None => now_ms
                .saturating_add(self.offset_ms)
                .saturating_sub(then.unix_ms),
        };
        logged_ms.min(self.unix_ms.saturating_sub(then.unix_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    #[test]
    fn an_age_is_the_lesser_of_what_the_two_clocks_say() {
        // Log time 0 was on day 1000, and today is day 1010.
        for (today, (stamped_on, logged_on), days) in [
            (1010, (1003, Some(3)), 7),
            (1410, (1003, Some(3)), 7),
            (1010, (603, Some(3)), 7),
            (1010, (1403, Some(3)), 0),
            (1010, (900, None), 110),
            (1410, (900, None), 110),
            (1410, (1010, None), 0),
        ] {
            let now = Now {
                unix_ms: today * DAY,
                log_time: LogTime(10 * DAY),
                offset_ms: 1000 * DAY,
            };
            let then = Stamp {
                unix_ms: stamped_on * DAY,
                log_time: logged_on.map(|day| LogTime(day * DAY)),
            };
            assert_eq!(now.age_ms(then) / DAY, days, "{today}, {then:?}");
        }
    }
}
