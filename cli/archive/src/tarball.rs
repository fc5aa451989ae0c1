//! Reads and writes the tar format. The `tar` crate only encodes and decodes headers. This module iterates over the
//! entries itself, in order to limit the length of names and to verify every byte between the files.

use std::io::{self, Read as _};
use std::path::Path;

use tar::{EntryType, Header, PaxExtensions};

use crate::error::At as _;
use crate::stream::Cursor;
use crate::{ArchiveError, Result};

const BLOCK: usize = 512;
pub(crate) const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];
const EXTENSION_MAX_BYTES: u64 = 64 << 10;
const NAME_MAX_BYTES: usize = 1024;

pub(crate) enum Member {
    File {
        offset: u64,
        size: u64,
        /// The modification time.
        unix_ms: u64,
    },
    /// A symbolic link. Its target is relative to the directory that contains the link.
    Symlink(String),
    /// A hard link. Its target is relative to the root of the archive.
    HardLink(String),
    Directory,
    Special,
}

impl Member {
    fn of(header: &Header, (offset, size): (u64, u64), link: String) -> Member {
        match header.entry_type() {
            EntryType::Regular => Member::File {
                offset,
                size,
                unix_ms: header.mtime().unwrap_or(0).saturating_mul(1000),
            },
            EntryType::Symlink => Member::Symlink(link),
            EntryType::Link => Member::HardLink(link),
            EntryType::Directory => Member::Directory,
            _ => Member::Special,
        }
    }
}

/// Returns the tar header for a regular file.
pub(crate) fn header(name: &str, size: u64) -> io::Result<Vec<u8>> {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_data(&mut header, name, io::empty())?;
    Ok(std::mem::take(builder.get_mut()))
}

/// Returns the zero bytes that pad a file of `size` bytes to a whole number of tar blocks.
pub(crate) fn padding(size: u64) -> &'static [u8] {
    &END[..usize::try_from(size.wrapping_neg() % BLOCK as u64).unwrap_or(0)]
}

/// Values from GNU or PAX extension headers, which override the header of the next tar entry.
#[derive(Default)]
struct Overrides {
    name: Option<String>,
    link: Option<String>,
    size: Option<u64>,
}

/// Calls `visit` for every entry of the tar archive, without reading the entry's content.
pub(crate) fn scan(
    cursor: &mut Cursor,
    path: &Path,
    mut visit: impl FnMut(String, Member) -> Result<()>,
) -> Result<()> {
    let mut overrides = Overrides::default();
    loop {
        let (start, mut header) = (cursor.position(), Header::new_old());
        let read = cursor.read_exact(header.as_mut_bytes()).at(path);
        if read.is_ok() && header.as_bytes() == &END[..BLOCK] {
            return check_end(cursor, path);
        }
        let damaged =
            || ArchiveError::Damaged(format!("the tar header at byte {start} is invalid"));
        let size = match (read, checked_size(&header)) {
            (Ok(()), Some(size)) => size,
            (Ok(()) | Err(ArchiveError::Truncated), _) if start == 0 => {
                return Err(ArchiveError::Unusable(format!(
                    "{} is not a tar archive, or its start is damaged",
                    path.display()
                )));
            }
            (read, _) => return Err(read.err().unwrap_or_else(damaged)),
        };
        let kind = header.entry_type();
        if kind.is_gnu_longname()
            || kind.is_gnu_longlink()
            || kind.is_pax_local_extensions()
            || kind.is_pax_global_extensions()
        {
            let mut data = vec![
                0;
                usize::try_from(size)
                    .ok()
                    .filter(|_| size <= EXTENSION_MAX_BYTES)
                    .ok_or_else(damaged)?
            ];
            cursor.read_exact(&mut data).at(path)?;
            overrides.note(kind, &data).ok_or_else(damaged)?;
            check_padding(cursor, path, size)?;
            continue;
        }
        let Overrides {
            name,
            link,
            size: large,
        } = std::mem::take(&mut overrides);
        let (offset, size) = (cursor.position(), large.unwrap_or(size));
        let name = name.unwrap_or_else(|| text(&header.path_bytes()));
        let link = link
            .or_else(|| header.link_name_bytes().map(|bytes| text(&bytes)))
            .unwrap_or_default();
        let end = offset.checked_add(size).filter(|end| *end < 1 << 60);
        let end = end
            .filter(|_| name.len().max(link.len()) <= NAME_MAX_BYTES)
            .ok_or_else(damaged)?;
        visit(name, Member::of(&header, (offset, size), link))?;
        cursor.go_to(end).at(path)?;
        check_padding(cursor, path, size)?;
    }
}

fn checked_size(header: &Header) -> Option<u64> {
    let mut expected = header.clone();
    expected.set_cksum();
    // The checksum does not cover its own field. To detect changes to that field, accept only the exact formats that
    // tar writers use.
    let sum = expected.cksum().ok()?;
    let spellings = [
        format!("{sum:07o}\0"),
        format!("{sum:06o}\0 "),
        format!("{sum:06o} \0"),
    ];
    let is_intact = spellings
        .iter()
        .any(|text| text.as_bytes() == &header.as_bytes()[148..156]);
    header.entry_size().ok().filter(|_| is_intact)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .trim_end_matches('\0')
        .to_owned()
}

impl Overrides {
    fn note(&mut self, kind: EntryType, data: &[u8]) -> Option<()> {
        match kind {
            EntryType::GNULongName => self.name = Some(text(data)),
            EntryType::GNULongLink => self.link = Some(text(data)),
            // Ignore PAX records that fail to parse. The parser fails on extended attributes that contain line breaks,
            // and those attributes are not needed.
            EntryType::XHeader => {
                for record in PaxExtensions::new(data).flatten() {
                    match record.key_bytes() {
                        b"path" => self.name = Some(text(record.value_bytes())),
                        b"linkpath" => self.link = Some(text(record.value_bytes())),
                        b"size" => self.size = Some(record.value().ok()?.parse().ok()?),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
        Some(())
    }
}

fn check_padding(cursor: &mut Cursor, path: &Path, size: u64) -> Result<()> {
    let (expected, mut found) = (padding(size), [0; BLOCK]);
    cursor.read_exact(&mut found[..expected.len()]).at(path)?;
    require_zeros(&found, cursor)
}

/// Verifies the end of the archive: a second zero block must follow the first, and any further bytes must be zeros.
fn check_end(cursor: &mut Cursor, path: &Path) -> Result<()> {
    let mut block = [0; BLOCK];
    cursor.read_exact(&mut block).at(path)?;
    loop {
        require_zeros(&block, cursor)?;
        if cursor.read(&mut block).at(path)? == 0 {
            return Ok(());
        }
    }
}

fn require_zeros(block: &[u8; BLOCK], cursor: &Cursor) -> Result<()> {
    if block != &END[..BLOCK] {
        return Err(ArchiveError::Damaged(format!(
            "unexpected data before byte {}",
            cursor.position()
        )));
    }
    Ok(())
}
