//! Serves an upstream's blob, either from the cluster's storage or from the download that is filling the cache.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use oci::{Digest, RangeSet};
use registry::{BlobInfo, Caller, Client, Download, RegistryError, Seen};

use super::{Blob, Cache, Target};
use registry::content::{ByteStream, ContentError};

/// The body of the response to a GET request for a blob.
#[allow(
    clippy::large_enum_variant,
    reason = "each request creates one value and moves it once"
)]
pub enum Content {
    /// The blob is already stored in the cluster.
    Cached(Download),
    /// The whole blob, streamed from the upstream, with its size if the upstream announced it.
    Arriving(Option<u64>, ByteStream),
    /// A part of the blob, streamed from the upstream: the byte range, the blob's total size and the content.
    ArrivingPart(Range<u64>, u64, ByteStream),
}

/// The result of a HEAD request for a blob.
pub enum Presence {
    /// The blob is already stored in the cluster.
    Cached(Seen<BlobInfo>),
    /// Only the upstream has the blob. Holds its size, if the upstream reported it.
    Upstream(Option<u64>),
}

/// An error from a pull through the cache.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The error occurred in this cluster.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The error occurred while fetching from the upstream registry.
    #[error(transparent)]
    Upstream(#[from] ContentError),
}

/// A client's GET of a blob.
pub struct BlobRequest<'a> {
    /// The digest of the requested blob.
    pub digest: &'a Digest,
    /// The client's properties, which determine whether the request is redirected.
    pub client: &'a Client<'a>,
    /// A function that returns the requested ranges, given the blob's size. It is `None` if the request has no `Range`
    /// header.
    pub ranges: Option<&'a (dyn Fn(u64) -> RangeSet + Sync)>,
    /// The timeout for reading the blob from the cluster. It starts after the fetch from the upstream has finished.
    pub timeout: Duration,
}

fn is_absent(error: &RegistryError) -> bool {
    matches!(
        error,
        RegistryError::RepositoryUnknown
            | RegistryError::BlobUnknown(_)
            | RegistryError::BlobLost(_)
            | RegistryError::BlobUnfilled(_)
    )
}

impl Cache {
    /// Serves a blob from the cache, or from the upstream if the cached copy is missing, lost or corrupt.
    pub async fn download(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        request: BlobRequest<'_>,
    ) -> Result<Content, PullError> {
        let (registry, digest) = (&self.local.registry, request.digest);
        if !registry.knows_damage(digest).await {
            match registry
                .download(caller, &target.local, digest, request.client)
                .await
            {
                Err(error) if is_absent(&error) || registry.is_unreadable(digest).await? => {}
                found => return Ok(Content::Cached(found?)),
            }
        }
        let mut waits = false;
        let revision = loop {
            let (size_bytes, bytes) = match self.blob(target, digest, waits).await? {
                Blob::Stored(revision) => break revision,
                Blob::Arriving(size_bytes, bytes) => (size_bytes, bytes),
            };
            let Some(ranges) = request.ranges.filter(|_| !waits) else {
                return Ok(Content::Arriving(size_bytes, bytes));
            };
            if let Some(size_bytes) = size_bytes
                && let RangeSet::Parts(parts) = ranges(size_bytes)
                && let [part] = &parts[..]
            {
                let range = part.start..part.end_inclusive + 1;
                let bytes = self
                    .blob_range(target, digest, range.clone(), bytes)
                    .await?;
                return Ok(Content::ArrivingPart(range, size_bytes, bytes));
            }
            // A running download cannot serve multiple ranges, or a range of a blob of unknown size. Wait until the
            // blob is stored.
            waits = true;
        };
        let caller = Caller {
            min_revision: Some(revision),
            deadline: runtime::now() + request.timeout,
            ..caller.clone()
        };
        let found = registry.download(&caller, &target.local, digest, request.client);
        Ok(Content::Cached(found.await?))
    }

    /// Checks whether a blob exists in the cache or upstream, without downloading it.
    pub async fn presence(
        &self,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<Presence, PullError> {
        match self
            .local
            .registry
            .blob_info(caller, &target.local, digest)
            .await
        {
            Err(error) if is_absent(&error) => {
                Ok(Presence::Upstream(self.blob_size(target, digest).await?))
            }
            found => Ok(Presence::Cached(found?)),
        }
    }
}
