//! Distinguishes an unreadable file or directory from an outage of the whole store. An import skips the images that
//! need such a file or directory, but waits for the end of an outage.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;

use crate::listing::Lister;
use registry::content::{ContentError, Result};

/// A file counts as unreadable after this many failed reads at the same offset.
const FAILURES_MIN: usize = 3;
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct UnreadableFiles {
    store: Arc<dyn ObjectStore>,
    /// A small file that was read recently. Reading it again shows whether the store works.
    readable: Mutex<Option<Path>>,
    /// The error of each file that has been found unreadable.
    errors: Mutex<HashMap<Path, ContentError>>,
    /// The error of each directory that could not be listed during this attempt.
    unlisted: Mutex<BTreeMap<Path, String>>,
    /// The directories skipped for an invalid name or a link loop, each with the reason. They are not retried, because an
    /// outage causes neither.
    refused: Mutex<BTreeMap<Path, String>>,
}

impl UnreadableFiles {
    pub(crate) fn new(store: Arc<dyn ObjectStore>) -> UnreadableFiles {
        UnreadableFiles {
            store,
            readable: Mutex::default(),
            errors: Mutex::default(),
            unlisted: Mutex::default(),
            refused: Mutex::default(),
        }
    }

    pub(crate) fn note_readable(&self, path: &Path) {
        *self.readable.lock() = Some(path.clone());
    }

    pub(crate) fn count(&self) -> usize {
        self.errors.lock().len()
    }

    /// Forgets all errors. Call this before each attempt, because an outage may have caused them.
    pub(crate) fn clear(&self) {
        self.errors.lock().clear();
        self.unlisted.lock().clear();
        self.refused.lock().clear();
    }

    pub(crate) fn note_refused(&self, directory: Path, reason: &str) {
        self.refused.lock().insert(directory, reason.to_owned());
    }

    pub(crate) fn refused(&self) -> BTreeMap<Path, String> {
        self.refused.lock().clone()
    }

    pub(crate) fn note_unlisted(&self, directory: &Path, error: &std::io::Error) {
        let reason = format!("the directory cannot be read: {error}");
        self.unlisted.lock().insert(directory.clone(), reason);
    }

    pub(crate) fn is_unlisted(&self, directory: &Path) -> bool {
        self.unlisted.lock().contains_key(directory)
    }

    pub(crate) fn has_unlisted_within(&self, directory: &Path) -> bool {
        let unlisted = self.unlisted.lock();
        unlisted.keys().any(|path| path.prefix_matches(directory))
    }

    /// Returns the directories that could not be listed, each with the reason. Fails with a retryable error if one can
    /// be listed again, or if no previously read file can be read to prove that the store works. Call this at the end
    /// of an attempt.
    pub(crate) async fn confirm_unlisted(&self, lister: &Lister) -> Result<BTreeMap<Path, String>> {
        let unlisted = self.unlisted.lock().clone();
        if unlisted.is_empty() {
            return Ok(unlisted);
        }
        for _ in 0..FAILURES_MIN {
            tokio::time::sleep(PAUSE).await;
            for (directory, reason) in &unlisted {
                if lister.list(directory).await.is_ok() || !self.store_works().await {
                    return Err(ContentError::Unavailable(format!("{directory}: {reason}")));
                }
            }
        }
        Ok(unlisted)
    }

    /// Fails if the file has already been found unreadable.
    pub(crate) fn check(&self, path: &Path) -> Result<()> {
        self.errors.lock().get(path).cloned().map_or(Ok(()), Err)
    }

    /// Converts the error from reading a file. The result is retryable unless the file keeps failing while the store works.
    pub(crate) async fn classify(&self, path: &Path, error: object_store::Error) -> ContentError {
        let error = store_failed(error);
        if !error.is_retryable() {
            return error;
        }
        let message = format!("failed to read {path}: {error}");
        if !self.keeps_failing(path).await {
            return ContentError::Unavailable(message);
        }
        let error = ContentError::Invalid(message);
        self.errors.lock().insert(path.clone(), error.clone());
        error
    }

    /// Returns true if the file fails repeatedly at one offset while the store works. A read that makes progress resets
    /// the count, because an unreliable network can also interrupt the reading of a large file.
    async fn keeps_failing(&self, path: &Path) -> bool {
        let (mut offset, mut failures) = (0, 0);
        while failures < FAILURES_MIN {
            tokio::time::sleep(PAUSE).await;
            let before = offset;
            if self.read_from(path, &mut offset).await.is_ok() || !self.store_works().await {
                return false;
            }
            failures = if offset > before { 1 } else { failures + 1 };
        }
        true
    }

    async fn read_from(&self, path: &Path, offset: &mut u64) -> object_store::Result<()> {
        let options = GetOptions {
            range: (*offset > 0).then_some(GetRange::Offset(*offset)),
            ..GetOptions::default()
        };
        let mut chunks = self.store.get_opts(path, options).await?.into_stream();
        while let Some(chunk) = chunks.try_next().await? {
            *offset += chunk.len() as u64;
        }
        Ok(())
    }

    async fn store_works(&self) -> bool {
        let Some(other) = self.readable.lock().clone() else {
            return false;
        };
        async { self.store.get(&other).await?.bytes().await }
            .await
            .is_ok()
    }
}

/// Converts an error of the object store.
pub(crate) fn store_failed(error: object_store::Error) -> ContentError {
    match error {
        object_store::Error::NotFound { path, .. } => ContentError::NotFound(path),
        error => ContentError::unavailable(error),
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_file_is_unreadable_only_if_it_keeps_failing_while_another_reads() {
        let (file, other) = (Path::from("file"), Path::from("other"));
        for (readable, is_unreadable) in [
            (&[&other][..], true),
            (&[], false),
            (&[&file, &other], false),
        ] {
            let store = Arc::new(InMemory::new());
            for path in readable {
                store.put(path, "content".into()).await.unwrap();
            }
            let files = UnreadableFiles::new(store);
            files.note_readable(&other);
            let cause = object_store::Error::Generic {
                store: "test",
                source: "Input/output error".into(),
            };
            let error = files.classify(&file, cause).await;
            assert!(error.to_string().starts_with("failed to read file: "));
            assert_eq!(error.is_retryable(), !is_unreadable, "{readable:?}");
            assert_eq!(files.check(&file).is_err(), is_unreadable);
            files.clear();
            assert_eq!(files.count(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_directory_that_can_be_listed_again_is_retried_and_not_skipped() {
        let (store, other) = (Arc::new(InMemory::new()), Path::from("other"));
        store.put(&other, "content".into()).await.unwrap();
        let (files, lister) = (UnreadableFiles::new(store.clone()), Lister::Bucket(store));
        files.note_readable(&other);
        let cause = std::io::Error::other("Input/output error");
        files.note_unlisted(&Path::from("team/app"), &cause);
        assert!(files.has_unlisted_within(&Path::from("team")));
        assert!(
            files
                .confirm_unlisted(&lister)
                .await
                .unwrap_err()
                .is_retryable()
        );
        files.clear();
        assert!(files.confirm_unlisted(&lister).await.unwrap().is_empty());
    }
}
