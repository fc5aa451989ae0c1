//! Reading what a backup consists of, checked as it is read.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::pin::Pin;

use futures::TryStreamExt as _;
use oci::Hasher;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};
use tokio_util::io::StreamReader;

use super::layout::{self, Entry, FileSummary};
use super::place::Place;
use crate::client::CommandError;
use crate::progress::Progress;

/// The longest line of a list of blobs.
const LINE_MAX: usize = 256;

/// The blobs of a backup, ascending, read as they are needed.
pub(super) struct Entries {
    lines: Pin<Box<dyn AsyncBufRead>>,
    path: String,
    last: Option<Entry>,
}

impl Entries {
    /// Begins to read.
    pub(super) async fn open(place: &Place, id: &str) -> Result<Entries, CommandError> {
        let path = layout::list_path(id);
        let Some(bytes) = place.read_slowly(&path).await? else {
            return Err(CommandError::Refused(format!("{path} is missing")));
        };
        let bytes = bytes.map_err(|error| std::io::Error::other(error.to_string()));
        Ok(Entries {
            lines: Box::pin(StreamReader::new(bytes)),
            path,
            last: None,
        })
    }

    /// The next blob.
    pub(super) async fn next(&mut self) -> Result<Option<Entry>, CommandError> {
        let mut line = Vec::new();
        loop {
            let read = self.lines.fill_buf().await;
            let buffered = read.map_err(|error| CommandError::Refused(error.to_string()))?;
            let end = buffered.iter().position(|byte| *byte == b'\n');
            let taken = end.map_or(buffered.len(), |end| end + 1);
            let is_end = taken == 0;
            line.extend_from_slice(&buffered[..taken]);
            self.lines.consume(taken);
            if is_end && line.is_empty() {
                return Ok(None);
            }
            if is_end || line.len() > LINE_MAX {
                return Err(self.damaged());
            }
            if end.is_some() {
                break;
            }
        }
        let line = std::str::from_utf8(&line).ok();
        let entry = line.and_then(|line| Entry::parse(line.trim_end()));
        let is_next = |entry: &Entry| self.last.is_none_or(|last| last.digest < entry.digest);
        let entry = entry.filter(is_next).ok_or_else(|| self.damaged())?;
        self.last = Some(entry);
        Ok(Some(entry))
    }

    /// Up to `limit` of the next blobs; none at the end.
    pub(super) async fn batch(&mut self, limit: usize) -> Result<Vec<Entry>, CommandError> {
        let mut batch = Vec::new();
        while batch.len() < limit {
            match self.next().await? {
                Some(entry) => batch.push(entry),
                None => break,
            }
        }
        Ok(batch)
    }

    fn damaged(&self) -> CommandError {
        CommandError::Refused(format!("{} is not a sorted list of blobs", self.path))
    }
}

/// The blobs that are at the place, looked up folder by folder: the list is sorted, so each is looked at once.
#[derive(Default)]
pub(super) struct Present {
    folder: String,
    sizes: BTreeMap<String, u64>,
}

impl Present {
    /// A blob of another size does not count.
    pub(super) async fn contains(
        &mut self,
        place: &Place,
        entry: &Entry,
    ) -> Result<bool, CommandError> {
        Ok(self.size(place, entry).await? == Some(entry.size_bytes))
    }

    /// As the listing has it.
    pub(super) async fn size(
        &mut self,
        place: &Place,
        entry: &Entry,
    ) -> Result<Option<u64>, CommandError> {
        let folder = layout::blob_folder(&entry.digest);
        if folder != self.folder {
            self.sizes = place.sizes(&folder).await?;
            self.folder = folder;
        }
        Ok(self.sizes.get(&layout::blob_name(&entry.digest)).copied())
    }
}

/// Counts and hashes what goes by.
#[derive(Clone, Default)]
pub(super) struct Measured {
    bytes: u64,
    hash: Sha256,
}

impl Measured {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.hash.update(bytes);
    }

    pub(super) fn summary(self) -> FileSummary {
        let mut sha256 = String::new();
        for byte in self.hash.finalize() {
            // Writing to a string does not fail.
            let _ = write!(sha256, "{byte:02x}");
        }
        FileSummary {
            bytes: self.bytes,
            sha256,
        }
    }
}

/// What is wrong with a file of a backup, in words; `None`: nothing.
pub(super) async fn file_problem(
    place: &Place,
    path: &str,
    expected: &FileSummary,
) -> Result<Option<String>, CommandError> {
    match read_file(place, path, expected).await {
        Ok(problem) => Ok(problem),
        Err(error) => Ok(Some(format!("{path}: {}", place.blame_object(error)?))),
    }
}

async fn read_file(
    place: &Place,
    path: &str,
    expected: &FileSummary,
) -> Result<Option<String>, CommandError> {
    let Some((_, mut bytes)) = place.read(path).await? else {
        return Ok(Some(format!("{path} is missing")));
    };
    let mut measured = Measured::default();
    while let Some(piece) = bytes.try_next().await? {
        measured.add(&piece);
    }
    let found = measured.summary();
    Ok(match found == *expected {
        true => None,
        false if found.bytes != expected.bytes => Some(format!(
            "{path} has {} bytes instead of {}",
            found.bytes, expected.bytes
        )),
        false => Some(format!("{path} does not match its checksum")),
    })
}

/// What is wrong with a blob, in words; `None`: nothing.
pub(super) async fn blob_problem(
    place: &Place,
    entry: &Entry,
    progress: &Progress,
) -> Result<Option<String>, CommandError> {
    match read_blob(place, entry, progress).await {
        Ok(problem) => Ok(problem),
        Err(error) => {
            let reason = place.blame_object(error)?;
            Ok(Some(format!("blob {}: {reason}", entry.digest)))
        }
    }
}

async fn read_blob(
    place: &Place,
    entry: &Entry,
    progress: &Progress,
) -> Result<Option<String>, CommandError> {
    let digest = entry.digest;
    let Some((size_bytes, mut bytes)) = place.read(&layout::blob_path(&digest)).await? else {
        return Ok(Some(format!("blob {digest} is missing")));
    };
    if size_bytes != entry.size_bytes {
        return Ok(Some(format!(
            "blob {digest} has {size_bytes} bytes instead of {}",
            entry.size_bytes
        )));
    }
    let mut hasher = Hasher::new(digest.algorithm());
    while let Some(piece) = bytes.try_next().await? {
        hasher.update(&piece);
        progress.add_bytes(piece.len() as u64);
    }
    Ok(match hasher.finish() {
        found if found == digest => None,
        found => Some(format!(
            "blob {digest} does not match its digest: computed {found}"
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::super::layout::tests::entry;
    use super::*;

    async fn read(text: &str) -> Result<Vec<Entry>, CommandError> {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let mut writer = place.writer(&layout::list_path("b"), 0);
        writer.write(text.as_bytes()).await.unwrap();
        writer.finish().await.unwrap();
        Entries::open(&place, "b").await.unwrap().batch(9999).await
    }

    #[tokio::test]
    async fn a_list_comes_back_and_nothing_else_is_one() {
        let mut entries: Vec<Entry> = (0..2000).map(|n| entry(&n.to_string())).collect();
        entries.sort();
        let text: String = entries.iter().map(Entry::line).collect();
        assert_eq!(read(&text).await.unwrap(), entries);
        assert_eq!(read("").await.unwrap(), []);
        let (first, second) = (entries[0].line(), entries[1].line());
        for bad in [
            format!("{second}{first}"),
            format!("{first}{first}"),
            format!("{first}\n"),
            first[..first.len() - 1].to_owned(),
            "x".repeat(LINE_MAX * 3),
        ] {
            assert!(read(&bad).await.is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn what_is_wrong_with_a_blob_is_said_in_words() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let (entry, progress) = (entry("content"), Progress::new("read", 1));
        let path = directory.path().join(layout::blob_path(&entry.digest));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        for (bytes, words) in [
            (None, Some("is missing")),
            (Some("content"), None),
            (Some("conten"), Some("has 6 bytes instead of 7")),
            (Some("Content"), Some("does not match its digest")),
        ] {
            if let Some(bytes) = bytes {
                std::fs::write(&path, bytes).unwrap();
            }
            let problem = blob_problem(&place, &entry, &progress).await.unwrap();
            match words {
                Some(words) => assert!(problem.unwrap().contains(words)),
                None => assert_eq!(problem, None),
            }
        }
        // Reading it fails at once, as with a bad sector.
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("/proc/self/mem", &path).unwrap();
        let empty = Entry {
            size_bytes: 0,
            ..entry
        };
        let problem = blob_problem(&place, &empty, &progress).await.unwrap();
        assert!(problem.unwrap().contains("cannot read"));
    }
}
