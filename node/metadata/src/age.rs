//! Ages that something may be deleted for. A wall clock can jump, so log time has to agree with it.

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

/// When something happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// By the clock of one node.
    pub unix_ms: u64,
    /// Absent from what older versions and levels have stored.
    pub log_time: Option<LogTime>,
}

/// The present by both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// By this node's clock.
    pub unix_ms: u64,
    /// Up to one tick late.
    pub log_time: LogTime,
    /// Unix time less log time, for stamps without a log time. It only falls, so a clock that jumps ahead later ages nothing.
    pub offset_ms: u64,
}

impl Now {
    /// As this node sees it. Before a deletion, propose [`Now::record`].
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

    /// The command that stores this offset, if it is the first, or lower than the stored one by more than a tick.
    pub fn record(&self, view: &dyn MetadataView) -> Result<Option<Command>, ViewError> {
        let stored = resource::get::<Offset>(view, SINGLETON)?;
        let is_news = stored.as_ref().is_none_or(|stored| {
            stored.body.offset_ms.saturating_sub(self.offset_ms) > MAX_TICK_MS
        });
        let expected = stored.map_or(resource::ABSENT, |stored| stored.revision);
        let offset = ClockOffset {
            offset_ms: self.offset_ms,
        };
        // One number under a fixed name is always valid.
        Ok(resource::put::<Offset>(SINGLETON, offset, Some(expected))
            .ok()
            .filter(|_| is_news))
    }

    /// The age in milliseconds that both clocks vouch for.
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
