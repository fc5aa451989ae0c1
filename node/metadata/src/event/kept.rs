//! Administrative events that outlive the event table's count limit, so that pushes cannot displace the record of who
//! was given what. They have the same limits and a hash chain of their own. Only `apply` writes them.

use bytes::Bytes;
use prost::Message as _;
use proto::record::{Event, EventChain, KeptEvent};
use sha2::{Digest as _, Sha256};

use super::ChainFault;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// By [`name`].
    pub(crate) Events(KeptEvent) = "kept-event", const IS_BOOKKEEPING: bool = true;
}
crate::plain_kind! {
    pub(crate) Chain(EventChain) = "kept-chain", const IS_BOOKKEEPING: bool = true;
}

/// False for whatever somebody who is no administrator can cause at will. `apply` uses it, so a change needs a feature level.
pub(crate) fn is_administrative(event: &Event) -> bool {
    let is_by_user = event.principal.starts_with("user:");
    match event.action.split_once('.').unwrap_or_default() {
        ("blob" | "manifest" | "tag" | "content" | "release" | "logout" | "description", _)
        | ("gc", "delete") => false,
        ("user", "put") => event.principal.strip_prefix("user:") != Some(&event.target),
        ("token", "put") => {
            !is_by_user || event.detail.strip_prefix("for ") != Some(&event.principal)
        }
        ("token", _) => !is_by_user,
        _ => true,
    }
}

/// Kept events are numbered from 1 without gaps.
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

/// Both ends of the kept events, by their numbers.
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

/// The kept events with a sequence below `before`, newest first.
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

/// Recomputes every hash. A missing event is named by the sequence after that of the last intact one.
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
