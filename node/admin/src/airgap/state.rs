//! The content that the destination has after importing a snapshot. The source stores this list, so that it can compute
//! a delta without the Raft log or the old content.

use std::collections::{BTreeMap, BTreeSet};

use airgap::Selection;
use bytes::Bytes;
use metadata::command::Command;
use metadata::view::MetadataView;
use metadata::{query, resource};
use oci::{Digest, RepositoryName, Tag};
use prost::Message as _;
use proto::resource::snapshot_state::RepositoryState;
use proto::resource::{SnapshotState, SnapshotStateChunk};

use super::kinds::{Exports, StateChunks, selection_of};
use super::records;
use crate::{AdminError, Result};

const CHUNK_BYTES: usize = resource::MAX_BODY_BYTES - 16;

#[derive(Default)]
pub(super) struct State {
    pub(super) repositories: BTreeMap<RepositoryName, Held>,
    pub(super) blobs: BTreeSet<Digest>,
    /// The blobs that the destination has ever reported as missing. They are not used as patch bases again.
    pub(super) once_missing: BTreeSet<Digest>,
}

/// The content that the destination has in one repository.
#[derive(Default)]
pub(super) struct Held {
    pub(super) tags: BTreeMap<Tag, Digest>,
    pub(super) manifests: BTreeSet<Digest>,
    /// The manifests that were sent earlier but are no longer selected. When the source deletes them, a delta must
    /// still report the deletion.
    pub(super) former: BTreeSet<Digest>,
    /// The referrers whose subject was deleted at the source. The destination deletes or keeps them together with their
    /// subject.
    pub(super) orphans: BTreeSet<Digest>,
    /// The manifests of unselected platforms. They are remembered so that they stay excluded after their index is
    /// deleted.
    pub(super) left_out: BTreeSet<Digest>,
    /// The tags that a later export changed. It is unknown whether the destination has imported that export, so the
    /// value is only one of the digests that the tag may have there. This field is not persisted.
    pub(super) unsure_tags: BTreeMap<Tag, Digest>,
    /// The manifests that a later export dropped. It is unknown whether the destination has imported that export. This
    /// field is not persisted.
    pub(super) unsure_manifests: BTreeSet<Digest>,
}

impl Held {
    pub(super) fn has(&self, manifest: &Digest) -> bool {
        self.manifests.contains(manifest) && !self.unsure_manifests.contains(manifest)
    }
}

impl State {
    /// Loads the destination's state after the snapshot `base`. Tags and manifests that later deltas of the same
    /// selection changed are marked as uncertain, because the destination may have imported those deltas.
    pub(super) fn as_base(
        view: &dyn MetadataView,
        base: &str,
        selection: &Selection,
    ) -> Result<State> {
        let (mut state, mut chain) = (State::load(view, base)?, BTreeSet::from([base.to_owned()]));
        for record in records::<Exports>(view)?
            .into_iter()
            .map(|stored| stored.body)
        {
            if record.finished
                && chain.contains(&record.base)
                && selection_of(&record) == *selection
            {
                // If the stored state of this later delta has expired, assume that the delta dropped everything.
                state.allow_for(match record.state_bytes {
                    Some(_) => State::load(view, &record.id)?,
                    None => State::default(),
                });
                chain.insert(record.id);
            }
        }
        if !selection.imageset.is_empty() {
            state.allow_for_other_sets(view, base)?;
        }
        Ok(state)
    }

    /// Finds the tags that have moved since the base and then moved back, and marks them as uncertain. Another export
    /// may have sent the intermediate digest of such a tag to the destination.
    fn allow_for_other_sets(&mut self, view: &dyn MetadataView, base: &str) -> Result<()> {
        let cut_at =
            resource::get::<Exports>(view, base)?.map_or(0, |stored| stored.body.source_revision);
        for (name, held) in &mut self.repositories {
            for (tag, digest) in &held.tags {
                if query::tag(view, name, tag)?
                    .is_some_and(|now| now.digest == *digest && now.index.0 > cut_at)
                {
                    held.unsure_tags.insert(tag.clone(), *digest);
                }
            }
        }
        Ok(())
    }

    fn allow_for(&mut self, mut later: State) {
        // If the later export dropped a blob, the destination may have pruned and garbage collected it. Forget such
        // blobs, so that they are sent again if they are needed, and are not used as patch bases.
        self.blobs.retain(|blob| later.blobs.contains(blob));
        for name in later.repositories.keys() {
            self.repositories.entry(name.clone()).or_default();
        }
        for (name, held) in &mut self.repositories {
            let other = later.repositories.remove(name).unwrap_or_default();
            let changed = other
                .tags
                .iter()
                .chain(&held.tags)
                .filter(|(tag, _)| held.tags.get(tag) != other.tags.get(tag));
            held.unsure_tags
                .extend(changed.map(|(tag, digest)| (tag.clone(), *digest)));
            held.unsure_manifests
                .extend(held.manifests.difference(&other.manifests));
            held.former
                .extend(other.manifests.difference(&held.manifests));
        }
    }

    fn load(view: &dyn MetadataView, id: &str) -> Result<State> {
        let record = resource::get::<Exports>(view, id)?.map(|stored| stored.body);
        let Some(length) = record.and_then(|record| record.state_bytes) else {
            return Err(AdminError::Precondition(format!(
                "snapshot {id:?} was not exported here, or is too old to be a base for a delta; \
                 export a full snapshot"
            )));
        };
        let chunks = resource::list::<StateChunks>(view, &chunk_prefix(id), None, usize::MAX)?;
        let encoded: Vec<u8> = chunks
            .into_iter()
            .flat_map(|chunk| chunk.body.data)
            .collect();
        let state = (encoded.len() as u64 == length).then(|| State::decode(encoded.into()));
        state.flatten().ok_or_else(|| {
            AdminError::Precondition(format!(
                "the record of snapshot {id} is incomplete; export a full snapshot"
            ))
        })
    }

    fn decode(encoded: Bytes) -> Option<State> {
        let message = SnapshotState::decode(encoded).ok()?;
        let digests = |keys: &[Bytes]| {
            keys.iter()
                .map(|key| Digest::from_key(key))
                .collect::<Option<BTreeSet<_>>>()
        };
        let repository = |stored: RepositoryState| {
            let tags = stored.tags.iter().zip(&stored.tagged);
            let held = Held {
                tags: tags
                    .map(|(tag, key)| Tag::parse(tag).ok().zip(Digest::from_key(key)))
                    .collect::<Option<_>>()?,
                manifests: digests(&stored.manifests)?,
                former: digests(&stored.former)?,
                orphans: digests(&stored.orphans)?,
                left_out: digests(&stored.left_out)?,
                ..Held::default()
            };
            Some((RepositoryName::parse(&stored.name).ok()?, held))
        };
        Some(State {
            blobs: digests(&message.blobs)?,
            once_missing: digests(&message.once_missing)?,
            repositories: message
                .repositories
                .into_iter()
                .map(repository)
                .collect::<Option<_>>()?,
        })
    }

    pub(super) fn encode(self) -> Bytes {
        let key = |digest: &Digest| Bytes::from(digest.to_key());
        let repositories = self
            .repositories
            .into_iter()
            .map(|(name, held)| RepositoryState {
                name: name.to_string(),
                tags: held.tags.keys().map(Tag::to_string).collect(),
                tagged: held.tags.values().map(key).collect(),
                manifests: held.manifests.iter().map(key).collect(),
                former: held.former.iter().map(key).collect(),
                orphans: held.orphans.iter().map(key).collect(),
                left_out: held.left_out.iter().map(key).collect(),
            });
        let message = SnapshotState {
            repositories: repositories.collect(),
            blobs: self.blobs.iter().map(key).collect(),
            once_missing: self.once_missing.iter().map(key).collect(),
        };
        message.encode_to_vec().into()
    }
}

pub(super) fn chunk_prefix(id: &str) -> String {
    format!("{id}/")
}

/// Returns the commands that store an encoded state, split into chunks that each fit into one resource.
pub(super) fn chunks<'a>(
    id: &'a str,
    encoded: &'a Bytes,
) -> impl Iterator<Item = Result<Command>> + 'a {
    encoded
        .chunks(CHUNK_BYTES)
        .enumerate()
        .map(move |(number, data)| {
            let chunk = SnapshotStateChunk {
                data: encoded.slice_ref(data),
            };
            Ok(resource::put::<StateChunks>(
                &format!("{}{number:06}", chunk_prefix(id)),
                chunk,
                None,
            )?)
        })
}
