//! A running checksum of the applied commands. Two nodes that have the same one at an index have the same history.

pub use proto::record::HistoryChecksum as Checksum;
use sha2::{Digest as _, Sha256};

use crate::changes::Overlay;
use crate::codec::Record as _;
use crate::feature_level::{HISTORY_LEVEL, is_active};
use crate::ids::LogIndex;
use crate::key::{self, Table};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// `None` below feature level 5.
pub fn checksum(view: &dyn MetadataView) -> Result<Option<Checksum>, ViewError> {
    scan::load(view, &key::single(Table::History))
}

/// Adds an encoded entry that was just applied.
pub fn extend(
    state: &mut Overlay<'_>,
    at: LogIndex,
    entry: &[u8],
) -> Result<Option<Checksum>, ViewError> {
    let previous = checksum(state)?;
    if previous.is_none() && !is_active(state, HISTORY_LEVEL)? {
        return Ok(None);
    }
    let digest = Sha256::new()
        .chain_update(previous.unwrap_or_default().hash.to_be_bytes())
        .chain_update(at.0.to_be_bytes())
        .chain_update(entry)
        .finalize();
    let mut hash = [0; 8];
    hash.copy_from_slice(&digest[..8]);
    let next = Checksum {
        index: at.0,
        hash: u64::from_be_bytes(hash),
    };
    state.put(key::single(Table::History), next.encode());
    Ok(Some(next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    fn after(level: u32, entries: [&[u8]; 2]) -> Option<Checksum> {
        let world = World::at_level(level);
        let mut state = Overlay::new(&world.view);
        for (index, entry) in (8..).zip(entries) {
            extend(&mut state, LogIndex(index), entry).unwrap();
        }
        checksum(&state).unwrap()
    }

    #[test]
    fn an_earlier_difference_stays_visible_and_older_levels_store_nothing() {
        assert_ne!(
            after(HISTORY_LEVEL, [b"a", b"c"]),
            after(HISTORY_LEVEL, [b"b", b"c"])
        );
        assert_eq!(after(HISTORY_LEVEL - 1, [b"a", b"c"]), None);
        // Stored, so it must never change.
        assert_eq!(
            after(HISTORY_LEVEL, [b"a", b"c"]),
            Some(Checksum {
                index: 9,
                hash: 0xc003414ae082329d
            })
        );
    }
}
