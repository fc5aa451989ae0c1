//! The layout of the metadata in the bucket. Checkpoints are named `state-INDEX` and log segments `log-FIRST-LAST`,
//! both under `argosy/metadata/SESSION/`.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::TryStreamExt as _;
use objects::Failure;
use oci::{Algorithm, Digest};
use prost::Message as _;
use proto::log::Segment;

use crate::owner::Journal;
use crate::{BucketError, Result, Store};

const METADATA: &str = "argosy/metadata";
const CHECKSUM_BYTES: usize = 64;
/// The size of the largest log segment that a node reads. This is twice the size of the largest segment that a node
/// writes.
const SEGMENT_MAX_BYTES: u64 = 64 << 20;
/// The minimum number of bytes that a read is counted as, to account for the overhead of the request.
const READ_MIN_BYTES: u64 = 64 << 10;

/// A checkpoint or log segment found by listing the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(super) key: String,
    pub(super) size_bytes: u64,
}

impl Listed {
    /// Returns the cost of reading this object: its size, but at least `READ_MIN_BYTES`.
    pub(super) fn cost_bytes(&self) -> u64 {
        self.size_bytes.max(READ_MIN_BYTES)
    }

    /// Returns the session that wrote this log segment, and the segment's first and last log index. Returns `None` if
    /// the object is not a segment.
    pub(super) fn span(&self) -> Option<(&str, u64, u64)> {
        let (session, name) = self
            .key
            .strip_prefix(METADATA)?
            .strip_prefix('/')?
            .split_once("/log-")?;
        let (first, last) = name.split_once('-')?;
        Some((session, first.parse().ok()?, last.parse().ok()?))
    }

    /// Returns true if this object belongs to `journal`. This includes segments after a gap in the log, because the
    /// listing may have missed a recently written segment.
    pub(super) fn is_part_of(&self, journal: &Journal) -> bool {
        self.key == journal.checkpoint
            || self.span().is_some_and(|(session, _, last)| {
                last > journal.checkpoint_index && journal.writers.contains(session)
            })
    }
}

pub(super) fn checkpoint_key(session: &str, index: u64) -> String {
    format!("{METADATA}/{session}/state-{index:020}")
}

/// Reconstructs the journal's description from the two checkpoints with the highest indexes. This is used when the
/// owner object, which normally describes the journal, is unusable.
pub(super) fn infer_journal(listed: &[Listed]) -> Option<Journal> {
    let checkpoints = listed.iter().filter_map(|one| {
        Some((
            one.key.rsplit_once("/state-")?.1.parse::<u64>().ok()?,
            one.key.clone(),
        ))
    });
    let journal = |(checkpoint_index, checkpoint)| Journal {
        checkpoint,
        checkpoint_index,
        ..Journal::default()
    };
    let mut checkpoints = BTreeSet::from_iter(checkpoints);
    let newest = journal(checkpoints.pop_last()?);
    let writers = listed
        .iter()
        .filter_map(|one| Some(one.span()?.0.to_owned()));
    Some(Journal {
        writers: writers.collect(),
        previous: checkpoints.pop_last().map(journal).map(Box::new),
        ..newest
    })
}

/// Converts a read error. Returns `Damaged` only if the error concerns this one object, and not the whole store.
pub(super) fn failed(key: &str, error: object_store::Error) -> BucketError {
    if !Failure::of(&error).is_of_object() {
        return error.into();
    }
    tracing::warn!(
        error = objects::describe(&error),
        "failed to read metadata from the bucket"
    );
    BucketError::Damaged(key.to_owned())
}

fn segment_key(session: &str, first: u64, last: u64) -> String {
    format!("{METADATA}/{session}/log-{first:020}-{last:020}")
}

/// The segments that follow a checkpoint without a gap. They may overlap.
pub(super) struct Chain {
    /// The size of the checkpoint, or `None` if the checkpoint is missing.
    pub(super) checkpoint_bytes: Option<u64>,
    pub(super) segments: Vec<Listed>,
    pub(super) end: u64,
    /// True if the checkpoint and every log entry known to have been written are present.
    pub(super) is_complete: bool,
}

impl Chain {
    pub(super) fn of(journal: &Journal, listed: &[Listed]) -> Chain {
        let own = listed.iter().filter(|one| one.is_part_of(journal));
        let mut spans = Vec::from_iter(
            own.filter_map(|one| one.span().map(|(_, first, last)| (first, last, one))),
        );
        spans.sort_by_key(|(first, last, _)| (*first, *last));
        let (mut segments, mut end, mut written) =
            (Vec::new(), journal.checkpoint_index, journal.end_index);
        for (first, last, one) in spans {
            written = written.max(last);
            if last > end && first <= end + 1 {
                segments.push(one.clone());
                end = last;
            }
        }
        let checkpoint_bytes = listed
            .iter()
            .find(|one| one.key == journal.checkpoint)
            .map(|one| one.size_bytes);
        Chain {
            checkpoint_bytes,
            segments,
            end,
            is_complete: checkpoint_bytes.is_some() && end >= written,
        }
    }
}

pub(super) fn has_fallback(journal: &Journal, listed: &[Listed]) -> bool {
    let fallback = journal.fallback();
    fallback.is_some_and(|fallback| Chain::of(&fallback, listed).is_complete)
}

fn checksum(body: &[u8]) -> String {
    Digest::of(Algorithm::Sha256, body).hex().to_string()
}

/// Encodes a log segment, and returns the object's key and contents.
pub(super) fn encode(session: &str, segment: &Segment) -> (String, Vec<u8>) {
    let (body, last) = (
        segment.encode_to_vec(),
        segment.first_index + segment.entries.len() as u64 - 1,
    );
    (
        segment_key(session, segment.first_index, last),
        [checksum(&body).as_bytes(), &body].concat(),
    )
}

fn decode(bytes: &Bytes) -> Option<Segment> {
    let (stated, body) = bytes.split_at_checked(CHECKSUM_BYTES)?;
    (stated == checksum(body).as_bytes()).then(|| Segment::decode(bytes.slice_ref(body)).ok())?
}

impl Store {
    pub(crate) async fn list_metadata(&self) -> Result<Vec<Listed>> {
        let objects = self.client.objects.list(Some(&self.path(METADATA)));
        let mut listed: Vec<Listed> = objects
            .map_ok(|one| Listed {
                key: self.key(&one.location),
                size_bytes: one.size,
            })
            .try_collect()
            .await?;
        // Ignore keys with more path components. They belong to another cluster whose prefix is nested inside ours.
        listed.retain(|one| {
            one.key.split('/').count() == 4 && (one.span().is_some() || one.key.contains("/state-"))
        });
        Ok(listed)
    }

    pub(super) async fn segment(&self, listed: &Listed) -> Result<Segment> {
        let read = async {
            let object = self.client.read(&self.path(&listed.key), 0).await?;
            if object.meta.size > SEGMENT_MAX_BYTES {
                return Ok(Bytes::new());
            }
            object_store::collect_bytes(object.bytes, Some(object.meta.size)).await
        };
        let bytes = read.await.map_err(|error| failed(&listed.key, error))?;
        let fits = |segment: &Segment| {
            listed.span().is_some_and(|(_, first, last)| {
                first == segment.first_index
                    && last.checked_sub(first) == (segment.entries.len() as u64).checked_sub(1)
            })
        };
        decode(&bytes)
            .filter(fits)
            .ok_or_else(|| BucketError::Damaged(listed.key.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_has_only_its_writers_segments_and_ends_at_a_gap() {
        let journal = Journal {
            checkpoint: checkpoint_key("a", 10),
            checkpoint_index: 10,
            end_index: 12,
            writers: ["a", "b"].map(String::from).into(),
            ..Journal::default()
        };
        let chain = |spans: &[(&str, u64, u64)]| {
            let keys = spans
                .iter()
                .map(|(session, first, last)| segment_key(session, *first, *last))
                .chain([journal.checkpoint.clone()]);
            let chain = Chain::of(
                &journal,
                &Vec::from_iter(keys.map(|key| Listed { key, size_bytes: 1 })),
            );
            (chain.segments.len(), chain.end, chain.is_complete)
        };
        assert_eq!(
            chain(&[
                ("b", 12, 20),
                ("a", 1, 8),
                ("a", 9, 14),
                ("a", 15, 16),
                ("copy", 21, 30)
            ]),
            (2, 20, true)
        );
        assert_eq!(chain(&[("a", 11, 14), ("a", 16, 20)]), (1, 14, false));
        assert_eq!(chain(&[("a", 11, 11)]), (1, 11, false));
        assert!(!Chain::of(&journal, &[]).is_complete);
    }

    #[test]
    fn any_damage_to_a_segment_is_noticed() {
        let segment = Segment {
            first_index: 7,
            entries: vec!["one".into(), Bytes::new()],
            beat: 3,
        };
        let (_, bytes) = encode("a", &segment);
        assert_eq!(decode(&bytes.clone().into()), Some(segment));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(
                (
                    decode(&flipped.into()),
                    decode(&Bytes::copy_from_slice(&bytes[..at]))
                ),
                (None, None)
            );
        }
    }
}
