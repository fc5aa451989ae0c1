//! Where backups are kept: a directory, or a bucket of an S3-compatible store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use input::cloud::directory_of;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, GetResultPayload, MultipartUpload, ObjectStore, ObjectStoreExt as _};
use objects::{Client, Failure, Profile, describe};
use tokio_util::io::ReaderStream;

use super::owner::Owner;
use crate::client::CommandError;

/// Bytes of one read of a file.
const READ_BYTES: usize = 1 << 20;
/// Bytes of one request for a part of an object.
const PIECE_BYTES: u64 = 1 << 20;
/// Parts of a large object; S3 takes none below 5 MiB, and no more than 10,000.
const PART_BYTES: usize = 8 << 20;
const PARTS_MAX: u64 = 9_000;

/// Bytes as they come.
pub(super) type ByteStream = BoxStream<'static, Result<Bytes, CommandError>>;

/// A place that is open.
#[derive(Clone)]
pub(super) struct Place {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// As the operator named it.
    name: Arc<str>,
    /// `None` for a directory.
    client: Option<Client>,
    owner: Option<Owner>,
}

impl Place {
    /// Opens a place to write to; a directory is made where there is none.
    pub(super) async fn create(url: &str) -> Result<Place, CommandError> {
        if let Some(directory) = directory_of(url) {
            let failed = |error: std::io::Error| {
                let hint = permission_hint(directory, &error);
                CommandError::Refused(format!("{directory}: {error}{hint}"))
            };
            tokio::fs::create_dir_all(directory).await.map_err(failed)?;
        }
        Place::open(url)
    }

    /// Opens a place that is there. Whether a store answers is seen with the first use.
    pub(super) fn open(url: &str) -> Result<Place, CommandError> {
        let shown = input::without_logins(url);
        let failed = |error: Error| CommandError::Refused(format!("{shown}: {}", describe(&error)));
        let (store, client): (Arc<dyn ObjectStore>, _) = match directory_of(url) {
            Some(directory) => {
                std::fs::metadata(directory)
                    .map_err(|error| CommandError::Refused(format!("{url}: {error}")))?;
                let store = LocalFileSystem::new_with_prefix(directory).map_err(failed)?;
                let store = store.with_fsync(true).with_automatic_cleanup(true);
                (Arc::new(store), None)
            }
            None => {
                let client = Client::open(&options(url)?).map_err(failed)?;
                (client.objects.clone(), Some(client))
            }
        };
        Ok(Place {
            store,
            prefix: client
                .as_ref()
                .map(|client| client.root.clone())
                .unwrap_or_default(),
            name: url.into(),
            client,
            owner: directory_of(url).and_then(|directory| Owner::of(directory.as_ref())),
        })
    }

    /// Begins an object of about `size_bytes`, which appears when it is whole.
    pub(super) fn writer(&self, path: &str, size_bytes: u64) -> Writer {
        let part_bytes = usize::try_from(size_bytes / PARTS_MAX).unwrap_or(usize::MAX);
        Writer {
            place: self.clone(),
            path: self.path(path),
            part_bytes: PART_BYTES.max(part_bytes),
            buffer: BytesMut::new(),
            upload: None,
        }
    }

    /// The size and the bytes of an object; `None` when there is none.
    pub(super) async fn read(&self, path: &str) -> Result<Option<(u64, ByteStream)>, CommandError> {
        if let Some(client) = &self.client {
            let place = self.clone();
            let failed = move |error| place.failed("read", &error);
            return match Box::pin(client.read(&self.path(path), 0)).await {
                Ok(found) => Ok(Some((found.meta.size, found.bytes.map_err(failed).boxed()))),
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(failed(error)),
            };
        }
        let found = match self.store.get(&self.path(path)).await {
            Ok(found) => found,
            Err(Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(self.failed("read", &error)),
        };
        let place = self.clone();
        let size_bytes = found.meta.size;
        let failed = move |error| place.failed("read", &error);
        let bytes = match found.payload {
            // `bytes()` reads only the file's reported size. Empty files take the other path, so that a read error is
            // still noticed.
            _ if (1..=PIECE_BYTES).contains(&size_bytes) => {
                found.bytes().into_stream().map_err(failed).boxed()
            }
            // As a stream it would come in pieces of 8 KiB.
            GetResultPayload::File(file, path) => {
                let file = tokio::fs::File::from_std(file);
                let bytes = ReaderStream::with_capacity(file, READ_BYTES);
                let unreadable = move |source| Error::Generic {
                    store: "directory",
                    source: format!("{}: {source}", path.display()).into(),
                };
                bytes.map_err(unreadable).map_err(failed).boxed()
            }
            GetResultPayload::Stream(bytes) => bytes.map_err(failed).boxed(),
        };
        Ok(Some((size_bytes, bytes)))
    }

    /// `None` when there is no such object.
    pub(super) async fn size(&self, path: &str) -> Result<Option<u64>, CommandError> {
        match self.store.head(&self.path(path)).await {
            Ok(found) => Ok(Some(found.size)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", &error)),
        }
    }

    /// The bytes of an object that is read for hours, while something is done with what it says: a request for each piece, as
    /// stores end connections that stand still. `None` when there is none.
    pub(super) async fn read_slowly(&self, path: &str) -> Result<Option<ByteStream>, CommandError> {
        let (location, Some(size_bytes)) = (self.path(path), self.size(path).await?) else {
            return Ok(None);
        };
        let place = self.clone();
        let pieces = futures::stream::try_unfold(0, move |from| {
            let (place, location) = (place.clone(), location.clone());
            async move {
                let to = size_bytes.min(from + PIECE_BYTES);
                if from == to {
                    return Ok(None);
                }
                let piece = place.store.get_range(&location, from..to).await;
                let piece = piece.map_err(|error| place.failed("read", &error))?;
                Ok(Some((piece, to)))
            }
        });
        Ok(Some(pieces.boxed()))
    }

    /// What a failure to read one object says of that object, in words.
    ///
    /// # Errors
    /// The object store itself failed, which may pass.
    pub(super) fn blame_object(&self, error: CommandError) -> Result<String, CommandError> {
        if self.client.is_none() || matches!(error, CommandError::Unreadable(_)) {
            Ok(error.to_string())
        } else {
            Err(error)
        }
    }

    /// A small object, as a whole.
    pub(super) async fn read_small(
        &self,
        path: &str,
        max_bytes: u64,
    ) -> Result<Option<Vec<u8>>, CommandError> {
        let Some((size_bytes, mut bytes)) = self.read(path).await? else {
            return Ok(None);
        };
        if size_bytes > max_bytes {
            let name = &self.name;
            return Err(CommandError::Refused(format!(
                "{name}: {path} is too large: {size_bytes} bytes, limit {max_bytes}"
            )));
        }
        let mut whole = Vec::new();
        while let Some(piece) = bytes.try_next().await? {
            whole.extend_from_slice(&piece);
        }
        Ok(Some(whole))
    }

    /// The objects right below a folder, with their sizes.
    pub(super) async fn sizes(&self, folder: &str) -> Result<BTreeMap<String, u64>, CommandError> {
        let mut listed = self.store.list(Some(&self.path(folder)));
        let mut sizes = BTreeMap::new();
        while let Some(object) = listed.next().await {
            match object {
                Ok(object) => {
                    let name = object.location.filename().unwrap_or_default();
                    sizes.insert(name.to_owned(), object.size);
                }
                // Removed meanwhile, or never there.
                Err(Error::NotFound { .. }) if self.client.is_none() => {}
                Err(error) => return Err(self.failed("list", &error)),
            }
        }
        Ok(sizes)
    }

    /// Like [`Self::folders`], but in a bucket only those with objects.
    /// With versioning, MinIO still lists a folder whose objects are all deleted.
    pub(super) async fn live_folders(&self, folder: &str) -> Result<Vec<String>, CommandError> {
        if self.client.is_none() {
            return self.folders(folder).await;
        }
        let root = self.path(folder);
        let ids = self.store.list(Some(&root)).try_filter_map(|object| {
            let parts = Vec::from_iter(object.location.prefix_match(&root).into_iter().flatten());
            let id = (parts.len() > 1).then(|| parts[0].as_ref().to_owned());
            futures::future::ok(id)
        });
        let ids = ids.try_collect::<BTreeSet<_>>().await;
        Ok(Vec::from_iter(
            ids.map_err(|error| self.failed("list", &error))?,
        ))
    }

    /// The folders right below a folder, ascending.
    pub(super) async fn folders(&self, folder: &str) -> Result<Vec<String>, CommandError> {
        let folder = self.path(folder);
        let listed = match self.store.list_with_delimiter(Some(&folder)).await {
            Ok(listed) => listed,
            Err(Error::NotFound { .. }) if self.client.is_none() => return Ok(Vec::new()),
            Err(error) => return Err(self.failed("list", &error)),
        };
        let folders = listed.common_prefixes.iter();
        let mut names: Vec<String> = folders
            .filter_map(|path| path.filename().map(str::to_owned))
            .collect();
        names.sort();
        Ok(names)
    }

    /// Removes objects. Those that are not there are fine.
    pub(super) async fn remove(&self, paths: &[String]) -> Result<(), CommandError> {
        let paths: Vec<_> = paths.iter().map(|path| Ok(self.path(path))).collect();
        let paths = futures::stream::iter(paths).boxed();
        let mut removed = self.store.delete_stream(paths);
        while let Some(removed) = removed.next().await {
            match removed {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete from", &error)),
            }
        }
        Ok(())
    }

    fn path(&self, path: &str) -> Path {
        let prefix = self.prefix.clone();
        path.split('/').fold(prefix, |path, part| path.join(part))
    }

    fn for_owner(
        &self,
        action: fn(&Owner, &str) -> std::io::Result<()>,
        path: &Path,
    ) -> Result<(), CommandError> {
        let done = self
            .owner
            .iter()
            .try_for_each(|owner| action(owner, path.as_ref()));
        done.map_err(|error| {
            CommandError::Refused(format!("cannot write to {}: {path}: {error}", self.name))
        })
    }

    fn failed(&self, action: &str, error: &Error) -> CommandError {
        let hint = directory_of(&self.name).map(|directory| permission_hint(directory, error));
        let is_full = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded]
            .iter()
            .any(|kind| has_kind(error, *kind));
        let (name, hint) = (&self.name, hint.unwrap_or_default());
        let message = format!("cannot {action} {name}: {}{hint}", describe(error));
        match Failure::of(error) {
            _ if is_full || objects::is_full(error) => CommandError::Full(message),
            Failure::Unreadable => CommandError::Unreadable(message),
            Failure::Denied => CommandError::Denied(message),
            _ => CommandError::Refused(message),
        }
    }
}

/// An object on its way.
pub(super) struct Writer {
    place: Place,
    path: Path,
    part_bytes: usize,
    buffer: BytesMut,
    /// Begun when the bytes outgrow one part.
    upload: Option<Box<dyn MultipartUpload>>,
}

impl Writer {
    /// Adds bytes.
    pub(super) async fn write(&mut self, mut bytes: &[u8]) -> Result<(), CommandError> {
        while !bytes.is_empty() {
            let taken = bytes.len().min(self.part_bytes - self.buffer.len());
            self.buffer.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
            if self.buffer.len() == self.part_bytes {
                self.send_part().await?;
            }
        }
        Ok(())
    }

    /// Makes the object appear, durably.
    pub(super) async fn finish(mut self) -> Result<(), CommandError> {
        if self.upload.is_some() {
            if !self.buffer.is_empty() {
                self.send_part().await?;
            }
            if let Some(upload) = &mut self.upload {
                let ended = upload.complete().await;
                ended.map_err(|error| self.place.failed("write to", &error))?;
            }
            return self.place.for_owner(Owner::hand_over, &self.path);
        }
        self.place.for_owner(Owner::prepare, &self.path)?;
        let bytes = self.buffer.freeze();
        let put = self.place.store.put(&self.path, bytes.into()).await;
        put.map_err(|error| self.place.failed("write to", &error))?;
        self.place.for_owner(Owner::hand_over, &self.path)
    }

    /// Gives up what was written.
    pub(super) async fn abandon(mut self) {
        if let Some(upload) = &mut self.upload {
            // What cannot be removed now is invisible, and the next copy does not mind it.
            let _ = upload.abort().await;
        }
    }

    async fn send_part(&mut self) -> Result<(), CommandError> {
        let part = self.buffer.split().freeze();
        if self.upload.is_none() {
            self.place.for_owner(Owner::prepare, &self.path)?;
            let begun = self.place.store.put_multipart(&self.path).await;
            let begun = begun.map_err(|error| self.place.failed("write to", &error))?;
            self.upload = Some(begun);
        }
        if let Some(upload) = &mut self.upload {
            let sent = upload.put_part(part.into()).await;
            sent.map_err(|error| self.place.failed("write to", &error))?;
        }
        Ok(())
    }
}

fn has_kind(error: &(dyn std::error::Error + 'static), kind: ErrorKind) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .any(|error| error.kind() == kind)
}

/// The schedule runs as the service's user, in a directory that root has often made.
fn permission_hint(directory: &str, error: &(dyn std::error::Error + 'static)) -> String {
    if !has_kind(error, ErrorKind::PermissionDenied) {
        return String::new();
    }
    format!(
        "; for scheduled backups, the directory must exist and belong to the node's user: chown -R argosy {directory}"
    )
}

fn options(url: &str) -> Result<objects::Options, CommandError> {
    if !input::cloud::is_bucket_url(url) {
        return Err(CommandError::Usage(format!(
            "{:?} is neither a directory nor s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
            // The rest may hold a login.
            url.split_once(':')
                .map_or(url.to_owned(), |(scheme, _)| format!("{scheme}:..."))
        )));
    }
    Ok(objects::Options {
        url: url.to_owned(),
        settings: Vec::new(),
        ca_file: None,
        profile: Profile::Command,
        observer: None,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn objects_of_every_length_come_back() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().join("new").to_str().unwrap())
            .await
            .unwrap();
        for length in [0, 1, PART_BYTES - 1, PART_BYTES, PART_BYTES + 1] {
            let bytes: Vec<u8> = (0..length)
                .map(|at| u8::try_from(at % 251).unwrap())
                .collect();
            let path = format!("a/b/{length}");
            let mut writer = place.writer(&path, 0);
            for piece in bytes.chunks(1 << 20) {
                writer.write(piece).await.unwrap();
            }
            writer.finish().await.unwrap();
            let found = place.read_small(&path, u64::MAX).await.unwrap().unwrap();
            assert!(found == bytes, "{length}");
            let pieces = place.read_slowly(&path).await.unwrap().unwrap();
            let pieces: Vec<Bytes> = pieces.try_collect().await.unwrap();
            assert!(pieces.concat() == bytes, "{length}");
        }
        let sizes = place.sizes("a/b").await.unwrap();
        assert_eq!(sizes.len(), 5);
        assert_eq!(sizes["1"], 1);
        assert_eq!(place.folders("a").await.unwrap(), ["b"]);
        assert_eq!(place.folders("nothing").await.unwrap(), [""; 0]);
        assert!(place.sizes("nothing").await.unwrap().is_empty());
        assert!(place.read("nothing").await.unwrap().is_none());
        assert!(place.read_slowly("nothing").await.unwrap().is_none());
    }

    #[tokio::test]
    async fn what_is_given_up_does_not_appear() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let mut writer = place.writer("a/b", 0);
        writer.write(&vec![7; PART_BYTES + 1]).await.unwrap();
        writer.abandon().await;
        assert!(place.read("a/b").await.unwrap().is_none());
    }

    #[test]
    fn only_a_denied_write_gets_the_chown_hint() {
        let failure = |kind: std::io::ErrorKind| Error::Generic {
            store: "directory",
            source: Box::new(std::io::Error::from(kind)),
        };
        let hint = permission_hint("/b", &failure(std::io::ErrorKind::PermissionDenied));
        assert!(hint.ends_with("chown -R argosy /b"), "{hint}");
        assert_eq!(
            permission_hint("/b", &failure(std::io::ErrorKind::StorageFull)),
            ""
        );
    }

    #[test]
    fn a_bucket_url_gives_the_prefix_and_a_bad_one_hides_its_secret() {
        let prefix_of = |url| Place::open(url).map(|place| place.prefix);
        assert_eq!(prefix_of("s3://bucket/a/b/").unwrap(), Path::from("a/b"));
        assert_eq!(prefix_of("s3://bucket").unwrap(), Path::default());
        for url in ["http://KEY:SECRET@a/b", "s3:/KEY:SECRET@a/b"] {
            let refused = prefix_of(url);
            assert_matches!(refused, Err(CommandError::Usage(text)) if !text.contains("SECRET"));
        }
    }
}
