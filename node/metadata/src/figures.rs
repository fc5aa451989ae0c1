//! Daily figures, such as a repository's pulls. A series is stored in periods of 32 days, so that a write stays small
//! and 400 days still take few records.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use oci::RepositoryName;
use proto::resource::Figures;

use crate::age::{Now, Stamp};
use crate::command::{DeleteResource, PutResource};
use crate::feature_level::FIGURES_LEVEL;
use crate::ids::{LogTime, NodeId};
use crate::query;
use crate::resource::{self, ABSENT, Invalid};
use crate::view::{MetadataView, ViewError};

/// A day in UTC, counted from 1970.
pub type Day = u64;

/// The length of a day.
pub const DAY_MS: u64 = 86_400_000;
/// The number of days for which figures, pullers and logins are kept.
pub const KEPT_DAYS: u64 = 400;
const PERIOD_DAYS: u64 = u32::BITS as u64;

crate::plain_kind! {
    Periods(Figures) = "figures",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = FIGURES_LEVEL;
}

/// Returns the day of a Unix time in milliseconds.
pub fn day_of(unix_ms: u64) -> Day {
    unix_ms / DAY_MS
}

/// Returns true if a record is older than [`KEPT_DAYS`], by both the wall clock and log time.
pub fn is_expired(now: Now, unix_ms: u64, log_time_ms: u64) -> bool {
    let log_time = Some(LogTime(log_time_ms));
    now.age_ms(Stamp { unix_ms, log_time }) > KEPT_DAYS * DAY_MS
}

/// The quantity that a series of figures measures.
#[derive(Clone, Copy, Debug)]
pub enum Series<'a> {
    /// The number of pulls from a repository.
    Pulls(&'a RepositoryName),
    /// The number of pushes to a repository.
    Pushes(&'a RepositoryName),
    /// The bytes that the team with this pattern stores.
    Stored(&'a str),
    /// The bytes that are available for pushes on a node's disk.
    Free(NodeId),
    /// The bytes that are in use on a node's disk.
    Used(NodeId),
    /// The bytes that are available for pushes on all nodes together.
    AllFree,
}

/// These texts are part of stored keys, so they must never change.
impl fmt::Display for Series<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Series::Pulls(name) => write!(f, "pulls {name}"),
            Series::Pushes(name) => write!(f, "pushes {name}"),
            Series::Stored(team) => write!(f, "stored {team}"),
            Series::Free(node) => write!(f, "free {}", node.0),
            Series::Used(node) => write!(f, "used {}", node.0),
            Series::AllFree => write!(f, "free"),
        }
    }
}

/// The period comes first in a name, so that the oldest records of all series sort first.
fn name_of(series: Series<'_>, period: u64) -> String {
    format!("{period:06} {series}")
}

/// Returns the figures of a record by their offset in its period.
fn unpack(stored: Figures) -> impl Iterator<Item = (u64, u64)> {
    let offsets = (0..PERIOD_DAYS).filter(move |offset| stored.days >> offset & 1 == 1);
    offsets.zip(stored.values)
}

/// Returns the figures of a series on those of `days` that have one.
pub fn read(
    view: &dyn MetadataView,
    series: Series<'_>,
    days: RangeInclusive<Day>,
) -> Result<BTreeMap<Day, u64>, ViewError> {
    let mut figures = BTreeMap::new();
    for period in days.start() / PERIOD_DAYS..=days.end() / PERIOD_DAYS {
        if let Some(stored) = resource::get::<Periods>(view, &name_of(series, period))? {
            let all = unpack(stored.body).map(|(at, value)| (period * PERIOD_DAYS + at, value));
            figures.extend(all.filter(|(day, _)| days.contains(day)));
        }
    }
    Ok(figures)
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Add(u64),
    Set(u64),
}

/// Changes to figures that are to be written together.
#[derive(Debug, Default)]
pub struct Edits(BTreeMap<String, Vec<(u64, Edit)>>);

impl Edits {
    /// Adds `count` to a day's figure.
    pub fn add(&mut self, series: Series<'_>, day: Day, count: u64) {
        self.push(series, day, Edit::Add(count));
    }

    /// Replaces a day's figure.
    pub fn set(&mut self, series: Series<'_>, day: Day, value: u64) {
        self.push(series, day, Edit::Set(value));
    }

    fn push(&mut self, series: Series<'_>, day: Day, edit: Edit) {
        let edits = self.0.entry(name_of(series, day / PERIOD_DAYS));
        edits.or_default().push((day % PERIOD_DAYS, edit));
    }

    /// Returns the writes for the records that change. Each write is rejected if its record has changed since `view`.
    pub fn puts(
        self,
        view: &dyn MetadataView,
    ) -> Result<Result<Vec<PutResource>, Invalid>, ViewError> {
        let (mut puts, log_time_ms) = (Vec::new(), query::time(view)?.0.0);
        for (name, edits) in self.0 {
            let (stored, revision) = resource::get::<Periods>(view, &name)?
                .map_or((Figures::default(), ABSENT), |one| (one.body, one.revision));
            let before = BTreeMap::from_iter(unpack(stored));
            let mut after = before.clone();
            for (offset, edit) in edits {
                let value = after.entry(offset).or_default();
                *value = match edit {
                    Edit::Add(count) => value.saturating_add(count),
                    Edit::Set(new) => new,
                };
            }
            if after != before {
                let figures = Figures {
                    days: after.keys().map(|offset| 1 << offset).sum(),
                    values: after.into_values().collect(),
                    log_time_ms,
                };
                puts.push(resource::put_command::<Periods>(
                    &name,
                    figures,
                    Some(revision),
                ));
            }
        }
        Ok(puts.into_iter().collect())
    }
}

/// Returns the deletes for up to `limit` records whose last day has expired.
pub fn expired(
    view: &dyn MetadataView,
    now: Now,
    limit: usize,
) -> Result<Vec<DeleteResource>, ViewError> {
    let (mut deletes, mut after) = (Vec::new(), None);
    loop {
        let page = resource::list::<Periods>(view, "", after.as_deref(), limit)?;
        for stored in &page {
            let period = stored
                .name
                .split(' ')
                .next()
                .and_then(|text| text.parse().ok());
            let end_ms = (period.unwrap_or(0_u64) + 1) * PERIOD_DAYS * DAY_MS;
            if deletes.len() == limit || now.unix_ms.saturating_sub(end_ms) <= KEPT_DAYS * DAY_MS {
                return Ok(deletes);
            } else if is_expired(now, end_ms, stored.body.log_time_ms) {
                deletes.push(resource::delete_command::<Periods>(
                    &stored.name,
                    Some(stored.revision),
                ));
            }
        }
        match page.into_iter().next_back() {
            Some(last) => after = Some(last.name),
            None => return Ok(deletes),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::command::{ChangeResources, Command};
    use crate::testing::images::Images;

    const TODAY: Day = 20_000;

    fn write(images: &Images, edits: Edits) -> Vec<PutResource> {
        let puts = edits.puts(&images.log.snapshot()).unwrap().unwrap();
        images.apply(Command::ChangeResources(ChangeResources {
            puts: puts.clone(),
            deletes: Vec::new(),
        }));
        puts
    }

    #[test]
    fn counts_add_up_across_periods_and_an_unchanged_figure_is_not_written() {
        let images = Images::new("app");
        let (pulls, stored) = (Series::Pulls(&images.name), Series::Stored("shop/*"));
        for written in [3, 2] {
            let mut edits = Edits::default();
            for day in [TODAY - 1, TODAY, TODAY, TODAY + 31] {
                edits.add(pulls, day, 2);
            }
            edits.set(stored, TODAY, 0);
            assert_eq!(write(&images, edits).len(), written);
        }
        let view = images.log.snapshot();
        let read = |series, days| Vec::from_iter(read(&view, series, days).unwrap());
        assert_eq!(
            read(pulls, TODAY - 400..=TODAY + 31),
            [(TODAY - 1, 4), (TODAY, 8), (TODAY + 31, 4)]
        );
        assert_eq!(read(pulls, TODAY..=TODAY + 30), [(TODAY, 8)]);
        assert_eq!(read(stored, TODAY - 1..=TODAY + 1), [(TODAY, 0)]);
    }

    #[test]
    fn a_period_expires_only_when_both_clocks_say_so() {
        let (images, mut edits) = (Images::new("app"), Edits::default());
        edits.add(Series::AllFree, TODAY, 1);
        write(&images, edits);
        let count = |days: u64, logged_days: u64| {
            let now = Now {
                unix_ms: (TODAY + days) * DAY_MS,
                log_time: LogTime(logged_days * DAY_MS),
                offset_ms: 0,
            };
            expired(&images.log.snapshot(), now, 10).unwrap().len()
        };
        assert_eq!(
            [count(431, 431), count(9000, 1), count(433, 433)],
            [0, 0, 1]
        );
    }

    #[test]
    fn a_repository_that_is_busy_every_day_takes_under_5_kb() {
        let (images, mut edits) = (Images::new("a-team-name/some-service"), Edits::default());
        for day in TODAY..TODAY + KEPT_DAYS + PERIOD_DAYS {
            edits.add(Series::Pulls(&images.name), day, 100_000);
            edits.add(Series::Pushes(&images.name), day, 1000);
        }
        let size = |put: &PutResource| {
            let record = proto::record::Resource {
                created: u32::MAX.into(),
                revision: u32::MAX.into(),
                in_backups: true,
                body: put.body.clone(),
            };
            crate::key::resource(&put.kind, &put.name).len() + record.encoded_len()
        };
        let bytes: usize = write(&images, edits).iter().map(size).sum();
        assert!(bytes < 5000, "{bytes}");
    }
}
