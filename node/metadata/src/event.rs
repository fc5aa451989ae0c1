//! The event table: every change in log order, hash-chained and bounded. Only `apply` writes it.

pub mod kept;

use std::ops::ControlFlow;

use bytes::Bytes;
use oci::RepositoryName;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::codec::Record;
use crate::ids::LogIndex;
use crate::key::{self, Table};
use crate::log::{self, MetadataLog};
use crate::resource::{self, Invalid, Kind, SINGLETON};
use crate::scan;
use crate::view::{MetadataView, ViewError};

pub use proto::record::{Event, EventChain, EventRetention};

/// Applies until an operator sets another. `apply` uses it, so a change needs a feature level.
pub const DEFAULT_RETENTION: EventRetention = EventRetention {
    max_events: 250_000,
    max_age_ms: 400 * 86_400_000,
};

const MAX_EVENTS: u64 = 100_000_000;
const SCANNED_MAX: usize = 5000;
pub(crate) const TAG_EVENTS_MAX: usize = 1000;
/// Precedes the name of a sync rule in the principal of its events.
pub const SYNC_SUBJECT_PREFIX: &str = "sync:";

/// Precedes the name of the trusted key in the subject of an import.
pub const SNAPSHOT_SUBJECT_PREFIX: &str = "snapshot:";

/// Precedes the name of the upstream in the subject of the pull-through cache.
pub const CACHE_SUBJECT_PREFIX: &str = "upstream:";

/// The detail of the deletes that retention makes.
pub const BY_RETENTION: &str = "by retention";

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

/// The active retention.
pub fn retention(view: &dyn MetadataView) -> Result<EventRetention, ViewError> {
    let stored = resource::get::<EventRetention>(view, SINGLETON)?;
    Ok(stored.map_or(DEFAULT_RETENTION, |stored| stored.body))
}

/// Both ends of the table.
pub fn chain(view: &dyn MetadataView) -> Result<EventChain, ViewError> {
    Ok(scan::load(view, &key::single(Table::EventChain))?.unwrap_or_default())
}

/// One event, unless retention removed it.
pub fn get(view: &dyn MetadataView, sequence: u64) -> Result<Option<Event>, ViewError> {
    scan::load(view, &key::event(sequence))
}

/// The sequence after which the events of entries after `revision` begin, as far as retention has kept them.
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

/// Who proposed an entry, if it has an event that is still kept.
pub fn principal_at(
    view: &dyn MetadataView,
    revision: LogIndex,
) -> Result<Option<String>, ViewError> {
    let event = get(view, cursor_at(view, revision)?)?;
    Ok(event
        .filter(|event| event.revision == revision.0)
        .map(|event| event.principal))
}

/// The repository that an event is about; `None` for administration.
pub fn repository(event: &Event) -> Option<RepositoryName> {
    let (object, _) = event.action.split_once('.')?;
    RepositoryName::parse(&event.target)
        .ok()
        .filter(|_| matches!(object, "blob" | "manifest" | "tag"))
}

/// Removes the source of a mount, which may be another team's repository.
pub fn hide_source(event: &mut Event) {
    if event.action == "blob.mount" {
        event.detail.clear();
    }
}

/// Events in order, and where the next read continues.
pub struct Selection {
    /// Those that were wanted.
    pub events: Vec<Event>,
    /// The sequence of the last event that was looked at.
    pub cursor: u64,
    /// An import or release among those may have changed more tags than it has events for.
    pub omits_tags: bool,
}

/// Up to `limit` wanted events after the sequence `cursor`, out of a bounded number.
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
#[allow(clippy::disallowed_types, reason = "the deadline is handed through")]
pub async fn wait(log: &dyn MetadataLog, cursor: u64, deadline: std::time::Instant) {
    while let Ok((last, applied)) = log::read(log, |view| Ok((chain(view)?.last, view.applied())))
        && last <= cursor
        && log
            .wait_applied(LogIndex(applied.0 + 1), deadline)
            .await
            .is_ok()
    {}
}

/// The hash that `event` must have after an event with the hash `previous`.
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

/// Recomputes every hash, also those of the kept events.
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
