//! Read-only access to the storage of Docker's registry (Distribution), in a directory or a bucket.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{GetResult, ObjectMeta, ObjectStore, ObjectStoreExt as _};
use oci::distribution::{DATABASE_MARKER, DATABASE_REFUSAL, Link, ROOT, blob_path, is_ignored};
use oci::{Digest, Reference, RepositoryName, Tag};

use crate::listing::{Lister, Listing};
use crate::unreadable::{UnreadableFiles, store_failed};
use registry::content::optional;
use registry::content::{ByteStream, Document, Source};
use registry::content::{ContentError, Result};

const MANIFEST_MAX_BYTES: u64 = 32 << 20;
const LINKS_AT_ONCE: usize = 16;

pub(crate) struct Storage {
    store: Arc<dyn ObjectStore>,
    lister: Lister,
    pub(crate) unreadable: Arc<UnreadableFiles>,
}

/// A tag or manifest revision found in the storage, from which an image is imported.
pub(crate) struct Root {
    /// The name used for this image in logs and reports.
    pub(crate) name: String,
    pub(crate) target: Result<(Option<Tag>, Digest)>,
    /// The modification time of the link file, in Unix milliseconds.
    pub(crate) unix_ms: u64,
}

fn path(below_root: &str) -> Path {
    let text = format!("{ROOT}{below_root}");
    // Prefer `Path::parse`, because `Path::from` escapes unusual characters, and files under such a directory would not
    // be found.
    Path::parse(&text).unwrap_or_else(|_| Path::from(text))
}

fn data(digest: &Digest) -> Path {
    path(&blob_path(digest))
}

impl Storage {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, lister: Lister) -> Storage {
        Storage {
            unreadable: Arc::new(UnreadableFiles::new(store.clone())),
            store,
            lister,
        }
    }

    /// Returns the subdirectories and the files in `directory`. If only this directory cannot be listed, it is recorded
    /// in `unreadable`, and counts as empty for the rest of the attempt.
    async fn list(&self, directory: &Path) -> Result<Listing> {
        if self.unreadable.is_unlisted(directory) {
            return Ok(Listing::default());
        }
        let error = match self.lister.list(directory).await {
            Ok(mut listing) => {
                for (refused, reason) in listing.refused.drain(..) {
                    if !refused.filename().is_some_and(is_ignored) {
                        self.unreadable.note_refused(refused, reason);
                    }
                }
                return Ok(listing);
            }
            Err(error) => error,
        };
        // If the top directory fails too, the whole store has an outage.
        self.lister
            .list(&path("repositories"))
            .await
            .map_err(ContentError::unavailable)?;
        self.unreadable.note_unlisted(directory, &error);
        Ok(Listing::default())
    }

    async fn directories(&self, below_root: &str) -> Result<Vec<String>> {
        let listing = self.list(&path(below_root)).await?;
        Ok(listing
            .directories
            .iter()
            .filter_map(|prefix| Some(prefix.filename()?.to_owned()))
            .collect())
    }

    /// Returns the directories whose content is unknown, each with the reason. Fails if the cause may be an outage.
    pub(crate) async fn unlisted_directories(&self) -> Result<BTreeMap<Path, String>> {
        let mut directories = self.unreadable.confirm_unlisted(&self.lister).await?;
        directories.extend(self.unreadable.refused());
        Ok(directories)
    }

    /// Returns the files at any depth below `top`.
    async fn files(&self, top: Path) -> Result<Vec<ObjectMeta>> {
        if !self.unreadable.has_unlisted_within(&top)
            && let Some(files) = self.lister.list_at_once(&top).await
        {
            return Ok(files);
        }
        // Listing each directory takes more requests, but one unreadable directory then cannot hide the others.
        let (mut pending, mut found) = (vec![top], Vec::new());
        while let Some(directory) = pending.pop() {
            let listing = self.list(&directory).await?;
            pending.extend(listing.directories);
            found.extend(listing.files);
        }
        Ok(found)
    }

    async fn read(&self, path: &Path, limit_bytes: u64) -> Result<Bytes> {
        let object = self.open(path).await?;
        if object.meta.size > limit_bytes {
            return Err(ContentError::Invalid(format!(
                "{path} is larger than {limit_bytes} bytes"
            )));
        }
        match object.bytes().await {
            Ok(bytes) => {
                self.unreadable.note_readable(path);
                Ok(bytes)
            }
            Err(error) => Err(self.unreadable.classify(path, error).await),
        }
    }

    async fn open(&self, path: &Path) -> Result<GetResult> {
        self.unreadable.check(path)?;
        match self.store.get(path).await {
            Ok(object) => Ok(object),
            Err(error) => Err(self.unreadable.classify(path, error).await),
        }
    }

    /// Returns true if the file exists. An unreadable file counts as existing, so its image is reported as skipped.
    async fn exists(&self, path: &Path) -> Result<bool> {
        if self.unreadable.check(path).is_err() {
            return Ok(true);
        }
        let Err(error) = self.store.head(path).await else {
            return Ok(true);
        };
        match self.unreadable.classify(path, error).await {
            ContentError::NotFound(_) => Ok(false),
            error if error.is_retryable() => Err(error),
            _ => Ok(true),
        }
    }

    pub(crate) async fn check_kind(&self) -> Result<()> {
        match optional(
            self.store
                .head(&Path::from(DATABASE_MARKER))
                .await
                .map_err(store_failed),
        )? {
            Some(_) => Err(ContentError::Denied(format!(
                "the storage cannot be imported: {DATABASE_REFUSAL}"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the size of all blobs in the storage, including those that no image uses.
    pub(crate) async fn total_bytes(&self) -> Result<u64> {
        let files = self
            .store
            .list(Some(&path("blobs")))
            .map_err(ContentError::unavailable);
        files
            .try_fold(0, async |total: u64, file| {
                Ok(total.saturating_add(file.size))
            })
            .await
    }

    /// Returns the configs and layers that the manifests of a repository use, with their sizes. It leaves out what the
    /// import would skip or could not copy.
    pub(crate) async fn used_blobs(
        &self,
        repository: &RepositoryName,
    ) -> Result<HashMap<Digest, u64>> {
        let roots = self.roots(repository.as_str()).await?.into_iter();
        let digests =
            HashSet::<Digest>::from_iter(roots.filter_map(|root| Some(root.target.ok()?.1)));
        let mut blobs = HashMap::new();
        for digest in digests {
            let document = self.manifest(repository, &Reference::Digest(digest)).await;
            match document.and_then(|document| document.parse()) {
                Ok(manifest) => {
                    blobs.extend(manifest.blobs().map(|blob| (blob.digest, blob.size_bytes)))
                }
                Err(error) if error.is_retryable() => return Err(error),
                Err(_) => {}
            }
        }
        Ok(blobs)
    }

    /// Returns the names of all repositories in the storage, including invalid names.
    pub(crate) async fn repository_names(&self) -> Result<Vec<String>> {
        let (mut pending, mut found) = (vec![String::new()], Vec::new());
        while let Some(name) = pending.pop() {
            for child in self.directories(&format!("repositories/{name}")).await? {
                if child == "_manifests" {
                    found.push(name.trim_end_matches('/').to_owned());
                } else if !is_ignored(&child) && name.len() <= 2 * RepositoryName::MAX_BYTES {
                    pending.push(format!("{name}{child}/"));
                }
            }
        }
        Ok(found)
    }

    /// Returns all tags and manifest revisions of a repository. Untagged revisions are included because clients may
    /// pull them by digest.
    pub(crate) async fn roots(&self, repository: &str) -> Result<Vec<Root>> {
        let manifests = path(&format!("repositories/{repository}/_manifests"));
        let roots = futures::stream::iter(self.files(manifests).await?)
            .map(|file| self.root(file))
            .buffered(LINKS_AT_ONCE)
            .try_filter_map(|root| std::future::ready(Ok(root)));
        roots.try_collect().await
    }

    async fn root(&self, file: ObjectMeta) -> Result<Option<Root>> {
        let Some(link) = Link::parse(file.location.as_ref()) else {
            return Ok(None);
        };
        let content = self.read(&file.location, Link::MAX_BYTES).await;
        let target = content
            .and_then(|content| Ok(link.read(&content)?))
            .map(|(_, tag, digest)| (tag, digest));
        let name = match (&target, link.tag) {
            (Err(error), _) if error.is_retryable() => return Err(error.clone()),
            (_, Some(tag)) => format!("{}:{tag}", link.repository),
            (Ok((_, digest)), None) => {
                if link.is_leftover(self.exists(&data(digest)).await?) {
                    return Ok(None);
                }
                format!("{}@{digest}", link.repository)
            }
            (Err(_), None) => file.location.to_string(),
        };
        let unix_ms = u64::try_from(file.last_modified.timestamp_millis()).unwrap_or(0);
        Ok(Some(Root {
            name,
            target,
            unix_ms,
        }))
    }
}

/// This source looks up manifests by digest only. Tags and referrers are found through [`Storage::roots`].
#[async_trait]
impl Source for Storage {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        Ok(self
            .repository_names()
            .await?
            .iter()
            .flat_map(|name| RepositoryName::parse(name))
            .collect())
    }

    async fn tags(&self, _: &RepositoryName) -> Result<Vec<Tag>> {
        Ok(Vec::new())
    }

    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest> {
        Ok(self.manifest(repository, reference).await?.digest)
    }

    async fn manifest(&self, _: &RepositoryName, reference: &Reference) -> Result<Document> {
        let digest = reference
            .digest()
            .ok_or_else(|| ContentError::NotFound(format!("the tag {reference}")))?;
        Document::check(
            Some(digest),
            None,
            self.read(&data(digest), MANIFEST_MAX_BYTES).await?,
        )
    }

    async fn referrers(&self, _: &RepositoryName, _: &Digest) -> Result<Vec<Digest>> {
        Ok(Vec::new())
    }

    async fn blob(&self, _: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        let (path, unreadable) = (data(digest), self.unreadable.clone());
        let chunks = self.open(&path).await?.into_stream();
        let classify = move |error| {
            let (path, unreadable) = (path.clone(), unreadable.clone());
            async move { Err(unreadable.classify(&path, error).await) }
        };
        Ok(chunks.or_else(classify).boxed())
    }
}
