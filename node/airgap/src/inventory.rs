//! The inventory of a snapshot, which lists its files and the changes that importing it makes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use oci::{Digest, MediaType, RepositoryName, Tag};
use serde::{Deserialize, Serialize};

use crate::names::Selection;
use crate::{FORMAT, FormatError, NEWEST_FORMAT, malformed};

const DOCUMENT: &str = "inventory";

/// The table of contents of a snapshot. A delta snapshot lists only the changes since an earlier snapshot, its base.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Inventory {
    /// The snapshot's unique ID, which consists of letters, digits and `-`.
    pub id: String,
    /// The time at which the snapshot was created, by the clock of the exporting node.
    pub created_unix_ms: u64,
    /// The cluster and log index from which the snapshot was exported.
    pub source: Source,
    /// The ID of the earlier snapshot on which this delta builds, or `None` for a full snapshot.
    pub base: Option<String>,
    /// The digests that the importing cluster reported as missing in the receipt from which this delta was made. If
    /// importing this delta finds that more content is missing, the next receipt lists these digests again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resent: Vec<Digest>,
    /// The patterns or the image set that selected the images for export.
    pub selection: Selection,
    /// The repositories that have changes, sorted by name.
    pub repositories: Vec<Repository>,
    /// Every manifest and blob in the archive, ascending by digest.
    pub files: Vec<File>,
    /// The layers that the snapshot holds as patches, sorted by the layer's digest. Requires snapshot format 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<Patch>,
    /// The exported image set. Present if and only if `selection.imageset` is set. Requires snapshot format 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imageset: Option<crate::ImageSet>,
    /// Maps the name of an upstream to its registry host. An upstream is included if a pattern selected some of its
    /// cached repositories. This map is stored in `index.json`, because older versions reject unknown fields in the
    /// inventory.
    #[serde(skip)]
    pub upstreams: BTreeMap<String, String>,
    /// The repositories of which blocked images were left out. An import prunes nothing there, because it cannot tell
    /// those images from deleted ones. This list is stored in `index.json` too.
    #[serde(skip)]
    pub incomplete: Vec<String>,
}

/// A layer that the importing cluster rebuilds from a patch and a base layer. The layer itself is not in the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patch {
    /// The digest and size of the layer that applying the patch produces.
    pub layer: File,
    /// The digest of the layer to which the patch is applied. The importing cluster must already have it.
    pub base: Digest,
    /// The digest of the file that contains the patch.
    pub file: Digest,
}

/// The exporting cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// The ID of the exporting cluster.
    pub cluster: String,
    /// The Raft log index at which the snapshot was taken.
    pub revision: u64,
}

/// The changes to one repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Repository {
    /// The repository's name in the exporting cluster.
    pub name: RepositoryName,
    /// The manifests to import. Each child manifest comes before the indexes that list it.
    pub manifests: Vec<ManifestEntry>,
    /// The tags to create or move, sorted by name.
    pub tags: Vec<TagEntry>,
    /// The tags that were deleted since the base snapshot, sorted by name.
    pub deleted: Vec<Deletion>,
    /// The manifests that the exporting cluster has deleted. Requires snapshot format 2. If this is `None`, the images
    /// of the deleted tags are assumed to be deleted too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed: Option<Vec<Digest>>,
}

/// A manifest in the snapshot. Its content is the entry of [`Inventory::files`] with the same digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestEntry {
    /// The manifest's digest.
    pub digest: Digest,
    /// The media type with which the manifest was pushed.
    pub media_type: MediaType,
    /// True for an index of which some child manifests were left out, or are absent from the exporting cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sparse: bool,
    /// True if the manifest is sent again only because one of its blobs was lost. If the importing cluster has deleted
    /// the manifest, it ignores this entry. Requires snapshot format 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repair: bool,
}

/// A tag that is new or has moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TagEntry {
    /// The tag's name.
    pub name: Tag,
    /// The digest of the manifest that the tag points to.
    pub digest: Digest,
    /// The digest that the tag pointed to in the base snapshot, or `None` for a new tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Box<Digest>>,
}

/// A tag that the source deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deletion {
    /// The name of the deleted tag.
    pub name: Tag,
    /// The digest that the tag pointed to in the base snapshot.
    pub from: Digest,
}

/// A file under `blobs/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// The digest of the file's content.
    pub digest: Digest,
    /// The file's size in bytes.
    pub size: u64,
}

impl Repository {
    /// Creates an entry for the repository `name` with no changes.
    pub fn new(name: RepositoryName) -> Repository {
        Repository {
            name,
            manifests: Vec::new(),
            tags: Vec::new(),
            deleted: Vec::new(),
            removed: None,
        }
    }

    /// Returns true if this entry contains no changes.
    pub fn is_empty(&self) -> bool {
        self.manifests.is_empty()
            && self.tags.is_empty()
            && self.deleted.is_empty()
            && self.removed.is_none()
    }
}

impl Inventory {
    /// The maximum size of an inventory's JSON, in bytes.
    pub const MAX_BYTES: u64 = 128 << 20;
    /// The largest manifest that any node accepts.
    pub const MANIFEST_MAX_BYTES: u64 = 8 << 20;
    /// The maximum total size of a snapshot's tag changes, in bytes. An import commits them all in a single Raft log
    /// entry.
    pub const TAGS_MAX_BYTES: u64 = 10 << 20;

    /// Reads and validates an inventory. `reader` should be buffered.
    pub fn read(reader: impl Read, size_bytes: u64) -> Result<Inventory, FormatError> {
        Inventory::check_size(size_bytes)?;
        let mut inventory: Inventory = serde_json::from_reader(reader.take(size_bytes))
            .map_err(|error| malformed(DOCUMENT, error))?;

        inventory.files.shrink_to_fit();
        inventory.validate()?;
        Ok(inventory)
    }

    /// Fails if `size_bytes` exceeds the maximum size of an inventory.
    pub fn check_size(size_bytes: u64) -> Result<(), FormatError> {
        at_most(size_bytes, Inventory::MAX_BYTES, "bytes of inventory")
    }

    /// Validates the inventory and serializes it to the JSON that [`Inventory::read`] accepts.
    pub fn to_json(&self) -> Result<Vec<u8>, FormatError> {
        self.validate()?;
        let json = serde_json::to_vec(self).map_err(|error| malformed(DOCUMENT, error))?;
        Inventory::check_size(json.len() as u64).map(|()| json)
    }

    /// Returns true if `text` is a well-formed snapshot ID.
    pub fn is_id(text: &str) -> bool {
        (1..=64).contains(&text.len())
            && text
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    }

    /// Returns the number of bytes that a change to this tag counts towards [`Inventory::TAGS_MAX_BYTES`].
    pub fn tag_bytes(tag: &Tag, digest: &Digest) -> u64 {
        (tag.as_str().len() + digest.as_bytes().len() + 11) as u64
    }

    fn validate(&self) -> Result<(), FormatError> {
        let mut ids = [&self.id, &self.source.cluster]
            .into_iter()
            .chain(&self.base);
        require(
            ids.all(|id| Inventory::is_id(id)),
            "the snapshot ID, base snapshot ID or cluster ID is invalid",
        )?;
        self.selection.validate()?;
        self.validate_files()?;
        let is_named = !self.selection.imageset.is_empty();
        require(
            self.imageset
                .as_ref()
                .map_or(!is_named, |set| is_named && set.is_valid()),
            "the image set is invalid",
        )?;
        require(
            self.repositories.is_sorted_by(|a, b| a.name < b.name),
            "the repositories are not sorted by name, or one is listed twice",
        )?;
        let mut tag_bytes = 0;
        for repository in &self.repositories {
            let (tags, deleted) = (&repository.tags, &repository.deleted);
            let is_set = |deletion: &Deletion| {
                tags.binary_search_by_key(&&deletion.name, |tag| &tag.name)
                    .is_ok()
            };
            let is_ascending = tags.is_sorted_by(|a, b| a.name < b.name)
                && deleted.is_sorted_by(|a, b| a.name < b.name);
            require(
                is_ascending && !deleted.iter().any(is_set),
                "the tags are not sorted by name, or one is listed twice",
            )?;
            for manifest in &repository.manifests {
                let is_file = self
                    .file(&manifest.digest)
                    .is_some_and(|file| file.size <= Inventory::MANIFEST_MAX_BYTES);
                require(
                    is_file,
                    "a manifest is missing from the list of files, or is larger than 8 MiB",
                )?;
            }
            let changes = tags
                .iter()
                .map(|tag| (&tag.name, &tag.digest))
                .chain(deleted.iter().map(|tag| (&tag.name, &tag.from)));
            tag_bytes += repository.name.as_str().len() as u64 + 8;
            tag_bytes += changes
                .map(|(tag, digest)| Inventory::tag_bytes(tag, digest))
                .sum::<u64>();
        }
        at_most(
            tag_bytes,
            Inventory::TAGS_MAX_BYTES,
            "bytes of tag changes (about 190,000 short tags)",
        )
    }

    fn validate_files(&self) -> Result<(), FormatError> {
        require(
            self.files.is_sorted_by(|a, b| a.digest < b.digest),
            "the files are not sorted by digest, or one is listed twice",
        )?;
        let mut all = self
            .files
            .iter()
            .chain(self.patches.iter().map(|patch| &patch.layer));
        let total = all.try_fold(0_i64, |total, file| total.checked_add_unsigned(file.size));
        require(total.is_some(), "the files are too large")?;
        require(
            self.patches
                .is_sorted_by(|a, b| a.layer.digest < b.layer.digest),
            "the patches are not sorted by layer digest, or one is listed twice",
        )?;
        let is_valid = |patch: &Patch| {
            self.base.is_some()
                && self.file(&patch.file).is_some()
                && self.file(&patch.layer.digest).is_none()
                && self.carried(&patch.base).is_none()
        };
        require(
            self.patches.iter().all(is_valid),
            "a layer patch is missing from the list of files, or its base layer is not from an \
             earlier snapshot",
        )
    }

    /// Returns the lowest snapshot format version that can represent this inventory.
    pub fn format(&self) -> u32 {
        if self.imageset.is_some() {
            crate::SET_FORMAT
        } else if self.patches.is_empty()
            && self.manifests().all(|(_, manifest)| !manifest.repair)
            && self
                .repositories
                .iter()
                .all(|repository| repository.removed.is_none())
        {
            FORMAT
        } else {
            NEWEST_FORMAT
        }
    }

    /// Returns the patch that rebuilds `layer`, if the snapshot has one.
    pub fn patch(&self, layer: &Digest) -> Option<&Patch> {
        let at = self
            .patches
            .binary_search_by_key(&layer, |patch| &patch.layer.digest);
        at.ok().map(|at| &self.patches[at])
    }

    /// Returns the digest and size of a blob or manifest if the snapshot includes it, either in full or as a patch.
    pub fn carried(&self, digest: &Digest) -> Option<&File> {
        self.file(digest)
            .or_else(|| Some(&self.patch(digest)?.layer))
    }

    /// Records `patches`, and replaces their layers by the patch files in the list of files. Each patch is paired with
    /// the size of its file.
    pub fn add_patches(&mut self, patches: &[(Patch, u64)]) {
        self.patches.extend(patches.iter().map(|(patch, _)| patch));
        self.patches.sort_by_key(|patch| patch.layer.digest);
        let mut files = std::mem::take(&mut self.files);
        files.retain(|file| self.patch(&file.digest).is_none());
        files.extend(patches.iter().map(|(patch, size)| File {
            digest: patch.file,
            size: *size,
        }));
        files.sort();
        files.dedup();
        self.files = files;
    }

    /// Returns the number of bytes saved by including patches instead of whole layers.
    pub fn saved_bytes(&self) -> u64 {
        let saved = |patch: &Patch| patch.layer.size.checked_sub(self.file(&patch.file)?.size);
        self.patches.iter().filter_map(saved).sum()
    }

    /// Returns the index in `files` of the file with this digest.
    pub fn position(&self, digest: &Digest) -> Option<usize> {
        self.files
            .binary_search_by_key(&digest, |file| &file.digest)
            .ok()
    }

    /// Returns the file with this digest, if the snapshot has one.
    pub fn file(&self, digest: &Digest) -> Option<&File> {
        self.position(digest).map(|at| &self.files[at])
    }

    /// Returns every manifest with its repository, in the order in which they are imported.
    pub fn manifests(&self) -> impl Iterator<Item = (&Repository, &ManifestEntry)> {
        let repositories = self.repositories.iter();
        repositories.flat_map(|repository| {
            repository
                .manifests
                .iter()
                .map(move |manifest| (repository, manifest))
        })
    }

    /// Returns the files that are not manifests.
    pub fn blobs(&self) -> impl Iterator<Item = &File> {
        let manifests: BTreeSet<&Digest> = self
            .manifests()
            .map(|(_, manifest)| &manifest.digest)
            .collect();
        self.files
            .iter()
            .filter(move |file| !manifests.contains(&file.digest))
    }

    /// Returns the number of tags that the snapshot creates or moves.
    pub fn tag_count(&self) -> u64 {
        self.repositories
            .iter()
            .map(|repository| repository.tags.len() as u64)
            .sum()
    }

    /// Returns the total size of all files, in bytes.
    pub fn content_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }
}

fn require(holds: bool, problem: &str) -> Result<(), FormatError> {
    if holds {
        Ok(())
    } else {
        Err(malformed(DOCUMENT, problem))
    }
}

fn at_most(count: u64, limit: u64, of: &'static str) -> Result<(), FormatError> {
    if count > limit {
        Err(FormatError::TooLarge { limit, of })
    } else {
        Ok(())
    }
}
