//! Decides whether a sync rule may move a tag that differs at its destination. See decision 73.

use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag};
use serde::{Deserialize, Serialize};

use super::SUBJECT_PREFIX;

/// The length of an abbreviated digest, including its algorithm prefix.
const SHORT_CHARS: usize = 19;
/// The maximum number of a tag's changes that are read. The limit keeps the HTTP header small enough for proxies.
const CHANGES_MAX: usize = 64;

/// A tag's current digest and its recent history on one cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Moves {
    pub(super) digest: String,
    /// The abbreviated digests that the tag had before, newest first.
    earlier: Vec<String>,
    /// The time at which each of those digests was replaced. Version 0.6.0 sends none.
    until_unix_ms: Vec<u64>,
    pub(super) set_unix_ms: u64,
    /// True if a sync rule, an import or a rewind has set the current digest.
    is_copy: bool,
    /// A cluster of version 0.6.0 requires this field, which is the log index at which the history was read.
    revision: u64,
}

fn short(digest: &str) -> &str {
    &digest[..digest.floor_char_boundary(SHORT_CHARS)]
}

impl Moves {
    /// Reads a tag's current digest and history. Returns `None` if the tag does not exist.
    pub(super) fn read(
        view: &dyn MetadataView,
        name: &RepositoryName,
        tag: &Tag,
    ) -> Result<Option<Moves>, ViewError> {
        let Some(record) = query::tag(view, name, tag)? else {
            return Ok(None);
        };
        let mut moves = Moves {
            revision: view.applied().0,
            ..Moves::without_history(record.digest.to_string())
        };
        let mut next_unix_ms = 0;
        for change in query::tag_history(view, name, tag, CHANGES_MAX)? {
            if change.index == record.index {
                moves.set_unix_ms = change.proposed_at.0;
                // A push rule on another cluster writes here as an ordinary user, but it sets `source_time`.
                moves.is_copy =
                    change.subject.starts_with(SUBJECT_PREFIX) || change.source_time.is_some();
            } else if let Some(digest) = change.digest {
                moves.earlier.push(short(&digest.to_string()).to_owned());
                moves.until_unix_ms.push(next_unix_ms);
            }
            next_unix_ms = change.proposed_at.0;
        }
        Ok(Some(moves))
    }

    /// Describes a tag of a registry that shows only its current digest.
    pub(super) fn without_history(digest: String) -> Moves {
        Moves {
            digest,
            ..Moves::default()
        }
    }

    /// Returns true if the tag pointed to `digest` at some moment after `since_unix_ms`, and has moved on.
    fn has_had(&self, digest: &str, since_unix_ms: u64) -> bool {
        let ends = self
            .until_unix_ms
            .iter()
            .chain(std::iter::repeat(&self.set_unix_ms));
        let mut earlier = self.earlier.iter().zip(ends);
        earlier.any(|(earlier, end)| earlier == short(digest) && *end > since_unix_ms)
    }
}

/// The last time that a rule set a tag at its destination, or found it equal to the source's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Agreement {
    pub(super) digest: String,
    /// When the tag was set at the destination, or 0 if the rule does not know.
    pub(super) destination_unix_ms: u64,
    /// When the tag was set at the source, if the rule pushes.
    pub(super) source_unix_ms: u64,
    /// True if the rule set the tag.
    pub(super) is_written: bool,
}

impl Agreement {
    /// Returns true if the tag at the destination is unchanged since the agreement.
    pub(super) fn holds(&self, destination: &Moves) -> bool {
        let is_same_change = match self.destination_unix_ms {
            0 => destination.is_copy || destination.set_unix_ms == 0,
            unix_ms => unix_ms == destination.set_unix_ms,
        };
        self.digest == destination.digest && is_same_change
    }
}

/// One registry's tag, with the last agreement of the rule that copies the tag to that registry.
pub(super) struct Side {
    pub(super) moves: Moves,
    pub(super) agreement: Option<Agreement>,
}

/// The action that a sync rule takes for a tag that differs between the two registries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Copy,
    /// The destination is ahead, so the rule in the other direction copies the tag.
    Keep,
    Conflict,
}

fn may_move(source: &Side, destination: &Side) -> bool {
    let (there, agreement) = (&destination.moves, destination.agreement.as_ref());
    // Never copy back what the rule in the other direction has set.
    if source
        .agreement
        .as_ref()
        .is_some_and(|opposite| opposite.is_written && opposite.holds(&source.moves))
    {
        return false;
    } else if agreement.is_some_and(|agreement| agreement.holds(there)) {
        return true;
    }
    let since_unix_ms = match there.set_unix_ms {
        // The destination has no history, so assume that its tag was set just after the last agreement.
        0 => agreement.map_or(0, |agreement| agreement.source_unix_ms),
        // A copy may arrive after the source has moved on, or by a clock that is ahead. A digest that the destination
        // has had before may be a rollback, which is a new change.
        _ if agreement.is_none() && there.is_copy && !there.has_had(&there.digest, 0) => 0,
        unix_ms => unix_ms,
    };
    source.moves.has_had(&there.digest, since_unix_ms)
}

/// Decides what to do with a tag that differs between source and destination.
pub(super) fn decide(source: &Side, destination: &Side, is_two_way: bool) -> Verdict {
    match (
        may_move(source, destination),
        is_two_way && may_move(destination, source),
    ) {
        (true, false) => Verdict::Copy,
        (false, true) => Verdict::Keep,
        // If the rules of both directions could move the tag, they would swap it, so the later change wins.
        (true, true) if rank(source) > rank(destination) => Verdict::Copy,
        (true, true) => Verdict::Keep,
        (false, false) => Verdict::Conflict,
    }
}

fn rank(side: &Side) -> (u64, &str) {
    (side.moves.set_unix_ms, &side.moves.digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a history such as `A1 B3`, which sets A at time 1 and B at time 3. A `*` marks a copy.
    fn side(history: &str, agreement: Option<Agreement>) -> Side {
        let mut moves = Moves::default();
        for change in history.split(' ') {
            let unix_ms = change[1..].trim_end_matches('*').parse().unwrap();
            if !moves.digest.is_empty() {
                moves.earlier.insert(0, moves.digest);
                moves.until_unix_ms.insert(0, unix_ms);
            }
            (moves.digest, moves.set_unix_ms, moves.is_copy) =
                (change[..1].to_owned(), unix_ms, change.ends_with('*'));
        }
        Side { moves, agreement }
    }

    fn agreed(digest: &str, source_unix_ms: u64, destination_unix_ms: u64) -> Option<Agreement> {
        Some(Agreement {
            digest: digest.to_owned(),
            destination_unix_ms,
            source_unix_ms,
            is_written: destination_unix_ms == 0,
        })
    }

    #[test]
    fn a_rule_moves_only_what_nobody_has_changed_at_the_destination() {
        use Verdict::{Conflict, Copy};
        for (source, destination, agreement, expected) in [
            // The source is a foreign registry.
            ("B0", "A2*", agreed("A", 0, 0), Copy),
            ("B0", "A2", agreed("A", 0, 2), Copy),
            ("B0", "A2", None, Conflict),
            ("B0", "A2 C3 A4", agreed("A", 0, 2), Conflict),
            // The destination is a foreign registry.
            ("A1 B3", "A0", None, Copy),
            ("A1 B3", "C0", agreed("A", 1, 0), Conflict),
            ("A1 B3 C5", "A0", agreed("B", 3, 0), Conflict),
            ("A1 B3 C5", "B0", agreed("A", 1, 0), Copy),
            // Both are clusters.
            ("A1 B3", "A2", None, Copy),
            ("A1 B3", "A9*", None, Copy),
            ("A1 B3 C7", "A2* B4* A5", agreed("B", 3, 0), Conflict),
            ("A1 B3 C7", "A2* B4* A5*", None, Conflict),
            ("A1 B3 C7", "A2* B5", agreed("A", 1, 0), Copy),
        ] {
            let verdict = decide(&side(source, None), &side(destination, agreement), false);
            assert_eq!(verdict, expected, "{source} to {destination}");
        }
    }

    #[test]
    fn the_two_rules_of_a_two_way_sync_agree() {
        use Verdict::{Conflict, Copy, Keep};
        for (one, other, expected) in [
            (
                side("A1 B3", agreed("A", 0, 1)),
                side("A2*", agreed("A", 0, 0)),
                [Copy, Keep],
            ),
            (
                side("A1 B3", agreed("A", 0, 1)),
                side("A2* C4", None),
                [Conflict; 2],
            ),
            // A delayed copy of B arrives after the rollback to A.
            (
                side("A1 B3 A4", None),
                side("A2* B5*", agreed("B", 0, 0)),
                [Copy, Keep],
            ),
            // One cluster rewinds to A, while the other pushes C.
            (
                side("A1 B4* A6*", None),
                side("A2* B3 C5", None),
                [Conflict; 2],
            ),
        ] {
            assert_eq!(
                [decide(&one, &other, true), decide(&other, &one, true)],
                expected,
                "{:?}",
                one.moves
            );
        }
    }
}
