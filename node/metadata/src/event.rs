//! The event table, which records every change in log order. The events form a hash chain, and old events are removed
//! to limit the table's size. Only `apply` writes the table.

pub mod kept;

use std::ops::ControlFlow;

use bytes::Bytes;
use oci::{RepositoryName, Tag};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::codec::Record;
use crate::ids::LogIndex;
use crate::key::{self, Table};
use crate::log::{self, MetadataLog};
use crate::resource::{self, Invalid, Kind, SINGLETON};
use crate::view::{MetadataView, ViewError};
use crate::{query, scan};

pub use proto::record::{Event, EventChain, EventRetention};

/// The event retention that applies until an operator changes it. `apply` uses this value, so changing it needs a new
/// feature level.
pub const DEFAULT_RETENTION: EventRetention = EventRetention {
    max_events: 250_000,
    max_age_ms: 400 * 86_400_000,
};

const MAX_EVENTS: u64 = 100_000_000;
const SCANNED_MAX: usize = 5000;
pub(crate) const TAG_EVENTS_MAX: usize = 1000;
/// The prefix of a sync rule's principal. The name of the rule follows it.
pub const SYNC_SUBJECT_PREFIX: &str = "sync:";

/// The prefix of a snapshot import's principal. The name of the trusted key follows it.
pub const SNAPSHOT_SUBJECT_PREFIX: &str = "snapshot:";

/// The prefix of the pull-through cache's principal. The name of the upstream follows it.
pub const CACHE_SUBJECT_PREFIX: &str = "upstream:";

/// The `detail` text of the delete events that retention rules cause.
pub const BY_RETENTION: &str = "by retention";

/// The action of the event that warns of a nearly full quota. Its target is the quota's repository pattern.
pub const QUOTA_WARNING: &str = "quota.warning";

/// The action of the event that is written when a scan rule starts to refuse pulls of tags that were allowed before.
/// The event's target is the repository.
pub const SCAN_REFUSAL: &str = "scan.refuse";

/// A pseudo-action for filters: it matches every event for which [`updated_tags`] returns a tag. No stored event has
/// this action.
pub const TAG_UPDATE: &str = "tag.update";

impl Kind for EventRetention {
    type Body = EventRetention;
    const NAME: &'static str = "audit-retention";

    fn validate(_name: &str, body: &EventRetention) -> Result<(), Invalid> {
        if !(1..=MAX_EVENTS).contains(&body.max_events) || body.max_age_ms < 1000 {
            return Err(Invalid(format!(
                "retention must keep 1 to {MAX_EVENTS} events, for at least a second"
            )));
        }
        Ok(())
    }

    fn redact(body: EventRetention) -> EventRetention {
        body
    }

    fn summary(body: &EventRetention) -> String {
        format!("{} events, {} s", body.max_events, body.max_age_ms / 1000)
    }
}

/// Returns the configured event retention, or the default if none is set.
pub fn retention(view: &dyn MetadataView) -> Result<EventRetention, ViewError> {
    let stored = resource::get::<EventRetention>(view, SINGLETON)?;
    Ok(stored.map_or(DEFAULT_RETENTION, |stored| stored.body))
}

/// Returns the bounds of the event table: the sequence numbers and hashes of the last removed event and of the newest
/// event.
pub fn chain(view: &dyn MetadataView) -> Result<EventChain, ViewError> {
    Ok(scan::load(view, &key::single(Table::EventChain))?.unwrap_or_default())
}

/// Returns the event with this sequence number, or `None` if it is not in the table.
pub fn get(view: &dyn MetadataView, sequence: u64) -> Result<Option<Event>, ViewError> {
    scan::load(view, &key::event(sequence))
}

/// Returns a cursor for reading the events of the log entries after `revision`. The cursor is the sequence number that
/// precedes those events. Some of the events may already have been removed from the table.
pub fn cursor_at(view: &dyn MetadataView, revision: LogIndex) -> Result<u64, ViewError> {
    let chain = chain(view)?;
    let (mut low, mut high) = (chain.removed, chain.last);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if get(view, middle)?.is_some_and(|event| event.revision <= revision.0) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    Ok(low)
}

/// Returns the principal that proposed the log entry at `revision`, or `None` if the table has no event for that entry.
pub fn principal_at(
    view: &dyn MetadataView,
    revision: LogIndex,
) -> Result<Option<String>, ViewError> {
    let event = get(view, cursor_at(view, revision)?)?;
    Ok(event
        .filter(|event| event.revision == revision.0)
        .map(|event| event.principal))
}

/// Returns the repository of a blob, manifest or tag event, or `None` for any other event.
pub fn repository(event: &Event) -> Option<RepositoryName> {
    let (object, _) = event.action.split_once('.')?;
    RepositoryName::parse(&event.target)
        .ok()
        .filter(|_| matches!(object, "blob" | "manifest" | "tag"))
}

/// Returns true if the event adds an image to a repository, or points tags to an image.
pub fn adds_image(event: &Event) -> bool {
    matches!(
        event.action.as_str(),
        "manifest.push" | "manifest.restore" | "tag.set" | "tag.restore"
    )
}

/// Returns the tags that the event pointed to a new image, whether by a push, a release, an import or a restore. The
/// result excludes tags that already pointed to that image, and the tags of signatures and other attachments.
pub fn updated_tags(view: &dyn MetadataView, event: &Event) -> Result<Vec<Tag>, ViewError> {
    let Some(name) = repository(event).filter(|_| adds_image(event)) else {
        return Ok(Vec::new());
    };
    let (mut updated, next) = (Vec::new(), LogIndex(event.revision + 1));
    let tags = event.tags.iter().flat_map(|tag| Tag::parse(tag));
    for tag in tags.filter(|tag| tag.attachment().is_none()) {
        let change = query::tag_history_before(view, &name, &tag, Some(next), 1)?.pop();
        // If the tag's history does not reach back to the event, count the tag as updated. Reporting an update twice
        // does less harm than missing it.
        if change.is_none_or(|change| change.index.0 == event.revision) {
            updated.push(tag);
        }
    }
    Ok(updated)
}

/// Returns true if the event's action matches `pattern`. If the pattern is [`TAG_UPDATE`] and the state cannot be read,
/// the event counts as a match, so that no update is missed.
pub fn has_action(view: &dyn MetadataView, event: &Event, pattern: &str) -> bool {
    if pattern == TAG_UPDATE {
        !updated_tags(view, event).is_ok_and(|tags| tags.is_empty())
    } else {
        oci::glob_matches(pattern, &event.action)
    }
}

/// Removes the name of the source repository from a `blob.mount` event, because that repository may belong to another
/// team.
pub fn hide_source(event: &mut Event) {
    if event.action == "blob.mount" {
        event.detail.clear();
    }
}

/// A page of events in sequence order, with the cursor for the next page.
pub struct Selection {
    /// The events that matched the filter.
    pub events: Vec<Event>,
    /// The sequence number of the last event that was scanned, whether or not it matched.
    pub cursor: u64,
    /// True if the scanned events include an import or a release that may have changed some tags without creating
    /// events for them.
    pub omits_tags: bool,
}

/// Returns up to `limit` events that follow the sequence number `cursor` and match `is_wanted`. One call scans at most
/// `SCANNED_MAX` events.
pub fn after(
    view: &dyn MetadataView,
    mut cursor: u64,
    limit: usize,
    is_wanted: impl Fn(&Event) -> bool,
) -> Result<Selection, ViewError> {
    let (mut events, mut scanned, mut published) = (Vec::new(), 0, Vec::new());
    scan::visit(
        view,
        &key::table(Table::Event),
        Some(&key::event(cursor)),
        &mut |key, value| {
            if events.len() >= limit || scanned == SCANNED_MAX {
                return Ok(ControlFlow::Break(()));
            }
            let event = <Event as Record>::decode(key, value)?;
            (cursor, scanned) = (event.sequence, scanned + 1);
            if event.action == "content.publish" {
                published.push((event.sequence, event.revision));
            }
            events.extend(Some(event).filter(&is_wanted));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let mut omits_tags = false;
    for (sequence, revision) in published {
        omits_tags |= get(view, sequence.saturating_sub(TAG_EVENTS_MAX as u64))?
            .is_some_and(|first| first.revision == revision);
    }
    Ok(Selection {
        events,
        cursor,
        omits_tags,
    })
}

/// Returns once this node has an event after the sequence `cursor`, or at `deadline`.
#[allow(
    clippy::disallowed_types,
    reason = "the deadline is only passed on; no clock is read here"
)]
pub async fn wait(log: &dyn MetadataLog, cursor: u64, deadline: std::time::Instant) {
    while let Ok((last, applied)) = log::read(log, |view| Ok((chain(view)?.last, view.applied())))
        && last <= cursor
        && log
            .wait_applied(LogIndex(applied.0 + 1), deadline)
            .await
            .is_ok()
    {}
}

/// Computes the chained hash of `event`, given the hash of the previous event.
pub(crate) fn hash(previous: &[u8], event: &Event) -> Bytes {
    let unhashed = Event {
        hash: Bytes::new(),
        ..event.clone()
    };
    let hasher = Sha256::new_with_prefix(previous).chain_update(unhashed.encode_to_vec());
    Bytes::copy_from_slice(&hasher.finalize())
}

/// The first place at which the chain is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainFault {
    /// An event was deleted.
    #[error("event {0} is missing")]
    Missing(u64),
    /// An event was changed or inserted.
    #[error("event {0} was altered")]
    Altered(u64),
}

/// Recomputes the hash chains of the event table and of the older administrative events. Returns the first fault found.
pub fn verify(view: &dyn MetadataView) -> Result<Option<ChainFault>, ViewError> {
    if let Some(fault) = kept::verify(view)? {
        return Ok(Some(fault));
    }
    let chain = chain(view)?;
    let (mut last, mut previous) = (chain.removed, chain.removed_hash);
    let mut fault = None;
    view.scan(&key::table(Table::Event), None, &mut |key, value| {
        last += 1;
        fault = match <Event as Record>::decode(key, value) {
            _ if *key > *key::event(last) => Some(ChainFault::Missing(last)),
            Ok(event) if event.hash == hash(&previous, &event) && last <= chain.last => {
                previous = event.hash;
                return ControlFlow::Continue(());
            }
            _ => Some(ChainFault::Altered(last)),
        };
        ControlFlow::Break(())
    })?;
    Ok(fault.or_else(|| {
        if last < chain.last {
            Some(ChainFault::Missing(last + 1))
        } else {
            (previous != chain.last_hash).then_some(ChainFault::Altered(last))
        }
    }))
}
