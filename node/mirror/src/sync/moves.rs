//! Compares a tag's history on the two clusters of a two-way sync, to determine which cluster has moved the tag.

use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag};
use proto::resource::SyncConflict;
use serde::{Deserialize, Serialize};

use super::SUBJECT_PREFIX;

/// The length of an abbreviated digest, including its algorithm prefix. At this length, 64 digests fit into an HTTP
/// header that proxies accept.
const SHORT_CHARS: usize = 19;

/// A tag's current digest and its recent history on one cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Moves {
    pub(super) digest: String,
    /// The abbreviated digests that the tag had before, newest first.
    earlier: Vec<String>,
    set_unix_ms: u64,
    /// True if a sync rule or an import has set the current digest.
    is_copy: bool,
    /// The log index at which the history was read.
    pub(super) revision: u64,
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
            digest: record.digest.to_string(),
            revision: view.applied().0,
            ..Moves::default()
        };
        for (digest, change) in query::tag_moves(view, name, tag)? {
            if change.index == record.index {
                moves.set_unix_ms = change.proposed_at.0;
                // A push rule on another cluster writes here as an ordinary user, so its principal does not identify
                // it. Detect such a rule by `source_time`, which only push rules and imports set.
                moves.is_copy =
                    change.subject.starts_with(SUBJECT_PREFIX) || change.source_time.is_some();
            } else {
                moves.earlier.push(short(&digest.to_string()).to_owned());
            }
        }
        Ok(Some(moves))
    }

    /// Returns true if the other cluster's tag has, or has had, this cluster's current digest. Returns false if this
    /// cluster has since rolled the tag back to that digest, because a rollback is a new change.
    fn is_known_to(&self, other: &Moves) -> bool {
        let history = || {
            let earlier = other.earlier.iter().map(String::as_str);
            [short(&other.digest)].into_iter().chain(earlier)
        };
        let mut from_current = history().skip_while(|digest| *digest != short(&self.digest));
        if from_current.next().is_none() {
            return false;
        }
        // If this cluster went from B back to A, and the other cluster had A only before B, the rollback is a new change.
        self.earlier.first().is_none_or(|replaced| {
            from_current.any(|digest| digest == replaced) || history().all(|one| one != replaced)
        })
    }
}

/// The action that a sync rule takes for a tag that differs between the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Copy,
    /// The destination is ahead, so the rule in the other direction copies the tag.
    Keep,
    Conflict,
}

/// Decides what to do with a tag that differs between source and destination. `open` is the conflict that the rule has
/// recorded for the tag, if any. Both clusters compare the same facts, so their rules never copy the tag in both
/// directions.
pub(super) fn decide(source: &Moves, destination: &Moves, open: Option<&SyncConflict>) -> Verdict {
    if let Some(open) = open {
        let source_moved = open.is_pushed_again || open.source_digest != source.digest;
        match (source_moved, open.destination_digest != destination.digest) {
            (false, false) => return Verdict::Conflict,
            (true, false) => return Verdict::Copy,
            (false, true) => return Verdict::Keep,
            (true, true) => {}
        }
    }
    // Timestamps are only a tie-breaker. They decide if each cluster has the other's digest in its history, as when a
    // tag alternates between two images.
    let rank = |own: &Moves, other: &Moves| {
        let is_new = !own.is_known_to(other);
        (is_new, !own.is_copy, own.set_unix_ms, own.digest.clone())
    };
    match (rank(source, destination), rank(destination, source)) {
        ((true, true, ..), (true, true, ..)) => Verdict::Conflict,
        (source, destination) if source > destination => Verdict::Copy,
        _ => Verdict::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Conflict, Copy, Keep};
    use super::*;

    /// Each letter is a digest, oldest first. A capital letter was set by a user, and any other by a rule.
    fn moves(history: &str) -> Moves {
        let mut digests = history.chars().rev();
        let current = digests.next().unwrap();
        Moves {
            digest: current.to_lowercase().to_string(),
            earlier: digests.map(|one| one.to_lowercase().to_string()).collect(),
            set_unix_ms: history.len() as u64,
            is_copy: current.is_lowercase(),
            revision: 0,
        }
    }

    #[test]
    fn only_the_side_that_has_moved_a_tag_passes_it_on() {
        for (one, other, verdict) in [
            ("AB", "a", Copy),
            ("AB", "A", Copy),
            ("ABC", "a", Copy),
            ("acD", "ABC", Copy),
            // Rollbacks, also to and fro.
            ("ABA", "ab", Copy),
            ("AbA", "aB", Copy),
            ("ABAB", "aba", Copy),
            // A third cluster feeds one side.
            ("ab", "a", Copy),
            // The other side's digest has left the history.
            ("XYZ", "a", Copy),
            // Rules of version 0.5.0 have left the tag flipping.
            ("Xyxy", "Yxyxyx", Keep),
            ("AB", "aC", Conflict),
            ("B", "C", Conflict),
            ("ABA", "abC", Conflict),
        ] {
            let (one, other) = (moves(one), moves(other));
            assert_eq!(decide(&one, &other, None), verdict, "{one:?} {other:?}");
            let reverse = match verdict {
                Copy => Keep,
                Keep => Copy,
                Conflict => Conflict,
            };
            assert_eq!(decide(&other, &one, None), reverse, "{other:?} {one:?}");
        }
    }

    #[test]
    fn the_side_that_sets_the_tag_again_settles_a_conflict() {
        let mut open = SyncConflict {
            source_digest: "b".to_owned(),
            destination_digest: "c".to_owned(),
            ..SyncConflict::default()
        };
        for (source, destination, verdict) in [
            ("AB", "aC", Conflict),
            ("ABD", "aC", Copy),
            ("AB", "aCD", Keep),
            ("ABD", "aCE", Conflict),
        ] {
            let decided = decide(&moves(source), &moves(destination), Some(&open));
            assert_eq!(decided, verdict, "{source} {destination}");
        }
        open.is_pushed_again = true;
        assert_eq!(decide(&moves("AB"), &moves("aC"), Some(&open)), Copy);
    }
}
