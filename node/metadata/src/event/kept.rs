//! Keeps administrative events after the event table's count limit has removed them, so that a flood of pushes cannot
//! erase the record of permission changes. These events have the same retention limits, but their own hash chain. Only
//! `apply` writes them.

use bytes::Bytes;
use prost::Message as _;
use proto::record::{Event, EventChain, KeptEvent};
use sha2::{Digest as _, Sha256};

use super::ChainFault;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// The kept administrative events, each stored under the result of [`name`].
    pub(crate) Events(KeptEvent) = "kept-event", const IS_BOOKKEEPING: bool = true;
}
crate::plain_kind! {
    pub(crate) Chain(EventChain) = "kept-chain", const IS_BOOKKEEPING: bool = true;
}

/// Returns true if the event should be kept after the event table's count limit has removed it. Returns false for every
/// event that a non-administrator can cause at will. `apply` uses this function, so changing it needs a new feature
/// level.
pub(crate) fn is_administrative(event: &Event) -> bool {
    let is_by_user = event.principal.starts_with("user:");
    match event.action.split_once('.').unwrap_or_default() {
        ("blob" | "manifest" | "tag" | "content" | "release" | "logout" | "description", _)
        | ("gc", "delete")
        | ("quota", "warning")
        | ("scan", "refuse") => false,
        ("user", "put") => event.principal.strip_prefix("user:") != Some(&event.target),
        ("token", "put") => {
            !is_by_user || event.detail.strip_prefix("for ") != Some(&event.principal)
        }
        ("token", _) => !is_by_user,
        _ => true,
    }
}

/// Returns the resource name of the kept event with this number. The numbers start at 1 and have no gaps.
pub(crate) fn name(number: u64) -> String {
    format!("{number:020}")
}

pub(crate) fn hash(previous: &[u8], event: &Event) -> Bytes {
    Bytes::copy_from_slice(
        &Sha256::new_with_prefix(previous)
            .chain_update(event.encode_to_vec())
            .finalize(),
    )
}

/// Returns the bounds of the chain of kept events: the numbers and hashes of the last removed event and of the newest
/// event.
pub fn chain(view: &dyn MetadataView) -> Result<EventChain, ViewError> {
    Ok(resource::get::<Chain>(view, SINGLETON)?
        .map(|stored| stored.body)
        .unwrap_or_default())
}

pub(crate) fn get(
    view: &dyn MetadataView,
    number: u64,
) -> Result<Option<(Event, Bytes)>, ViewError> {
    let kept = resource::get::<Events>(view, &name(number))?.map(|stored| stored.body);
    Ok(kept.and_then(|kept| Some((kept.event?, kept.hash))))
}

/// Returns the kept events with a sequence number below `before`, newest first.
pub fn before(
    view: &dyn MetadataView,
    before: u64,
) -> Result<impl Iterator<Item = Result<Event, ViewError>>, ViewError> {
    let chain = chain(view)?;
    let (mut low, mut high) = (chain.removed + 1, chain.last + 1);
    while low < high {
        let middle = low.midpoint(high);
        if get(view, middle)?.is_some_and(|(event, _)| event.sequence < before) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    let found = (chain.removed + 1..low)
        .rev()
        .filter_map(|number| get(view, number).transpose());
    Ok(found.map(|found| found.map(|(event, _)| event)))
}

/// Recomputes the hash chain of the kept events, and returns the first fault. If an event is missing, the fault
/// contains the sequence number of the last intact event plus one.
pub(super) fn verify(view: &dyn MetadataView) -> Result<Option<ChainFault>, ViewError> {
    let chain = chain(view)?;
    let (mut previous, mut sequence) = (chain.removed_hash, 0);
    for number in chain.removed + 1..=chain.last {
        match get(view, number)? {
            Some((event, stored)) if stored == hash(&previous, &event) => {
                (previous, sequence) = (stored, event.sequence)
            }
            Some((event, _)) => return Ok(Some(ChainFault::Altered(event.sequence))),
            None => return Ok(Some(ChainFault::Missing(sequence + 1))),
        }
    }
    Ok((previous != chain.last_hash).then_some(ChainFault::Altered(sequence)))
}
