//! Stores pushed blobs in object storage, and redirects downloads there.

use futures::future::OptionFuture;
use metadata::ids::NodeId;
use oci::{Digest, RepositoryName};
use replication::Copies;
use storage::error::BlobError;

use crate::append::keep;
use crate::error::{RegistryError, not_copied, not_stored};
use crate::sessions::{Receiving, Session, Stored, Writer};
use crate::upload_owner::lasts;
use crate::{Caller, Registry, Result};

impl Registry {
    pub(crate) fn goes_to_bucket(&self, repository: &RepositoryName) -> Result<bool> {
        Ok(self
            .replication
            .objects_for(repository)
            .map_err(not_copied)?
            .is_some())
    }

    /// Streams an upload to the bucket, and slows the client down to the bucket's speed. Otherwise the client would
    /// wait a long time for a response after sending its last byte.
    pub(crate) async fn stream_to_bucket(&self, session: &Session, receiving: &mut Receiving) {
        let Some(objects) = self.replication.objects() else {
            return;
        };
        let mut upload = session.object.lock().await;
        if receiving.spread.is_some() {
            *upload = None;
        } else if let Some(upload) = &mut *upload {
            // If the bucket hangs, stop waiting for it, so that the client can keep sending. If the outage continues,
            // the upload fails after its last byte.
            let outage = async {
                while !self.is_bucket_failing() {
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                biased;
                () = upload.keep_up(receiving.staged.len_bytes()) => {}
                () = outage => {}
            }
        } else if self.goes_to_bucket(&session.repository).unwrap_or(false) {
            *upload = objects
                .clone()
                .follow(&receiving.staged, session.ticket(), &self.shutdown);
        }
    }

    /// Commits the received blob to this node's disk. The local copy is the source of the upload to the bucket, and
    /// remains as a cached copy afterwards.
    pub(crate) async fn store_for_bucket(
        &self,
        session: &Session,
        writer: &mut Writer,
        digest: &Digest,
    ) -> Result<()> {
        let Writer::Receiving(Receiving {
            staged, algorithm, ..
        }) = std::mem::replace(writer, Writer::Idle)
        else {
            return Err(RegistryError::UploadUnknown);
        };
        match self.blobs.commit(staged, digest, session.ticket()).await {
            Ok(stat) => {
                self.list_damaged(digest, false).await;
                *writer = Writer::Stored(Stored {
                    digest: *digest,
                    size_bytes: stat.size_bytes,
                    spread: None,
                });
                Ok(())
            }
            Err((error, staged)) => {
                if let Some(staged) = staged {
                    *writer = Writer::Receiving(Receiving::new(staged, algorithm));
                }
                Err(keep(session, writer, error))
            }
        }
    }

    /// Writes the blob to the bucket. If the bucket keeps failing, this function gives up early, because a large write
    /// would take minutes to time out.
    pub(crate) async fn copy_to_bucket(
        &self,
        session: &Session,
        digest: &Digest,
    ) -> Result<Copies> {
        tokio::select! {
            biased;
            copies = self.write_object(session, digest) => copies,
            () = lasts(|| self.is_bucket_failing()) => Err(RegistryError::BucketUnavailable),
        }
    }

    async fn write_object(&self, session: &Session, digest: &Digest) -> Result<Copies> {
        let blob = self
            .blobs
            .open(digest)
            .await
            .and_then(|blob| blob.ok_or(BlobError::Gone))
            .map_err(not_stored)?;
        let objects = self
            .replication
            .objects()
            .ok_or(RegistryError::BucketUnavailable)?;
        let streamed = session
            .object
            .lock()
            .await
            .take()
            .map(|upload| upload.finish(&blob));
        if OptionFuture::from(streamed).await != Some(true) {
            objects
                .put(&blob, session.ticket())
                .await
                .map_err(|error| {
                    tracing::warn!(%digest, %error, "failed to write to the bucket");
                    RegistryError::BucketUnavailable
                })?;
        }
        self.replication.clear_suspicion(NodeId::BUCKET, digest);
        Ok(Copies {
            holders: vec![NodeId::BUCKET],
            ..Copies::default()
        })
    }

    /// Returns a presigned bucket URL to redirect a download to, if one is available. A blob that is cached on this
    /// node is never redirected, so that it can be pulled even while the bucket is down.
    ///
    /// # Errors
    /// Returns the same errors as [`Registry::open_blob`].
    pub async fn blob_redirect(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<String>> {
        let Some(objects) = self.replication.objects() else {
            return Ok(None);
        };
        // Check the local cache before signing a URL. With workload identity, each signature costs a request to the
        // cloud provider.
        if matches!(self.blobs.stat(digest).await, Ok(Some(_))) {
            return Ok(None);
        }
        let Some(url) = objects.url(digest).await else {
            return Ok(None);
        };
        self.read_blob(caller, |view| self.linked(view, repository, digest))
            .await?;
        Ok(Some(url))
    }
}
