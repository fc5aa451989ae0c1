//! A running checksum of the applied commands. Two nodes with the same checksum at a log index have the same history.
//!
//! When a leader sends a snapshot, the follower cannot compare checksums directly, because the leader no longer has the
//! checksum for the follower's log index. However, two histories can only fork at an election, and an election leaves a
//! gap between the log indexes of two commands. The state therefore keeps the checksums on both sides of each gap, so
//! that the follower can compare those instead.

pub use proto::record::{HistoryChecksum as Checksum, HistoryGaps as Gaps};
use proto::record::{HistoryGap, Resource};
use sha2::{Digest as _, Sha256};

use crate::changes::Overlay;
use crate::codec::Record as _;
use crate::feature_level::{HISTORY_GAPS_LEVEL, HISTORY_LEVEL, is_active};
use crate::ids::LogIndex;
use crate::key::{self, Table};
use crate::resource::{self, Kind as _, SINGLETON};
use crate::scan;
use crate::view::{MetadataView, ViewError};

const GAPS_MAX: usize = 1024;

crate::plain_kind! {
    StoredGaps(Gaps) = "history-gaps", const IS_BOOKKEEPING: bool = true;
}

/// Returns the checksums that were recorded before and after each gap in the log indexes of commands. An election, for
/// example, leaves such a gap. The list is empty below feature level 6.
pub fn gaps(view: &dyn MetadataView) -> Result<Gaps, ViewError> {
    Ok(resource::get::<StoredGaps>(view, SINGLETON)?
        .map(|stored| stored.body)
        .unwrap_or_default())
}

/// Compares this state's history with a longer one, described by the checksums in `theirs`. Returns a log index at
/// which they differ, or `None` if no divergence is found.
pub fn fork(view: &dyn MetadataView, theirs: &Gaps) -> Result<Option<u64>, ViewError> {
    let (Some(own), own_gap) = (checksum(view)?, gaps(view)?.gaps.pop()) else {
        return Ok(None);
    };
    let before = |gap: &HistoryGap| gap.before.unwrap_or_default();
    let passed = theirs
        .gaps
        .iter()
        .rfind(|gap| before(gap).index < own.index);
    let is_forgotten = passed.is_none() && theirs.gaps.len() >= GAPS_MAX;
    let ends_otherwise = theirs
        .gaps
        .iter()
        .any(|gap| before(gap).index == own.index && before(gap) != own);
    Ok((ends_otherwise || (passed != own_gap.as_ref() && !is_forgotten)).then_some(own.index))
}

fn add_gap(state: &mut Overlay<'_>, before: Checksum, after: Checksum) -> Result<(), ViewError> {
    let mut all = gaps(state)?;
    all.gaps
        .drain(..all.gaps.len().saturating_sub(GAPS_MAX - 1));
    all.gaps.push(HistoryGap {
        before: Some(before),
        after: Some(after),
    });
    let record = Resource {
        created: after.index,
        revision: after.index,
        in_backups: StoredGaps::IN_BACKUPS,
        body: prost::Message::encode_to_vec(&all).into(),
    };
    state.put(key::resource(StoredGaps::NAME, SINGLETON), record.encode());
    Ok(())
}

/// Returns the running checksum of the applied commands, or `None` below feature level 5.
pub fn checksum(view: &dyn MetadataView) -> Result<Option<Checksum>, ViewError> {
    scan::load(view, &key::single(Table::History))
}

/// Adds an encoded log entry that was just applied to the running checksum, and returns the new checksum.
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
    if let Some(previous) = previous.filter(|previous| previous.index + 1 != at.0)
        && is_active(state, HISTORY_GAPS_LEVEL)?
    {
        add_gap(state, previous, next)?;
    }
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

    /// A character is an entry: a command, or with `-` one of Raft's own.
    fn with_history<T>(
        level: u32,
        entries: &str,
        read: impl FnOnce(&dyn MetadataView) -> Result<T, ViewError>,
    ) -> T {
        let world = World::at_level(level);
        let mut state = Overlay::new(&world.view);
        for (index, entry) in (8..)
            .zip(entries.bytes())
            .filter(|(_, entry)| *entry != b'-')
        {
            extend(&mut state, LogIndex(index), &[entry]).unwrap();
        }
        read(&state).unwrap()
    }

    fn has_forked(follower: &str, leader: &str) -> bool {
        let theirs = with_history(HISTORY_GAPS_LEVEL, leader, gaps);
        with_history(HISTORY_GAPS_LEVEL, follower, |view| fork(view, &theirs)).is_some()
    }

    #[test]
    fn a_fork_at_any_election_shows_and_a_prefix_is_none() {
        let leader = "ab-cd--ef-g";
        for end in 0..=leader.len() {
            assert!(!has_forked(&leader[..end], leader), "{end}");
        }
        for follower in [
            "abx",
            "abxyz",
            "ab-x",
            "ab--c",
            "a-x",
            "ax",
            "ab-cdx",
            "ab-cd--xf",
            "ab-cd--e-x",
        ] {
            assert!(has_forked(follower, leader), "{follower}");
        }
        assert_eq!(
            with_history(HISTORY_GAPS_LEVEL - 1, leader, gaps),
            Gaps::default()
        );
    }

    #[test]
    fn gaps_that_the_leader_has_forgotten_prove_nothing() {
        let leader = "a-".repeat(GAPS_MAX + 9);
        assert_eq!(
            with_history(HISTORY_GAPS_LEVEL, &leader, gaps).gaps.len(),
            GAPS_MAX
        );
        assert!(!has_forked("a-a-a", &leader) && !has_forked(&leader[..99], &leader));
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
