//! Determines the age and order of tags for retention. A tag of uncertain age is treated as new, but does not push
//! other tags out of the newest N.

use std::cmp::Reverse;
use std::collections::HashMap;

use metadata::age::{Now, Stamp};
use metadata::ids::LogIndex;
use metadata::query::{self, TagChange, TagRecord};
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag};

/// Two imported tags count as equally new if their source timestamps differ by at most this much. If the source's files
/// were copied without their timestamps, such small differences only reflect the order of the file names.
const SAME_TIME_MS: u64 = 2000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The tag was pushed, was released, or was imported without a source timestamp. Its age counts from the time when
    /// it was set in this cluster.
    Here,
    /// The tag was imported, and had been set in the source registry at this time, in Unix milliseconds.
    Dated(u64),
    /// The tag's true age is unknown, for example because the tag was copied individually or rolled back. It may be
    /// much older than its last change.
    Unknown,
}

/// A tag with the information needed to sort it by age.
pub(super) struct Aged {
    pub(super) tag: Tag,
    pub(super) record: TagRecord,
    /// The time at which the tag was set in this cluster.
    pub(super) arrived: Stamp,
    /// The time at which the tag first got its current digest in this cluster. It is earlier than `arrived` after a rewind.
    first_set: Stamp,
    origin: Origin,
    /// The sort key. A newer tag has a greater key.
    key: (u64, LogIndex),
}

impl Aged {
    /// `last` holds the tag's last change and the time that [`first_set`] returned for that change.
    fn new(tag: Tag, record: TagRecord, last: Option<(TagChange, Stamp)>, now_ms: u64) -> Aged {
        let now = Stamp {
            unix_ms: now_ms,
            log_time: None,
        };
        let (arrived, first_set) = last
            .as_ref()
            .map_or((now, now), |(last, first)| (stamp(last), *first));
        let origin = match last.map(|(last, _)| last.source_time.map(|time| time.0)) {
            None | Some(Some(0)) => Origin::Unknown,
            Some(Some(time_ms)) => Origin::Dated(time_ms.min(first_set.unix_ms)),
            Some(None) => Origin::Here,
        };
        Aged {
            tag,
            record,
            arrived,
            first_set,
            origin,
            key: (arrived.unix_ms, record.index),
        }
    }

    /// Returns a lower bound on the tag's age. For an imported tag, this includes the age that the tag already had when
    /// it was imported. The result is capped at the tag's age by the current wall clock, in case the clock was ahead at
    /// the time of the import.
    pub(super) fn age_ms(&self, now: Now) -> u64 {
        now.age_ms(self.first_set)
            .saturating_add(self.first_set.unix_ms - self.pushed_ms())
            .min(now.unix_ms.saturating_sub(self.pushed_ms()))
    }

    /// Returns the latest time at which the tag can have been pushed, in Unix milliseconds.
    fn pushed_ms(&self) -> u64 {
        match self.origin {
            Origin::Dated(time_ms) => time_ms,
            Origin::Here | Origin::Unknown => self.first_set.unix_ms,
        }
    }
}

fn stamp(change: &TagChange) -> Stamp {
    Stamp {
        unix_ms: change.proposed_at.0,
        log_time: change.log_time,
    }
}

/// If `last` is a rewind, which points the tag back to an earlier digest, returns the time of the earlier change that
/// set that digest. Otherwise returns the time of `last`.
///
/// A rewind records only the wall-clock time of the earlier change, and that clock may have been wrong. This function
/// looks up the earlier change itself, because its record also has a log time, which gives a reliable age.
fn first_set(last: &TagChange, history: &[TagChange]) -> Stamp {
    let is_repeated = |earlier: &&TagChange| {
        earlier.digest == last.digest
            && last.source_time.is_some_and(|time| {
                time.0 > 0 && time == earlier.source_time.unwrap_or(earlier.proposed_at)
            })
    };
    stamp(history.iter().rfind(is_repeated).unwrap_or(last))
}

/// Returns the tags of a repository, newest first.
pub(super) fn newest_first(
    view: &dyn MetadataView,
    name: &RepositoryName,
    now_ms: u64,
) -> Result<Vec<Aged>, ViewError> {
    // One pass over all histories is several times faster than a seek for each tag.
    let mut last_changes = HashMap::new();
    query::tag_histories(view, name, |tag, history| {
        let last = registry::content::dated(history).filter(|last| last.digest.is_some());
        if let Some(last) = last {
            let first = first_set(&last, history);
            last_changes.insert(tag, (last, first));
        }
    })?;
    let tags = query::tags_set_since(view, name, LogIndex(0), None, usize::MAX)?.into_iter();
    let (mut dated, mut others): (Vec<_>, Vec<_>) = tags
        .map(|(tag, record)| {
            let last = last_changes.remove(&tag);
            Aged::new(tag, record, last, now_ms)
        })
        .partition(|one| matches!(one.origin, Origin::Dated(_)));
    // Order the tags without a source timestamp by log index, because the nodes' clocks may disagree.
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

/// Assigns ranks to tags. The caller must pass the tags in order from newest to oldest. A tag's rank is one plus the
/// number of tags that are known to be newer.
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
