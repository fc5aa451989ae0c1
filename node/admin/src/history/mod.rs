//! Records how the registry is used over time: pushes, the growth of teams and the free space. It also removes the
//! records that have expired. Each node records its own pulls and logins. See design decision 87.

pub(crate) mod accounts;
pub(crate) mod forecast;
pub(crate) mod growth;
pub(crate) mod progress;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use metadata::age::Now;
use metadata::command::{ChangeResources, Command};
use metadata::feature_level::{self, FIGURES_LEVEL};
use metadata::figures::{self, DAY_MS, Day, Edits, KEPT_DAYS, Series, day_of};
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use metadata::{event, log, query};
use proto::admin::DailyFigure;
use runtime::Job;

use self::progress::{Progress, Unprocessed};
use crate::cluster::Nodes;
use crate::{Admin, AdminError, Result, blocking};

/// The maximum number of records in one log entry.
pub(crate) const BATCH: usize = 1000;
const SHOWN_DAYS: u64 = 30;
/// The shortest time between two measurements on one day. A measurement reads the links of every repository.
const MEASURE_INTERVAL_MS: u64 = 3_600_000;
/// The job stores its position after this many events, even if none of them concerns it.
const SKIPPED_MAX: u64 = 2000;

/// Returns the first day of a plot that ends today and has `days` days, or 30 if that number is 0.
pub(crate) fn first_day(today: Day, days: u32) -> Result<Day> {
    match u64::from(days) {
        0 => Ok(today.saturating_sub(SHOWN_DAYS - 1)),
        days @ ..=KEPT_DAYS => Ok(today.saturating_sub(days - 1)),
        _ => Err(Invalid(format!(
            "the number of days must be at most {KEPT_DAYS}, because older figures are not kept"
        ))
        .into()),
    }
}

pub(crate) fn figure(day: Day, value: u64) -> DailyFigure {
    let start = UNIX_EPOCH + Duration::from_millis(day * DAY_MS);
    DailyFigure {
        date: format!(
            "{:.10}",
            humantime::format_rfc3339_seconds(start).to_string()
        ),
        value,
    }
}

/// Returns a figure for each day from the first measured one. A day without a measurement repeats the previous value.
pub(crate) fn levels(measured: &BTreeMap<Day, u64>, first: Day, today: Day) -> Vec<DailyFigure> {
    let level = |day| Some(figure(day, *measured.range(..=day).next_back()?.1));
    (first..=today).filter_map(level).collect()
}

impl Admin {
    /// Runs the job `history` while this node leads.
    pub(crate) async fn record_history(
        self,
        nodes: Arc<dyn Nodes>,
        interval: impl Fn() -> Duration,
    ) {
        let mut job = Job::new(
            &self.work,
            "history",
            "record the daily figures",
            interval(),
        )
        .on_leader(log::leading(&self.log))
        .delayed();
        let mut swept_on = None;
        loop {
            if let Some(Ok(())) = job.run(self.history_step(&*nodes, &mut swept_on)).await {
                job.run_next_in(interval());
            }
        }
    }

    pub(crate) async fn history_step(
        &self,
        nodes: &dyn Nodes,
        swept_on: &mut Option<Day>,
    ) -> Result<()> {
        if !self
            .read_unchecked(|view| Ok(feature_level::is_active(view, FIGURES_LEVEL)?))
            .await?
        {
            return Ok(());
        }
        while self.process_events().await? {}
        let today = day_of(self.now_ms());
        if *swept_on != Some(today) {
            self.remove_expired().await?;
            *swept_on = Some(today);
        }
        self.measure(nodes).await
    }

    /// Runs `query` on this node's state, on a blocking thread.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let admin = self.clone();
        blocking(move || admin.look(query)).await
    }

    /// Writes bookkeeping records, and waits until this node has applied them. Returns false if there was nothing to
    /// write.
    pub(crate) async fn write_records(&self, change: ChangeResources) -> Result<bool> {
        let is_empty = change.puts.is_empty() && change.deletes.is_empty();
        if !is_empty {
            let index = self.propose(Command::ChangeResources(change), "").await?;
            self.log.wait_applied(index, crate::deadline()).await?;
        }
        Ok(!is_empty)
    }

    /// Processes the next batch of events: counts the pushes, and deletes the records of removed accounts. Returns true
    /// if more events may follow.
    async fn process_events(&self) -> Result<bool> {
        let (mut progress, new) = self
            .scan(|view| {
                let progress = Progress::read(view)?;
                let new = Unprocessed::read(view, &progress)?;
                Ok((progress, new))
            })
            .await?;
        let is_near = new.cursor.abs_diff(progress.body.cursor) < SKIPPED_MAX;
        if new.pushes.is_empty() && new.removed.is_empty() && is_near {
            return Ok(false);
        }
        if !new.removed.is_empty() {
            self.forget_accounts(new.removed.clone()).await?;
        }
        let mut edits = Edits::default();
        for (name, day) in &new.pushes {
            edits.add(Series::Pushes(name), *day, 1);
        }
        progress.advance(new);
        // The counts and the position are written together, so that no event counts twice.
        let mut puts = self.look(|view| Ok(edits.puts(view)??))?;
        puts.push(progress.put()?);
        self.write_records(ChangeResources {
            puts,
            ..ChangeResources::default()
        })
        .await
    }

    async fn remove_expired(&self) -> Result<()> {
        let (mut progress, now_ms) = (self.look(Progress::read)?, self.now_ms());
        // A node may have written a buffered pull after the account's records were removed.
        self.forget_accounts(progress.body.removed.clone()).await?;
        if progress.drop_old_removals(now_ms) {
            let puts = vec![progress.put()?];
            self.write_records(ChangeResources {
                puts,
                ..ChangeResources::default()
            })
            .await?;
        }
        loop {
            let expired = move |view: &dyn MetadataView| {
                Ok(figures::expired(view, Now::read(view, now_ms)?, BATCH)?)
            };
            let deletes = self.scan(expired).await?;
            if !self
                .write_records(ChangeResources {
                    deletes,
                    ..ChangeResources::default()
                })
                .await?
            {
                return Ok(());
            }
        }
    }

    /// Measures the teams and the disks once a day, and up to once an hour while there are changes.
    async fn measure(&self, nodes: &dyn Nodes) -> Result<()> {
        let (mut progress, now_ms) = (self.look(Progress::read)?, self.now_ms());
        let (last, is_unused) = self.look(|view| {
            Ok((
                event::chain(view)?.last,
                query::stats(view)?.repositories == 0,
            ))
        })?;
        let (before_ms, today) = (progress.body.measured_unix_ms, day_of(now_ms));
        let has_changed = last != progress.body.measured_cursor
            && now_ms.abs_diff(before_ms) >= MEASURE_INTERVAL_MS;
        if (is_unused && before_ms == 0) || (day_of(before_ms) == today && !has_changed) {
            return Ok(());
        }
        let mut edits = Edits::default();
        if !self.look(forecast::uses_bucket)? {
            forecast::measure(nodes, today, &mut edits).await?;
        }
        let mut puts = self
            .scan(move |view| {
                growth::measure_all(view, today, &mut edits)?;
                edits.puts(view)?.map_err(AdminError::from)
            })
            .await?;
        (
            progress.body.measured_unix_ms,
            progress.body.measured_cursor,
        ) = (now_ms, last);
        puts.push(progress.put()?);
        for puts in puts.chunks(BATCH).map(<[_]>::to_vec) {
            self.write_records(ChangeResources {
                puts,
                ..ChangeResources::default()
            })
            .await?;
        }
        Ok(())
    }
}
