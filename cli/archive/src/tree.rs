//! Looks up and reads files by name, in either a tar archive or a directory.

use std::collections::BTreeMap;
use std::fs::{DirEntry, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use oci::{Algorithm, Digest};

use crate::encryption::Identities;
use crate::error::At as _;
use crate::parts::Part;
use crate::stream::{Cursor, Stream, digest_of};
use crate::tarball::{self, Member};
use crate::{ArchiveError, Result};

/// The maximum amount of memory, in bytes, for the list of an archive's files.
const NAMES_MAX_BYTES: usize = 256 << 20;
const ENTRY_BYTES: usize = 64;
const LINKS_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    File {
        offset: u64,
        size: u64,
        /// The modification time.
        unix_ms: u64,
    },
    /// A symbolic or hard link to another path in the same archive.
    Link(Box<str>),
    /// A special file such as a device, or a link that points outside the archive.
    Unsafe,
}

pub(crate) struct Tree {
    pub(crate) path: PathBuf,
    /// The bytes of the tar archive, or `None` if the files are in a directory.
    stream: Option<Stream>,
    entries: BTreeMap<Box<str>, Entry>,
    /// Tar entries that have the same name as an earlier entry.
    repeated: Vec<(String, Entry)>,
    listed_bytes: usize,
    /// The subdirectories that could not be listed and the entries that could not be examined, each with its error.
    pub(crate) unlisted: BTreeMap<String, io::Error>,
}

impl Tree {
    pub(crate) fn open(path: &Path, parts: &[Part], identities: &Identities) -> Result<Tree> {
        let mut tree = Tree::open_partly(path, parts, identities)?;
        match tree.unlisted.pop_first() {
            Some((name, error)) => Err(error).at(&path.join(name)),
            None => Ok(tree),
        }
    }

    /// Like [`Tree::open`], but leaves out the subdirectories that cannot be listed, and records them in `unlisted`.
    pub(crate) fn open_partly(
        path: &Path,
        parts: &[Part],
        identities: &Identities,
    ) -> Result<Tree> {
        let mut tree = Tree {
            path: path.to_owned(),
            stream: None,
            entries: BTreeMap::new(),
            repeated: Vec::new(),
            listed_bytes: 0,
            unlisted: BTreeMap::new(),
        };
        if path.is_dir() {
            tree.walk(String::new())?;
        } else {
            let stream = Stream::open(path, parts, identities)?;
            tarball::scan(&mut stream.cursor()?, path, |name, member| {
                tree.add(&name, member)
            })?;
            tree.check_repeated(&stream)?;
            tree.stream = Some(stream);
        }
        Ok(tree)
    }

    /// Returns true if the link `name` might point to a directory. This is assumed for every link that does not resolve
    /// to a file.
    pub(crate) fn may_link_to_directory(&self, name: &str) -> bool {
        let is_other_file = || {
            self.path
                .join(name)
                .metadata()
                .is_ok_and(|target| !target.is_dir())
        };
        self.size(name).is_none() && !(self.is_directory() && is_other_file())
    }

    /// Replaces the link `name` by the files of the directory to which it leads. Returns false if the link is dangling or
    /// forms a loop. Also returns false in a tar, whose links must not give access to this machine's files.
    pub(crate) fn follow_directory_link(&mut self, name: &str) -> Result<bool> {
        if !self.is_directory() || !self.leads_to_other_directory(name) {
            return Ok(false);
        }
        self.entries.remove(name);
        self.walk(format!("{name}/")).map(|()| true)
    }

    /// Returns true if the link `name` points to a directory that does not contain the link, so that following the link
    /// causes no loop.
    fn leads_to_other_directory(&self, name: &str) -> bool {
        let link = self.path.join(name);
        let Some(target) = link.canonicalize().ok().filter(|target| target.is_dir()) else {
            return false;
        };
        let mut above = link.ancestors().skip(1).flat_map(Path::canonicalize);
        above.all(|directory| !directory.starts_with(&target))
    }

    /// Lists the files below the directory `start`. The path `start` is empty or ends with a slash.
    fn walk(&mut self, start: String) -> Result<()> {
        let mut pending = vec![start];
        while let Some(prefix) = pending.pop() {
            let directory = self.path.join(&prefix);
            let listing = match (std::fs::read_dir(&directory), prefix.strip_suffix('/')) {
                (Err(error), Some(name)) => {
                    self.unlisted.insert(name.to_owned(), error);
                    continue;
                }
                (listing, _) => listing.at(&directory)?,
            };
            for found in listing {
                let found = found.at(&directory)?;
                let leaf = found.file_name().to_string_lossy().into_owned();
                if oci::distribution::is_ignored(&leaf) {
                    continue;
                }
                let name = format!("{prefix}{leaf}");
                match member_of(&found) {
                    Ok(Member::Directory) => pending.push(format!("{name}/")),
                    Ok(member) => self.add(&name, member)?,
                    Err(error) => drop(self.unlisted.insert(name, error)),
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, name: &str, member: Member) -> Result<()> {
        let normal =
            resolve("", name).filter(|_| !name.split('/').any(|component| component == ".."));
        let name = normal.ok_or_else(|| ArchiveError::UnsafePath(name.to_owned()))?;
        let link = |from: &str, target: &str| {
            resolve(from, target).map_or(Entry::Unsafe, |to| Entry::Link(to.into()))
        };
        let entry = match member {
            Member::Directory => return Ok(()),
            Member::File {
                offset,
                size,
                unix_ms,
            } => Entry::File {
                offset,
                size,
                unix_ms,
            },
            Member::Symlink(target) => link(
                name.rsplit_once('/').map_or("", |(directory, _)| directory),
                &target,
            ),
            Member::HardLink(target) => link("", &target),
            Member::Special => Entry::Unsafe,
        };
        self.listed_bytes += ENTRY_BYTES
            + name.len()
            + if let Entry::Link(to) = &entry {
                to.len()
            } else {
                0
            };
        if self.listed_bytes > NAMES_MAX_BYTES {
            return Err(ArchiveError::Unusable(format!(
                "the archive has too many files: listing the first {} files has reached the memory \
                 limit of {} MiB",
                self.entries.len(),
                NAMES_MAX_BYTES >> 20
            )));
        }
        if self.entries.contains_key(name.as_str()) {
            self.repeated.push((name, entry));
        } else {
            self.entries.insert(name.into(), entry);
        }
        Ok(())
    }

    /// Fails if two tar entries have the same name but different content, because tools disagree on which entry wins.
    /// Identical duplicates are allowed, because Nix writes a repeated layer twice.
    fn check_repeated(&mut self, stream: &Stream) -> Result<()> {
        let mut hashed = BTreeMap::new();
        let mut hash = |offset: u64, size: u64| -> Result<Digest> {
            if let Some(digest) = hashed.get(&offset) {
                return Ok(*digest);
            }
            let mut cursor = stream.cursor()?;
            cursor.go_to(offset).at(&self.path)?;
            let digest = digest_of(Algorithm::Sha256, cursor.take(size), |_| {}).at(&self.path)?;
            Ok(*hashed.entry(offset).or_insert(digest))
        };
        for (name, entry) in std::mem::take(&mut self.repeated) {
            let is_equal = match (&self.entries[name.as_str()], &entry) {
                (
                    &Entry::File {
                        offset: first,
                        size,
                        ..
                    },
                    &Entry::File {
                        offset,
                        size: other,
                        ..
                    },
                ) => size == other && hash(first, size)? == hash(offset, size)?,
                // GNU tar stores a file that is added twice as a hard link to its own name.
                (_, Entry::Link(target)) if **target == *name => true,
                (first, entry) => first == entry,
            };
            if !is_equal {
                return Err(ArchiveError::Damaged(format!(
                    "the tar file has two different files named {name:?}"
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.stream.is_none()
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.stream.as_ref().is_some_and(Stream::is_encrypted)
    }

    /// Returns all entries, sorted by name.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&str, &Entry)> {
        self.entries.iter().map(|(name, entry)| (&**name, entry))
    }

    /// Looks up `name`, following links, and returns the name, offset and size of the target file.
    fn locate(&self, name: &str) -> Option<(&str, u64, u64)> {
        let mut found = self.entries.get_key_value(name)?;
        for _ in 0..LINKS_MAX {
            match found.1 {
                Entry::File { offset, size, .. } => return Some((found.0, *offset, *size)),
                Entry::Link(target) => found = self.entries.get_key_value(target)?,
                Entry::Unsafe => break,
            }
        }
        None
    }

    pub(crate) fn size(&self, name: &str) -> Option<u64> {
        self.locate(name).map(|(.., size)| size)
    }

    /// Returns why the file `name` cannot be read although it may exist, or `None` if the file is simply absent.
    pub(crate) fn obstacle(&self, name: &str) -> Option<String> {
        let mut paths = Path::new(name).ancestors().filter_map(Path::to_str);
        paths.find_map(|path| match self.unlisted.get(path) {
            Some(error) => Some(format!("{path}: {error}")),
            None => (self.entries.get(path) == Some(&Entry::Unsafe)).then(|| {
                format!("{path} is a special file, or a link that leads out of the source")
            }),
        })
    }

    pub(crate) fn offset(&self, name: &str) -> Option<u64> {
        self.locate(name).map(|(_, offset, _)| offset)
    }

    pub(crate) fn files(&self) -> Files<'_> {
        Files {
            tree: self,
            cursor: None,
        }
    }
}

fn member_of(entry: &DirEntry) -> io::Result<Member> {
    let metadata = entry.metadata()?;
    Ok(if metadata.is_dir() {
        Member::Directory
    } else if metadata.is_symlink() {
        let target = std::fs::read_link(entry.path())?;
        Member::Symlink(target.to_string_lossy().into_owned())
    } else if metadata.is_file() {
        let unix_ms = metadata.mtime().saturating_mul(1000) + metadata.mtime_nsec() / 1_000_000;
        Member::File {
            offset: 0,
            size: metadata.len(),
            unix_ms: u64::try_from(unix_ms).unwrap_or(0),
        }
    } else {
        Member::Special
    })
}

/// Resolves `path` relative to the directory `from`, removing `.` and `..`. Returns `None` if `path` is absolute,
/// contains a backslash, or leads outside the archive's root.
pub(crate) fn resolve(from: &str, path: &str) -> Option<String> {
    if path.starts_with('/') || path.contains('\\') {
        return None;
    }
    let mut components = Vec::new();
    for component in from.split('/').chain(path.split('/')) {
        match component {
            "" | "." => {}
            ".." => drop(components.pop()?),
            component => components.push(component),
        }
    }
    Some(components.join("/"))
}

/// A reader for the files of a [`Tree`], which can have one file open at a time.
pub(crate) struct Files<'t> {
    pub(crate) tree: &'t Tree,
    cursor: Option<Cursor>,
}

impl Files<'_> {
    pub(crate) fn open(&mut self, name: &str) -> Result<Box<dyn Read + '_>> {
        let located = self.tree.locate(name);
        let (name, offset, size) =
            located.ok_or_else(|| ArchiveError::Damaged(format!("{name:?} is missing")))?;
        let Some(stream) = &self.tree.stream else {
            let path = self.tree.path.join(name);
            return Ok(Box::new(File::open(&path).at(&path)?.take(size)));
        };
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            empty => empty.insert(stream.cursor()?),
        };
        cursor.go_to(offset).at(&self.tree.path)?;
        Ok(Box::new(io::Read::take(cursor, size)))
    }

    pub(crate) fn read(&mut self, name: &str, max_bytes: u64) -> Result<Vec<u8>> {
        if self.tree.size(name).is_some_and(|size| size > max_bytes) {
            return Err(ArchiveError::Unusable(format!(
                "{name:?} is larger than {max_bytes} bytes"
            )));
        }
        let (tree, mut bytes) = (self.tree, Vec::new());
        self.open(name)?.read_to_end(&mut bytes).at(&tree.path)?;
        Ok(bytes)
    }
}
