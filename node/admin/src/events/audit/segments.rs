//! Reads the event table backwards in segments, and remembers a summary of each segment that it has read. A search
//! uses the summaries to skip the segments that cannot contain a match, so a small team's page need not read the
//! events of all other teams again.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use metadata::event::{self, Event};
use metadata::view::{MetadataView, ViewError};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::scope;

/// The number of events in a segment.
const SEGMENT: u64 = if cfg!(test) { 4 } else { 256 };
/// The memory for summaries. It usually suffices for the 250,000 events that the log keeps by default.
const CACHE_BYTES: u64 = 8 << 20;
const SUMMARIES_EXPECTED: usize = 1024;

/// The distinct values among the events of one segment.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) principals: Box<[Box<str>]>,
    pub(super) actions: Box<[Box<str>]>,
    pub(super) targets: Box<[Box<str>]>,
    pub(super) scopes: Box<[Box<str>]>,
    pub(super) oldest_unix_ms: u64,
    pub(super) newest_unix_ms: u64,
}

impl Summary {
    fn of(events: &[Event]) -> Summary {
        let distinct = |field: fn(&Event) -> &str| {
            let values = BTreeSet::from_iter(events.iter().map(field));
            values.into_iter().map(Box::from).collect()
        };
        Summary {
            principals: distinct(|event| &event.principal),
            actions: distinct(|event| &event.action),
            targets: distinct(|event| &event.target),
            scopes: distinct(scope),
            oldest_unix_ms: events.iter().map(|event| event.unix_ms).min().unwrap_or(0),
            newest_unix_ms: events.iter().map(|event| event.unix_ms).max().unwrap_or(0),
        }
    }
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<Bytes, Arc<Summary>> for ByBytes {
    fn weight(&self, _: &Bytes, summary: &Arc<Summary>) -> u64 {
        const OVERHEAD_BYTES: u64 = 32;
        let lists = [
            &summary.principals,
            &summary.actions,
            &summary.targets,
            &summary.scopes,
        ];
        let texts = lists.into_iter().flatten();
        texts.map(|text| text.len() as u64 + OVERHEAD_BYTES).sum()
    }
}

/// The summaries of complete segments. The key is the hash of a segment's last event. That hash covers all earlier
/// events, so a summary stays right even if the node's state is replaced.
pub(crate) struct Segments(Cache<Bytes, Arc<Summary>, ByBytes>);

impl Default for Segments {
    fn default() -> Segments {
        Segments(Cache::with_weighter(
            SUMMARIES_EXPECTED,
            CACHE_BYTES,
            ByBytes,
        ))
    }
}

impl Segments {
    /// Returns the table's events with a sequence number below `before`, newest first. It may leave out the events of
    /// a segment whose summary `may_match` rejects.
    pub(super) fn before<'a>(
        &'a self,
        view: &'a dyn MetadataView,
        before: u64,
        may_match: impl Fn(&Summary) -> bool + 'a,
    ) -> Result<impl Iterator<Item = Result<Event, ViewError>> + 'a, ViewError> {
        let first = event::chain(view)?.removed + 1;
        let read = move |number: u64| {
            let (start, end) = (
                first.max(number * SEGMENT),
                before.min((number + 1) * SEGMENT),
            );
            let count = end.saturating_sub(start);
            let last = event::get(view, end.saturating_sub(1))?.filter(|_| count == SEGMENT);
            let known = last.as_ref().and_then(|last| self.0.get(&last.hash));
            if known.as_deref().is_some_and(|summary| !may_match(summary)) {
                return Ok(Vec::new());
            }
            let limit = usize::try_from(count).unwrap_or(usize::MAX);
            let mut events = event::after(view, start - 1, limit, |_| true)?.events;
            events.retain(|event| event.sequence < end);
            // A summary must not hide an event that is missing here, and that a later snapshot brings back.
            if let (Some(last), None, true) = (last, known, events.len() as u64 == SEGMENT) {
                self.0.insert(last.hash, Arc::new(Summary::of(&events)));
            }
            Ok(events)
        };
        let segments = (first / SEGMENT..before.div_ceil(SEGMENT)).rev().map(read);
        Ok(segments.flat_map(|segment| {
            let (events, error) =
                segment.map_or_else(|error| (Vec::new(), Some(error)), |all| (all, None));
            events.into_iter().rev().map(Ok).chain(error.map(Err))
        }))
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, RecordEvent};
    use metadata::testing::images::Images;
    use metadata::view::Counted;

    use super::*;

    #[test]
    fn a_second_search_for_one_team_reads_only_the_segments_with_its_events() {
        let images = Images::new("app");
        for number in 0..400 {
            images.apply(Command::RecordEvent(RecordEvent {
                action: "tag.set".to_owned(),
                target: if number == 200 {
                    "small/app"
                } else {
                    "big/app"
                }
                .to_owned(),
                ..RecordEvent::default()
            }));
        }
        let (view, segments) = (images.log.snapshot(), Segments::default());
        let before = event::chain(&view).unwrap().last + 1;
        let search = || {
            let view = Counted::new(&view);
            let has_team = |summary: &Summary| summary.scopes.contains(&"small/app".into());
            let events = segments.before(&view, before, has_team).unwrap();
            let found = events.filter(|event| event.as_ref().unwrap().target == "small/app");
            (found.count(), view.reads())
        };
        let (first, second) = (search(), search());
        assert_eq!((first.0, second.0), (1, 1));
        assert!(
            first.1 > 400 && second.1 < 400 / SEGMENT + 30,
            "{first:?} {second:?}"
        );
    }
}
