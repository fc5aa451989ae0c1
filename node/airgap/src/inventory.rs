//! The inventory: what a snapshot contains and changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use oci::{Digest, MediaType, RepositoryName, Tag};
use serde::{Deserialize, Serialize};

use crate::names::Selection;
use crate::{FORMAT, FormatError, NEWEST_FORMAT, malformed};

const DOCUMENT: &str = "inventory";

/// What a snapshot contains. A delta lists only what changed since its base.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Inventory {
    /// Unique; letters, digits and `-`.
    pub id: String,
    /// By the clock of the exporting node.
    pub created_unix_ms: u64,
    /// Where and when it was cut.
    pub source: Source,
    /// The snapshot that a delta follows.
    pub base: Option<String>,
    /// What the receipt for a delta reported missing. If more is, the next receipt repeats these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resent: Vec<Digest>,
    /// What was asked for.
    pub selection: Selection,
    /// Ascending by name.
    pub repositories: Vec<Repository>,
    /// Every manifest and blob in the archive, ascending by digest.
    pub files: Vec<File>,
    /// Layers that travel as patches, ascending by digest. Format 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<Patch>,
    /// With `selection.imageset`. Format 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imageset: Option<crate::ImageSet>,
    /// The registry of each upstream whose cache a pattern has selected. It travels in `index.json`, where older versions
    /// ignore it.
    #[serde(skip)]
    pub upstreams: BTreeMap<String, String>,
}

/// A layer that the far side rebuilds. It is not among the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patch {
    /// The result.
    pub layer: File,
    /// A layer that the far side has.
    pub base: Digest,
    /// The file with the patch.
    pub file: Digest,
}

/// The exporting cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// Its ID.
    pub cluster: String,
    /// The log index of the cut.
    pub revision: u64,
}

/// The changes to one repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Repository {
    /// At the source.
    pub name: RepositoryName,
    /// Children before their indexes.
    pub manifests: Vec<ManifestEntry>,
    /// Ascending by name.
    pub tags: Vec<TagEntry>,
    /// Ascending by name.
    pub deleted: Vec<Deletion>,
    /// The manifests that the source deleted. Format 2; without it, images are taken to have gone with their tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed: Option<Vec<Digest>>,
}

/// A manifest, whose bytes are among the files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestEntry {
    /// Its digest.
    pub digest: Digest,
    /// As it was pushed.
    pub media_type: MediaType,
    /// An index of which the source lacks some children.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sparse: bool,
    /// Sent again only with a lost blob. A far side that has deleted it ignores it. Format 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repair: bool,
}

/// A tag that is new or has moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TagEntry {
    /// Its name.
    pub name: Tag,
    /// Where it points.
    pub digest: Digest,
    /// Where it pointed in the base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Box<Digest>>,
}

/// A tag that the source deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deletion {
    /// Its name.
    pub name: Tag,
    /// Where it pointed in the base.
    pub from: Digest,
}

/// A file under `blobs/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// Its digest.
    pub digest: Digest,
    /// Its length in bytes.
    pub size: u64,
}

impl Repository {
    /// Without changes.
    pub fn new(name: RepositoryName) -> Repository {
        Repository {
            name,
            manifests: Vec::new(),
            tags: Vec::new(),
            deleted: Vec::new(),
            removed: None,
        }
    }

    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        self.manifests.is_empty()
            && self.tags.is_empty()
            && self.deleted.is_empty()
            && self.removed.is_none()
    }
}

impl Inventory {
    /// The largest inventory.
    pub const MAX_BYTES: u64 = 128 << 20;
    /// The largest manifest that any node accepts.
    pub const MANIFEST_MAX_BYTES: u64 = 8 << 20;
    /// All tag changes are one log entry, and this is what they may take of it.
    pub const TAGS_MAX_BYTES: u64 = 10 << 20;

    /// Reads and validates one. `reader` should be buffered.
    pub fn read(reader: impl Read, size_bytes: u64) -> Result<Inventory, FormatError> {
        Inventory::check_size(size_bytes)?;
        let mut inventory: Inventory = serde_json::from_reader(reader.take(size_bytes))
            .map_err(|error| malformed(DOCUMENT, error))?;

        inventory.files.shrink_to_fit();
        inventory.validate()?;
        Ok(inventory)
    }

    /// Refuses an inventory of this length.
    pub fn check_size(size_bytes: u64) -> Result<(), FormatError> {
        at_most(size_bytes, Inventory::MAX_BYTES, "bytes of inventory")
    }

    /// The JSON that [`Inventory::read`] accepts.
    pub fn to_json(&self) -> Result<Vec<u8>, FormatError> {
        self.validate()?;
        let json = serde_json::to_vec(self).map_err(|error| malformed(DOCUMENT, error))?;
        Inventory::check_size(json.len() as u64).map(|()| json)
    }

    /// Whether `text` can be the ID of a snapshot.
    pub fn is_id(text: &str) -> bool {
        (1..=64).contains(&text.len())
            && text
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    }

    /// What a change to this tag takes of [`Inventory::TAGS_MAX_BYTES`].
    pub fn tag_bytes(tag: &Tag, digest: &Digest) -> u64 {
        (tag.as_str().len() + digest.as_bytes().len() + 11) as u64
    }

    fn validate(&self) -> Result<(), FormatError> {
        let mut ids = [&self.id, &self.source.cluster]
            .into_iter()
            .chain(&self.base);
        require(ids.all(|id| Inventory::is_id(id)), "an ID is invalid")?;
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
            "repositories are not ascending",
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
                "tags are not ascending, or repeat",
            )?;
            for manifest in &repository.manifests {
                let is_file = self
                    .file(&manifest.digest)
                    .is_some_and(|file| file.size <= Inventory::MANIFEST_MAX_BYTES);
                require(
                    is_file,
                    "a manifest is not among the files, or is larger than 8 MiB",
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
            "files are not ascending",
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
            "patches are not ascending",
        )?;
        let is_valid = |patch: &Patch| {
            self.base.is_some()
                && self.file(&patch.file).is_some()
                && self.file(&patch.layer.digest).is_none()
                && self.carried(&patch.base).is_none()
        };
        require(
            self.patches.iter().all(is_valid),
            "a patch has no file, or no base in an earlier snapshot",
        )
    }

    /// The oldest format that can express it.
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

    /// The patch that yields this layer.
    pub fn patch(&self, layer: &Digest) -> Option<&Patch> {
        let at = self
            .patches
            .binary_search_by_key(&layer, |patch| &patch.layer.digest);
        at.ok().map(|at| &self.patches[at])
    }

    /// Content that travels, whole or as a patch.
    pub fn carried(&self, digest: &Digest) -> Option<&File> {
        self.file(digest)
            .or_else(|| Some(&self.patch(digest)?.layer))
    }

    /// Replaces layers by their patches, each given with the size of its file.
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

    /// By how much the patches are smaller than their layers.
    pub fn saved_bytes(&self) -> u64 {
        let saved = |patch: &Patch| patch.layer.size.checked_sub(self.file(&patch.file)?.size);
        self.patches.iter().filter_map(saved).sum()
    }

    /// The position of a digest among the files.
    pub fn position(&self, digest: &Digest) -> Option<usize> {
        self.files
            .binary_search_by_key(&digest, |file| &file.digest)
            .ok()
    }

    /// The file with this digest.
    pub fn file(&self, digest: &Digest) -> Option<&File> {
        self.position(digest).map(|at| &self.files[at])
    }

    /// Every manifest with its repository, in the order in which they are imported.
    pub fn manifests(&self) -> impl Iterator<Item = (&Repository, &ManifestEntry)> {
        let repositories = self.repositories.iter();
        repositories.flat_map(|repository| {
            repository
                .manifests
                .iter()
                .map(move |manifest| (repository, manifest))
        })
    }

    /// The files that are no manifests.
    pub fn blobs(&self) -> impl Iterator<Item = &File> {
        let manifests: BTreeSet<&Digest> = self
            .manifests()
            .map(|(_, manifest)| &manifest.digest)
            .collect();
        self.files
            .iter()
            .filter(move |file| !manifests.contains(&file.digest))
    }

    /// How many tags it sets.
    pub fn tag_count(&self) -> u64 {
        self.repositories
            .iter()
            .map(|repository| repository.tags.len() as u64)
            .sum()
    }

    /// The length of all files.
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
