//! Archives that are split into numbered files, called parts. Each part ends in a signed trailer, so that it can be
//! verified without the other parts.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use airgap::{FORMAT, FormatError};
use oci::{Algorithm, Digest};
use serde::{Deserialize, Serialize};
use trust::signing::{PublicKey, SigningKey};

use crate::error::At as _;
use crate::stream::digest_of;
use crate::{ArchiveError, Result};

pub(crate) const TRAILER_BYTES: usize = 512;
/// The smallest `--part-size`.
pub const MIN_BYTES: u64 = 64 << 10;
pub(crate) const COUNT_MAX: u32 = 99_999;

/// The signed metadata at the end of each part of a split archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trailer {
    format: u32,
    /// The snapshot's ID.
    pub snapshot: String,
    /// The number of this part, starting at 1.
    pub part: u32,
    /// True if this is the last part of the archive.
    pub last: bool,
    /// The size of the part in bytes, excluding the trailer.
    pub size: u64,
    digest: Digest,
    key: String,
    signature: String,
}

/// One file of a split archive. The signature of its trailer has been verified.
#[derive(Clone, Debug)]
pub struct Part {
    /// The path of the part's file.
    pub path: PathBuf,
    /// The metadata read from the end of the file.
    pub trailer: Trailer,
    /// The public key that signed the trailer.
    pub key: PublicKey,
}

impl Trailer {
    pub(crate) fn signed(
        key: &SigningKey,
        snapshot: &str,
        part: u32,
        last: bool,
        size: u64,
        digest: Digest,
    ) -> Vec<u8> {
        let mut trailer = Trailer {
            format: FORMAT,
            snapshot: snapshot.to_owned(),
            part,
            last,
            size,
            digest,
            key: key.public().to_string(),
            signature: String::new(),
        };
        trailer.signature = key.sign(&trailer.message());
        trailer.to_bytes()
    }

    fn message(&self) -> String {
        let Trailer {
            format,
            snapshot,
            part,
            last,
            size,
            digest,
            ..
        } = self;
        format!("argosy-part {format} {snapshot} {part} {last} {size} {digest}")
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).unwrap_or_default();
        bytes.resize(TRAILER_BYTES, b' ');
        bytes
    }
}

impl Part {
    /// Opens a part and verifies its trailer and its length, but not its content.
    pub fn open(path: &Path) -> Result<Part> {
        let damaged = |problem: &str| {
            ArchiveError::Damaged(format!("part {} {problem}; copy it again", path.display()))
        };
        let file = File::open(path).at(path)?;
        let size = file
            .metadata()
            .at(path)?
            .len()
            .checked_sub(TRAILER_BYTES as u64);
        let size = size.ok_or_else(|| damaged("is truncated"))?;
        let mut bytes = [0; TRAILER_BYTES];
        file.read_exact_at(&mut bytes, size).at(path)?;
        let trailer: Trailer = serde_json::from_slice(&bytes)
            .map_err(|_| damaged("is truncated or has a damaged trailer"))?;
        let is_genuine = |key: &PublicKey| key.verify(&trailer.message(), &trailer.signature);
        let key = PublicKey::parse(&trailer.key)
            .filter(is_genuine)
            .filter(|_| trailer.to_bytes() == bytes);
        let key = key.filter(|_| airgap::Inventory::is_id(&trailer.snapshot));
        let key = key.ok_or_else(|| damaged("has an invalid signature"))?;
        if trailer.format != FORMAT {
            return Err(FormatError::TooNew(trailer.format).into());
        }
        if trailer.size != size {
            return Err(damaged("has the wrong length"));
        }
        Ok(Part {
            path: path.to_owned(),
            trailer,
            key,
        })
    }

    /// Reads the whole part and verifies it against the digest in its trailer.
    pub fn verify(&self) -> Result<()> {
        let content = File::open(&self.path)
            .at(&self.path)?
            .take(self.trailer.size);
        if digest_of(Algorithm::Sha256, content, |_| {}).at(&self.path)? != self.trailer.digest {
            return Err(ArchiveError::Damaged(format!(
                "part {} does not match its checksum; copy it again",
                self.path.display()
            )));
        }
        Ok(())
    }
}

pub(crate) fn path_of(archive: &Path, number: u32) -> PathBuf {
    let mut name = archive.as_os_str().to_owned();
    name.push(format!(".{number:03}"));
    name.into()
}

/// Returns `path` without its part number, such as `a.tar` for `a.tar.001`. Returns `None` if `path` is not named like
/// a part.
pub fn archive_of(path: &Path) -> Option<PathBuf> {
    let number = path.extension()?.to_str()?;
    let is_part =
        (3..=5).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit());
    (is_part && !path.is_dir()).then(|| path.with_extension(""))
}

/// Opens all parts of a split archive. `path` is the path of any part, with or without the part number. Returns an
/// empty list if the archive is not split.
pub(crate) fn find(path: &Path) -> Result<Vec<Part>> {
    let archive = match archive_of(path) {
        Some(archive) => archive,
        None if !path.exists() && (1..=2).any(|number| path_of(path, number).exists()) => {
            path.to_owned()
        }
        None => return Ok(Vec::new()),
    };
    let mut parts: Vec<Part> = Vec::new();
    for number in 1..=COUNT_MAX {
        let path = path_of(&archive, number);
        if !path.exists() {
            return Err(ArchiveError::Unusable(format!(
                "part {} is missing",
                path.display()
            )));
        }
        let part = Part::open(&path)?;
        let first = parts.first().unwrap_or(&part);
        if (&part.trailer.snapshot, part.key, part.trailer.part)
            != (&first.trailer.snapshot, first.key, number)
        {
            return Err(ArchiveError::Unusable(format!(
                "{} is part {} of snapshot {}, not part {number} of {}",
                path.display(),
                part.trailer.part,
                part.trailer.snapshot,
                first.trailer.snapshot
            )));
        }
        let is_last = part.trailer.last;
        parts.push(part);
        if is_last {
            return Ok(parts);
        }
    }
    Err(ArchiveError::Unusable(format!(
        "the archive has more than {COUNT_MAX} parts"
    )))
}

/// Verifies each part, and returns an error that names the first corrupt part. Returns `error` unchanged if it is an
/// I/O error or if all parts are intact.
pub(crate) fn blame(parts: &[Part], error: ArchiveError) -> ArchiveError {
    match error {
        ArchiveError::Io { .. } => error,
        error => parts
            .iter()
            .find_map(|part| part.verify().err())
            .unwrap_or(error),
    }
}
