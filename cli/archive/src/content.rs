//! An opened archive of any kind: an inventory, and the content that it lists.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use airgap::Inventory;
use oci::Digest;
use trust::signing::PublicKey;

use crate::error::At as _;
use crate::parts::{self, Part};
use crate::tree::{Files, Tree};
use crate::{ArchiveError, Result, layout, stream};

const READ_ATTEMPTS: usize = 3;
const READ_PAUSE: Duration = Duration::from_millis(500);

/// The location of a file's content. Needed for content that is not at its usual path in an OCI layout.
#[derive(Clone)]
pub(crate) enum Location {
    File(Box<str>),
    Generated(Arc<[u8]>),
}

impl Location {
    /// Returns the size of the content in bytes, or `None` if the archive has no such file.
    pub(crate) fn size(&self, tree: &Tree) -> Option<u64> {
        match self {
            Location::File(name) => tree.size(name),
            Location::Generated(bytes) => Some(bytes.len() as u64),
        }
    }

    /// Reads the manifest at this location and verifies it against `digest`.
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

/// An opened archive. Its structure and signature have been verified. The content of its blobs and manifests has not
/// been verified yet.
pub struct Archive {
    /// The list of the repositories, tags and files in the archive.
    pub inventory: Inventory,
    /// The content of the signature file, and the signer's public key. `None` for archives that other tools wrote.
    pub signature: Option<(Vec<u8>, PublicKey)>,
    /// The numbered files of a split archive. Empty if the archive is not split.
    pub parts: Vec<Part>,
    /// The time at which each tag was set, in the order of the inventory's tags. An unknown time is 0. The list is
    /// empty unless the archive holds the storage of Docker's registry.
    pub tag_unix_ms: Vec<u64>,
    pub(crate) tree: Arc<Tree>,
    pub(crate) inventory_at: Location,
    pub(crate) locations: BTreeMap<Digest, Location>,
}

impl Archive {
    /// Returns true if the archive is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.tree.is_encrypted()
    }

    /// Returns the size of the inventory's JSON, in bytes.
    pub fn inventory_bytes(&self) -> u64 {
        self.inventory_at.size(&self.tree).unwrap_or(0)
    }

    /// Creates a reader for the archive's content. Each thread needs its own reader.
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

    /// Returns true if reading a blob fails repeatedly while another file can still be read. The fault is then in the
    /// blob's file, because an outage of the whole disk would make the other file unreadable too.
    pub fn is_unreadable(&self, digest: &Digest) -> bool {
        let others = self
            .locations
            .iter()
            .filter(|(other, location)| *other != digest && matches!(location, Location::File(_)));
        let Some((other, _)) = others.min_by_key(|(_, location)| location.size(&self.tree)) else {
            return false;
        };
        let fails = |digest| {
            matches!(
                self.reader().verify(digest, |_| {}),
                Err(ArchiveError::Io { .. })
            )
        };
        (0..READ_ATTEMPTS).all(|_| {
            std::thread::sleep(READ_PAUSE);
            fails(digest) && !fails(other)
        })
    }

    /// Replaces `error` with an error that names the corrupt part of a split archive, if there is such a part. This may
    /// read every part in full.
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
        let mut left_bytes = location.size(&archive.tree).unwrap_or(0);
        loop {
            let expected_bytes = left_bytes.min(Self::PIECE_BYTES);
            left_bytes -= expected_bytes;
            let mut piece = Vec::with_capacity(usize::try_from(expected_bytes).unwrap_or(0));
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

    /// Passes the inventory's JSON to `take` in chunks. Stops early if `take` returns false.
    pub fn inventory(&mut self, take: impl FnMut(Vec<u8>) -> bool) -> Result<()> {
        self.pieces_at(&self.archive.inventory_at, take)
    }

    /// Passes a blob to `take` in chunks. Stops early if `take` returns false. The digest is not verified here, so the
    /// receiver must verify it.
    pub fn blob(&mut self, digest: &Digest, take: impl FnMut(Vec<u8>) -> bool) -> Result<()> {
        self.pieces_at(&self.location(digest), take)
    }

    /// Opens the snapshot's file with this digest for reading, without verifying its content.
    pub fn stream(&mut self, digest: &Digest) -> Result<Box<dyn Read + '_>> {
        self.files.open(&layout::blob_path(digest))
    }

    /// Reads a manifest and verifies it against its digest.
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
