//! Presents a tar archive as one seekable byte stream, even if it is split, encrypted or compressed.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oci::{Algorithm, Digest, Hasher};

use crate::encryption::{self, Identities};
use crate::error::At as _;
use crate::parts::Part;
use crate::{ArchiveError, Result};

const BUFFER_BYTES: usize = 64 << 10;
/// The base-2 logarithm of the largest zstd window accepted, which limits memory use. 32 MiB is enough for compression
/// levels up to 20.
const ZSTD_WINDOW_LOG_MAX: u32 = 25;
/// The memory limit of the xz decoder. A file written with `xz -9` needs 65 MiB.
const XZ_MEMORY_MAX_BYTES: u64 = 80 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

impl Compression {
    pub(crate) fn of(start: &[u8]) -> Option<Compression> {
        match start {
            [0x1f, 0x8b, ..] => Some(Compression::Gzip),
            // The second pattern matches a zstd skippable frame, with which files written by pzstd begin.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                Some(Compression::Zstd)
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Compression::Xz),
            // Also match the magic number of bzip2's first block, because a plain tar starts with a file name, which
            // could begin with "BZh".
            [
                b'B',
                b'Z',
                b'h',
                b'1'..=b'9',
                0x31,
                0x41,
                0x59,
                0x26,
                0x53,
                0x59,
                ..,
            ] => Some(Compression::Bzip2),
            _ => None,
        }
    }

    pub(crate) fn decoder<'a>(
        kind: Option<Compression>,
        input: impl Read + 'a,
    ) -> io::Result<Box<dyn Read + 'a>> {
        Ok(match kind {
            None => Box::new(input),
            Some(Compression::Gzip) => Box::new(flate2::read::MultiGzDecoder::new(input)),
            Some(Compression::Zstd) => {
                let mut decoder = zstd::Decoder::new(input)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
            Some(Compression::Xz) => {
                let stream = liblzma::stream::Stream::new_stream_decoder(
                    XZ_MEMORY_MAX_BYTES,
                    liblzma::stream::CONCATENATED,
                )?;
                Box::new(liblzma::read::XzDecoder::new_stream(input, stream))
            }
            Some(Compression::Bzip2) => Box::new(bzip2::read::MultiBzDecoder::new(input)),
        })
    }
}

/// Returns the first 32 bytes of `input`, and a reader that still yields the whole input from its start.
pub(crate) fn peek<R: Read>(mut input: R) -> io::Result<(Vec<u8>, impl Read)> {
    let mut start = Vec::new();
    input.by_ref().take(32).read_to_end(&mut start)?;
    Ok((start.clone(), io::Cursor::new(start).chain(input)))
}

pub(crate) fn digest_of(
    algorithm: Algorithm,
    mut input: impl Read,
    mut progress: impl FnMut(u64),
) -> io::Result<Digest> {
    let (mut hasher, mut buffer) = (Hasher::new(algorithm), vec![0; BUFFER_BYTES]);
    loop {
        match input.read(&mut buffer)? {
            0 => return Ok(hasher.finish()),
            length => {
                hasher.update(&buffer[..length]);
                progress(length as u64);
            }
        }
    }
}

enum Storage {
    File(Arc<File>),
    /// A part of a split archive. It is opened only while it is read, because there may be thousands of parts.
    Part(PathBuf),
}

/// The bytes of a tar archive. Several threads can read them at once, each with its own [`Cursor`].
pub(crate) struct Stream {
    /// The files that make up the stream, in order, each with the stream offset at which it ends.
    segments: Arc<Vec<(u64, Storage)>>,
    identities: Option<Identities>,
}

impl Stream {
    /// Opens an archive. Input that is not seekable (a pipe, piped standard input given as `-`, or a compressed file)
    /// is first copied to a temporary file.
    pub(crate) fn open(path: &Path, parts: &[Part], identities: &Identities) -> Result<Stream> {
        let mut segments = Vec::new();
        for part in parts {
            let start = segments.last().map_or(0, |(end, _)| *end);
            segments.push((start + part.trailer.size, Storage::Part(part.path.clone())));
        }
        if parts.is_empty() {
            let file = seekable(path)?;
            segments.push((
                file.metadata().at(path)?.len(),
                Storage::File(Arc::new(file)),
            ));
        }
        let mut stream = Stream {
            segments: Arc::new(segments),
            identities: None,
        };
        let (start, _) = peek(stream.cursor()?).at(path)?;
        stream.identities = start
            .starts_with(encryption::MAGIC)
            .then(|| identities.clone());
        Ok(stream)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.identities.is_some()
    }

    pub(crate) fn cursor(&self) -> Result<Cursor> {
        let joined = Joined {
            segments: self.segments.clone(),
            position: 0,
            open: None,
        };
        let buffered = BufReader::with_capacity(BUFFER_BYTES, joined);
        let inner: Box<dyn Seekable> = match &self.identities {
            Some(identities) => Box::new(identities.decrypt(buffered)?),
            None => Box::new(buffered),
        };
        Ok(Cursor { inner, position: 0 })
    }
}

/// Returns the directory for large temporary files: `$TMPDIR`, or else `/var/tmp`. `/tmp` is avoided because it is
/// often held in memory.
pub fn scratch_directory() -> PathBuf {
    std::env::var_os("TMPDIR").map_or(PathBuf::from("/var/tmp"), PathBuf::from)
}

fn seekable(path: &Path) -> Result<File> {
    let source = if path == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        path
    };
    let file = File::open(source).at(path)?;
    let (start, whole) = peek(&file).at(path)?;
    let compression = Compression::of(&start);
    if compression.is_none() && file.metadata().at(path)?.is_file() {
        drop(whole);
        return Ok(file);
    }
    let directory = scratch_directory();
    let mut temporary = tempfile::tempfile_in(&directory).at(&directory)?;
    let (mut input, mut buffer) = (
        Compression::decoder(compression, whole).at(path)?,
        vec![0; BUFFER_BYTES],
    );
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return Ok(temporary),
            Ok(length) => temporary.write_all(&buffer[..length]).at(&directory)?,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(ArchiveError::Truncated);
            }
            Err(error) => {
                return Err(ArchiveError::Unusable(format!(
                    "{}: failed to decompress: {error}",
                    path.display()
                )));
            }
        }
    }
}

trait Seekable: Read + Seek + Send {}
impl<T: Read + Seek + Send> Seekable for T {}

pub(crate) struct Cursor {
    inner: Box<dyn Seekable>,
    position: u64,
}

impl Cursor {
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Moves the cursor to `position`. Short forward moves read and discard bytes, because a seek would empty the
    /// buffers and decrypt the current chunk again.
    pub(crate) fn go_to(&mut self, position: u64) -> io::Result<()> {
        match position.checked_sub(self.position) {
            Some(distance) if distance <= BUFFER_BYTES as u64 => {
                io::copy(&mut self.inner.by_ref().take(distance), &mut io::sink())?;
            }
            _ => {
                self.inner.seek(SeekFrom::Start(position))?;
            }
        }
        self.position = position;
        Ok(())
    }
}

impl Read for Cursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.position += length as u64;
        Ok(length)
    }
}

struct Joined {
    segments: Arc<Vec<(u64, Storage)>>,
    position: u64,
    open: Option<(usize, Arc<File>)>,
}

impl Read for Joined {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let number = self
            .segments
            .partition_point(|(end, _)| *end <= self.position);
        let Some((end, storage)) = self.segments.get(number) else {
            return Ok(0);
        };
        let file = match (self.open.take(), storage) {
            (Some((open, file)), _) if open == number => file,
            (_, Storage::File(file)) => file.clone(),
            (_, Storage::Part(path)) => Arc::new(File::open(path)?),
        };
        let start = number
            .checked_sub(1)
            .map_or(0, |before| self.segments[before].0);
        let wanted = usize::try_from(end - self.position)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let length = file.read_at(&mut buffer[..wanted], self.position - start)?;
        self.position += length as u64;
        self.open = Some((number, file));
        Ok(length)
    }
}

impl Seek for Joined {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(distance) => self
                .segments
                .last()
                .and_then(|(end, _)| end.checked_add_signed(distance)),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
