//! How new a tag is. Where that is in doubt, it stays and makes no other tag older.

use std::cmp::Reverse;

use metadata::age::{Now, Stamp};
use metadata::ids::LogIndex;
use metadata::query::{self, TagRecord};
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag};

/// Source times this close share a rank: copying a storage without its times gives them in the order of the names.
const SAME_TIME_MS: u64 = 2000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// It was pushed, released or imported with no other time.
    Here,
    /// It was set at its source at this time.
    Dated(u64),
    /// It was copied one by one or set back, so it is older than its last change by an unknown time.
    Unknown,
}

/// A tag with its place among those of its repository.
pub(super) struct Aged {
    pub(super) tag: Tag,
    pub(super) record: TagRecord,
    /// When it was set in this cluster.
    pub(super) arrived: Stamp,
    origin: Origin,
    /// Greater is newer.
    key: (u64, LogIndex),
}

impl Aged {
    fn load(
        view: &dyn MetadataView,
        name: &RepositoryName,
        tag: Tag,
        record: TagRecord,
        now_ms: u64,
    ) -> Result<Aged, ViewError> {
        let last = mirror::last_change(view, name, &tag)?;
        let arrived_ms = last.as_ref().map_or(now_ms, |change| change.proposed_at.0);
        let log_time = last.as_ref().and_then(|change| change.log_time);
        let origin = match last.map(|last| last.source_time.map(|time| time.0)) {
            None | Some(Some(0)) => Origin::Unknown,
            Some(Some(time_ms)) => Origin::Dated(time_ms.min(arrived_ms)),
            Some(None) => Origin::Here,
        };
        Ok(Aged {
            tag,
            record,
            arrived: Stamp {
                unix_ms: arrived_ms,
                log_time,
            },
            origin,
            key: (arrived_ms, record.index),
        })
    }

    /// At least. An imported tag arrives with the age that it had at its source, by a clock that may have been ahead at that moment.
    pub(super) fn age_ms(&self, now: Now) -> u64 {
        now.age_ms(self.arrived)
            .saturating_add(self.arrived.unix_ms - self.pushed_ms())
            .min(now.unix_ms.saturating_sub(self.pushed_ms()))
    }

    /// At the latest.
    fn pushed_ms(&self) -> u64 {
        match self.origin {
            Origin::Dated(time_ms) => time_ms,
            Origin::Here | Origin::Unknown => self.arrived.unix_ms,
        }
    }
}

/// The tags of a repository, newest first.
pub(super) fn newest_first(
    view: &dyn MetadataView,
    name: &RepositoryName,
    now_ms: u64,
) -> Result<Vec<Aged>, ViewError> {
    let tags = query::tags_set_since(view, name, LogIndex(0), None, usize::MAX)?.into_iter();
    let tags = tags
        .map(|(tag, record)| Aged::load(view, name, tag, record, now_ms))
        .collect::<Result<Vec<_>, _>>()?;
    let (mut dated, mut others): (Vec<_>, Vec<_>) = tags
        .into_iter()
        .partition(|one| matches!(one.origin, Origin::Dated(_)));
    // The log orders these, whatever the clocks of the nodes said.
    others.sort_by_key(|one| one.record.index);
    let mut latest_ms = 0;
    for one in &mut others {
        latest_ms = one.arrived.unix_ms.max(latest_ms);
        one.key.0 = latest_ms;
    }
    dated.sort_by_key(|one| Reverse(one.pushed_ms()));
    for group in
        dated.chunk_by_mut(|newer, older| newer.pushed_ms() - older.pushed_ms() <= SAME_TIME_MS)
    {
        let key = (group[0].pushed_ms(), LogIndex(0));
        group.iter_mut().for_each(|one| one.key = key);
    }
    others.append(&mut dated);
    others.sort_by_key(|one| Reverse(one.key));
    Ok(others)
}

/// Ranks tags that come newest first: one more than the number of those that are surely newer.
#[derive(Clone, Default)]
pub(super) struct Ranking {
    newer: u64,
    equal: u64,
    key: (u64, LogIndex),
}

impl Ranking {
    pub(super) fn next(&mut self, tag: &Aged) -> u64 {
        if tag.key != self.key {
            (self.newer, self.equal, self.key) = (self.newer + self.equal, 0, tag.key);
        }
        self.equal += u64::from(tag.origin != Origin::Unknown);
        self.newer + 1
    }
}
