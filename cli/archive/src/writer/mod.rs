//! Writes a snapshot to disk. If writing does not finish, the partial output is deleted.

mod directory;
mod volumes;

use std::borrow::Cow;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::stream::StreamWriter;
use airgap::{File, Inventory, Signature};
use oci::{Algorithm, Digest};
use trust::signing::SigningKey;

use self::directory::Directory;
use self::volumes::Volumes;
use crate::encryption::{self, Recipient};
use crate::error::At as _;
use crate::layout::{self, INDEX, INVENTORY, MARKER, MARKER_CONTENT, SIGNATURE};
use crate::parts::{self, TRAILER_BYTES};
use crate::{ArchiveError, Result, tarball};

const BUFFER_BYTES: usize = 128 << 10;

/// Where and how a snapshot is written.
#[derive(Clone, Default)]
pub struct Destination {
    /// The output path. The snapshot is written as a tar file if the path ends in `.tar`, or if the snapshot is split
    /// or encrypted. Otherwise it is written as a directory.
    pub path: PathBuf,
    /// The maximum size of each part in bytes, or `None` if the snapshot is not split.
    pub part_bytes: Option<u64>,
    /// The public keys to encrypt the snapshot for. If there are none, it is not encrypted.
    pub recipients: Vec<Recipient>,
}

/// A finished snapshot.
#[derive(Debug)]
pub struct Written {
    /// The paths that were written: a directory, a tar file, or all parts of a split archive.
    pub paths: Vec<PathBuf>,
    /// The total size of the written files, in bytes.
    pub bytes: u64,
}

impl Destination {
    fn has_extension(&self, extensions: &[&str]) -> bool {
        let extension = self.path.extension().unwrap_or_default();
        extensions
            .iter()
            .any(|wanted| extension.eq_ignore_ascii_case(wanted))
    }

    fn is_tar(&self) -> bool {
        self.has_extension(&["tar"]) || self.part_bytes.is_some() || !self.recipients.is_empty()
    }

    /// Fails if the part size is below the minimum, or if post-quantum and X25519 recipients are mixed.
    pub fn check_options(&self) -> Result<()> {
        if !self.recipients.is_empty() && encryption::encrypt(&self.recipients, io::sink()).is_err()
        {
            return Err(ArchiveError::Unusable(
                "post-quantum and X25519 recipients cannot be combined".to_owned(),
            ));
        }
        if self
            .part_bytes
            .is_some_and(|bytes| bytes < parts::MIN_BYTES)
        {
            return Err(ArchiveError::Unusable(
                "--part-size must be at least 64KiB".to_owned(),
            ));
        }
        Ok(())
    }

    /// Checks that the options and the path are valid, and that writing the snapshot would not overwrite an existing
    /// file.
    pub fn check(&self) -> Result<()> {
        let refuse = |problem: &str| {
            Err(ArchiveError::Unusable(format!(
                "{}: {problem}",
                self.path.display()
            )))
        };
        let is_free = |path: &Path| path.symlink_metadata().is_err();
        let is_empty = || {
            std::fs::read_dir(&self.path).is_ok_and(|mut all| {
                all.all(|one| one.is_ok_and(|one| one.file_name() == "lost+found"))
            })
        };
        self.check_options()?;
        if self.has_extension(&["gz", "tgz", "zst", "xz", "zip"])
            || self.path == Path::new("-")
            || parts::archive_of(&self.path).is_some()
        {
            return refuse(
                "a snapshot cannot be written under this name; name a .tar file or a directory. \
                 Compressed formats are not supported, because layers are compressed already",
            );
        }
        if !is_free(&parts::path_of(&self.path, 1))
            || !(is_free(&self.path) || (!self.is_tar() && is_empty()))
        {
            return refuse("the output exists already; choose another name");
        }
        let parent = parent_of(&self.path);
        std::fs::read_dir(parent).map(drop).at(parent)
    }

    /// Returns the total size in bytes and the number of parts that [`Writer`] would write. With encryption, the size
    /// may be overestimated by up to 2 KiB for each recipient.
    pub fn size(&self, inventory: &Inventory, json: &[u8], key: &SigningKey) -> (u64, u64) {
        let documents = documents(inventory, json, key)
            .into_iter()
            .map(|(name, bytes)| (name.to_owned(), bytes.len() as u64));
        let files = documents.chain(
            inventory
                .files
                .iter()
                .map(|file| (layout::blob_path(&file.digest), file.size)),
        );
        if !self.is_tar() {
            return (files.map(|(_, size)| size).sum(), 0);
        }
        let framing = |name: &str, size| {
            tarball::header(name, size).map_or(0, |header| header.len())
                + tarball::padding(size).len()
        };
        let mut bytes = files
            .map(|(name, size)| size + framing(&name, size) as u64)
            .sum::<u64>()
            + tarball::END.len() as u64;
        if !self.recipients.is_empty() {
            bytes += encryption::overhead(self.recipients.len(), bytes);
        }
        let parts = self
            .part_bytes
            .map_or(0, |limit| bytes.div_ceil(limit - TRAILER_BYTES as u64));
        (bytes + parts * TRAILER_BYTES as u64, parts)
    }
}

fn parent_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Returns the names and contents of the four metadata files, in the order in which they are written at the start of a
/// snapshot.
fn documents<'a>(
    inventory: &Inventory,
    json: &'a [u8],
    key: &SigningKey,
) -> [(&'static str, Cow<'a, [u8]>); 4] {
    let index = layout::index(inventory);
    let signature = Signature::create_in(
        inventory.format(),
        key,
        Digest::of(Algorithm::Sha256, json),
        Digest::of(Algorithm::Sha256, &index),
    );
    [
        (MARKER, MARKER_CONTENT.into()),
        (INVENTORY, json.into()),
        (SIGNATURE, signature.into()),
        (INDEX, index.into()),
    ]
}

enum Output {
    Directory(Directory),
    Plain(BufWriter<Volumes>),
    Encrypted(StreamWriter<Volumes>),
}

/// Writes a snapshot. The caller must supply each file of the inventory exactly once, in any order, and is responsible
/// for verifying the digests.
pub struct Writer {
    path: PathBuf,
    output: Output,
    /// The number of bytes of the current file that remain to be written, and that file's total size.
    current: (u64, u64),
    files_left: usize,
}

impl Writer {
    /// Creates the output and writes the metadata files. `json` is the serialized form of `inventory`, which `key`
    /// signs.
    pub fn create(
        to: &Destination,
        inventory: &Inventory,
        json: &[u8],
        key: &Arc<SigningKey>,
    ) -> Result<Writer> {
        to.check()?;
        let volumes = || Volumes::create(to, &inventory.id, key.clone()).at(&to.path);
        let output = if !to.is_tar() {
            Output::Directory(Directory::create(&to.path).at(&to.path)?)
        } else if to.recipients.is_empty() {
            Output::Plain(BufWriter::with_capacity(BUFFER_BYTES, volumes()?))
        } else {
            Output::Encrypted(encryption::encrypt(&to.recipients, volumes()?).at(&to.path)?)
        };
        let mut writer = Writer {
            path: to.path.clone(),
            output,
            current: (0, 0),
            files_left: inventory.files.len(),
        };
        for (name, bytes) in documents(inventory, json, key) {
            writer.begin(name, bytes.len() as u64).at(&to.path)?;
            writer.write(&bytes)?;
        }
        Ok(writer)
    }

    fn sink(&mut self) -> &mut dyn Write {
        match &mut self.output {
            Output::Directory(directory) => directory,
            Output::Plain(plain) => plain,
            Output::Encrypted(encrypted) => encrypted,
        }
    }

    fn end(&mut self) -> io::Result<()> {
        match (self.current, &self.output) {
            ((0, _), Output::Directory(_)) => Ok(()),
            ((0, size), _) => self.sink().write_all(tarball::padding(size)),
            _ => Err(io::Error::other(
                "a file is shorter than the inventory says",
            )),
        }
    }

    fn begin(&mut self, name: &str, size: u64) -> io::Result<()> {
        self.end()?;
        self.current = (size, size);
        match &mut self.output {
            Output::Directory(directory) => directory.begin(name),
            _ => self.sink().write_all(&tarball::header(name, size)?),
        }
    }

    /// Starts the next file.
    pub fn file(&mut self, file: &File) -> Result<()> {
        self.files_left = self.files_left.wrapping_sub(1);
        self.begin(&layout::blob_path(&file.digest), file.size)
            .at(&self.path)
    }

    /// Appends `bytes` to the current file.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let left = self.current.0.checked_sub(bytes.len() as u64);
        self.current.0 = left
            .ok_or_else(|| io::Error::other("a file is longer than the inventory says"))
            .at(&self.path)?;
        self.sink().write_all(bytes).at(&self.path)
    }

    /// Syncs the snapshot to disk, and renames any `.partial` files to their final names.
    pub fn finish(mut self) -> Result<Written> {
        let path = self.path.clone();
        if self.files_left != 0 {
            return Err(io::Error::other(
                "the number of files written differs from the number in the snapshot's inventory",
            ))
            .at(&path);
        }
        self.end().at(&path)?;
        if !matches!(self.output, Output::Directory(_)) {
            self.sink().write_all(&tarball::END).at(&path)?;
        }
        let written = match self.output {
            Output::Directory(directory) => directory.finish(),
            Output::Plain(plain) => plain
                .into_inner()
                .map_err(io::IntoInnerError::into_error)
                .and_then(Volumes::finish),
            Output::Encrypted(encrypted) => encrypted.finish().and_then(Volumes::finish),
        };
        written.at(&path)
    }
}
