//! Reads the storage of Docker's registry, in a directory or a bucket. Never writes.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use oci::{Digest, Reference, RepositoryName, Tag};

use crate::store::{ByteStream, Document, Source};
use crate::{MirrorError, Result};

const LINK_MAX_BYTES: u64 = 256;
const MANIFEST_MAX_BYTES: u64 = 32 << 20;

pub(crate) struct Storage(pub(crate) Arc<dyn ObjectStore>);

fn path(below_root: &str) -> Path {
    Path::from(format!("docker/registry/v2/{below_root}"))
}

fn data(digest: &Digest) -> Path {
    path(&format!(
        "blobs/{0}/{1:.2}/{1}/data",
        digest.algorithm(),
        digest.hex()
    ))
}

impl From<object_store::Error> for MirrorError {
    fn from(error: object_store::Error) -> MirrorError {
        match error {
            object_store::Error::NotFound { path, .. } => MirrorError::NotFound(path),
            error => MirrorError::unavailable(error),
        }
    }
}

impl Storage {
    async fn directories(&self, below_root: &str) -> Result<Vec<String>> {
        // A listing that fails must not pass for an empty one.
        let listed = self
            .0
            .list_with_delimiter(Some(&path(below_root)))
            .await
            .map_err(MirrorError::unavailable)?;
        Ok(listed
            .common_prefixes
            .iter()
            .filter_map(|prefix| Some(prefix.filename()?.to_owned()))
            .collect())
    }

    async fn read(&self, path: &Path, limit_bytes: u64) -> Result<Bytes> {
        let object = self.0.get(path).await?;
        if object.meta.size > limit_bytes {
            return Err(MirrorError::Invalid(format!(
                "{path} is larger than {limit_bytes} bytes"
            )));
        }
        Ok(object.bytes().await?)
    }

    /// Every manifest that the repository has or had, tagged or not.
    pub(crate) async fn revisions(&self, repository: &RepositoryName) -> Result<Vec<Digest>> {
        let (revisions, mut found) = (
            format!("repositories/{repository}/_manifests/revisions"),
            Vec::new(),
        );
        for algorithm in self.directories(&revisions).await? {
            let names = self
                .directories(&format!("{revisions}/{algorithm}"))
                .await?;
            found.extend(
                names
                    .iter()
                    .flat_map(|hex| Digest::parse(&format!("{algorithm}:{hex}"))),
            );
        }
        Ok(found)
    }
}

#[async_trait]
impl Source for Storage {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        let (mut pending, mut found) = (vec![String::new()], Vec::new());
        while let Some(name) = pending.pop() {
            for child in self.directories(&format!("repositories/{name}")).await? {
                if child == "_manifests" {
                    let parsed = RepositoryName::parse(name.trim_end_matches('/'));
                    found.extend(parsed.inspect_err(|error| tracing::error!(name, %error, "failed to import a repository; it is skipped")));
                } else if !child.starts_with('_') && name.len() < RepositoryName::MAX_BYTES {
                    pending.push(format!("{name}{child}/"));
                }
            }
        }
        Ok(found)
    }

    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>> {
        let names = self
            .directories(&format!("repositories/{repository}/_manifests/tags"))
            .await?;
        Ok(names.iter().flat_map(|name| Tag::parse(name)).collect())
    }

    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest> {
        let link = match reference {
            Reference::Tag(tag) => format!("tags/{tag}/current"),
            Reference::Digest(digest) => {
                format!("revisions/{}/{}", digest.algorithm(), digest.hex())
            }
        };
        let link = self
            .read(
                &path(&format!("repositories/{repository}/_manifests/{link}/link")),
                LINK_MAX_BYTES,
            )
            .await?;
        let digest = Digest::parse(String::from_utf8_lossy(&link).trim())?;
        // Its garbage collection leaves links behind.
        self.0.head(&data(&digest)).await?;
        Ok(digest)
    }

    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document> {
        let digest = self.resolve(repository, reference).await?;
        Document::check(
            Some(&digest),
            None,
            self.read(&data(&digest), MANIFEST_MAX_BYTES).await?,
        )
    }

    /// It has no index of them; they are among the revisions.
    async fn referrers(&self, _: &RepositoryName, _: &Digest) -> Result<Vec<Digest>> {
        Ok(Vec::new())
    }

    async fn blob(&self, _: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        Ok(self
            .0
            .get(&data(digest))
            .await?
            .into_stream()
            .map_err(MirrorError::unavailable)
            .boxed())
    }
}
