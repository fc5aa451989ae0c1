//! An opened archive of any kind: an inventory, and the content that it lists.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use airgap::Inventory;
use oci::Digest;
use trust::signing::PublicKey;

use crate::error::At as _;
use crate::parts::{self, Part};
use crate::tree::{Files, Tree};
use crate::{ArchiveError, Result, layout, stream};

/// Where content is, if not at its place in an OCI layout.
#[derive(Clone)]
pub(crate) enum Location {
    File(Box<str>),
    Generated(Arc<[u8]>),
}

impl Location {
    /// `None` if the tree has no such file.
    pub(crate) fn size(&self, tree: &Tree) -> Option<u64> {
        match self {
            Location::File(name) => tree.size(name),
            Location::Generated(bytes) => Some(bytes.len() as u64),
        }
    }

    /// The manifest that is here, checked against its digest.
    pub(crate) fn manifest(&self, files: &mut Files<'_>, digest: &Digest) -> Result<Vec<u8>> {
        let body = match self {
            Location::File(name) => files.read(name, Inventory::MANIFEST_MAX_BYTES)?,
            Location::Generated(bytes) => bytes.to_vec(),
        };
        if Digest::of(digest.algorithm(), &body) != *digest {
            return Err(ArchiveError::DigestMismatch(*digest));
        }
        Ok(body)
    }
}

/// An opened archive. Its structure and signature are checked, its content is not yet.
pub struct Archive {
    /// What it contains.
    pub inventory: Inventory,
    /// The signature file and who made it; `None` unless it is a snapshot.
    pub signature: Option<(Vec<u8>, PublicKey)>,
    /// Empty unless it is split.
    pub parts: Vec<Part>,
    /// When each tag of the inventory, in its order, was set; 0: unknown. Empty unless it is a registry's storage.
    pub tag_unix_ms: Vec<u64>,
    pub(crate) tree: Arc<Tree>,
    pub(crate) inventory_at: Location,
    pub(crate) locations: BTreeMap<Digest, Location>,
}

impl Archive {
    /// Whether it needed an identity.
    pub fn is_encrypted(&self) -> bool {
        self.tree.is_encrypted()
    }

    /// The length of the inventory's JSON.
    pub fn inventory_bytes(&self) -> u64 {
        self.inventory_at.size(&self.tree).unwrap_or(0)
    }

    /// One for each thread.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            archive: self,
            files: self.tree.files(),
        }
    }

    /// Checks files against their digests, in the order in which they are stored.
    pub fn verify(&self, files: &[airgap::File], mut progress: impl FnMut(u64)) -> Result<()> {
        let (mut reader, mut files) = (self.reader(), Vec::from_iter(files));
        files.sort_by_cached_key(|file| self.tree.offset(&layout::blob_path(&file.digest)));
        files
            .iter()
            .try_for_each(|file| reader.verify(&file.digest, &mut progress))
            .map_err(|error| self.blame(error))
    }

    /// Names the part that caused `error`, if one did. Reads the parts.
    pub fn blame(&self, error: ArchiveError) -> ArchiveError {
        parts::blame(&self.parts, error)
    }
}

/// Reads an archive's content.
pub struct Reader<'a> {
    archive: &'a Archive,
    files: Files<'a>,
}

impl Reader<'_> {
    const PIECE_BYTES: u64 = 256 << 10;

    fn open<'r>(&'r mut self, location: &'r Location) -> Result<Box<dyn Read + 'r>> {
        match location {
            Location::File(name) => self.files.open(name),
            Location::Generated(bytes) => Ok(Box::new(&**bytes)),
        }
    }

    fn location(&self, digest: &Digest) -> Location {
        let location = self.archive.locations.get(digest).cloned();
        location.unwrap_or_else(|| Location::File(layout::blob_path(digest).into()))
    }

    fn pieces_at(
        &mut self,
        location: &Location,
        mut take: impl FnMut(Vec<u8>) -> bool,
    ) -> Result<()> {
        let (archive, mut input) = (self.archive, self.open(location)?);
        loop {
            let mut piece = Vec::with_capacity(usize::try_from(Self::PIECE_BYTES).unwrap_or(0));
            input
                .by_ref()
                .take(Self::PIECE_BYTES)
                .read_to_end(&mut piece)
                .at(&archive.tree.path)?;
            if piece.is_empty() || !take(piece) {
                return Ok(());
            }
        }
    }

    /// The inventory's JSON in pieces, until `take` returns false.
    pub fn inventory(&mut self, take: impl FnMut(Vec<u8>) -> bool) -> Result<()> {
        self.pieces_at(&self.archive.inventory_at, take)
    }

    /// A blob in pieces, until `take` returns false. The receiver checks the digest.
    pub fn blob(&mut self, digest: &Digest, take: impl FnMut(Vec<u8>) -> bool) -> Result<()> {
        self.pieces_at(&self.location(digest), take)
    }

    /// A file of a snapshot, unchecked.
    pub fn stream(&mut self, digest: &Digest) -> Result<Box<dyn Read + '_>> {
        self.files.open(&layout::blob_path(digest))
    }

    /// A manifest, checked against its digest.
    pub fn manifest(&mut self, digest: &Digest) -> Result<Vec<u8>> {
        self.location(digest).manifest(&mut self.files, digest)
    }

    /// Checks a file against its digest.
    pub fn verify(&mut self, digest: &Digest, progress: impl FnMut(u64)) -> Result<()> {
        let (archive, location) = (self.archive, self.location(digest));
        if stream::digest_of(digest.algorithm(), self.open(&location)?, progress)
            .at(&archive.tree.path)?
            != *digest
        {
            return Err(ArchiveError::DigestMismatch(*digest));
        }
        Ok(())
    }
}
