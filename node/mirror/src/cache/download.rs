//! Where the bytes of a blob of an upstream come from: the cluster, or the download that fills the cache.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use oci::{Digest, RangeSet};
use registry::{BlobInfo, Caller, Client, Download, RegistryError, Seen};

use super::{Blob, Cache, Target};
use crate::{ByteStream, MirrorError};

/// Where a blob is.
#[allow(clippy::large_enum_variant, reason = "one per request, moved once")]
pub enum Content {
    /// The cluster has it.
    Cached(Download),
    /// All of it, with its size if the upstream has announced that.
    Arriving(Option<u64>, ByteStream),
    /// These bytes of a blob of this size.
    ArrivingPart(Range<u64>, u64, ByteStream),
}

/// What a HEAD finds.
pub enum Presence {
    /// The cluster has it.
    Cached(Seen<BlobInfo>),
    /// The upstream has it, and perhaps says its size.
    Upstream(Option<u64>),
}

/// Who failed to serve a pull.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// This cluster.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The upstream.
    #[error(transparent)]
    Upstream(#[from] MirrorError),
}

/// A client's GET of a blob.
pub struct BlobRequest<'a> {
    /// Of the blob.
    pub digest: &'a Digest,
    /// Decides about redirects.
    pub client: &'a Client<'a>,
    /// The wanted ranges of a blob of a given size. `None` without a `Range` header.
    pub ranges: Option<&'a (dyn Fn(u64) -> RangeSet + Sync)>,
    /// For the cluster's part, after the wait for the upstream.
    pub timeout: Duration,
}

fn is_absent(error: &RegistryError) -> bool {
    matches!(
        error,
        RegistryError::RepositoryUnknown
            | RegistryError::BlobUnknown(_)
            | RegistryError::BlobLost(_)
    )
}

impl Cache {
    /// A blob that is lost or damaged here is fetched again.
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
            // Several ranges, or one that needs the size, are served from the stored blob.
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

    /// Fetches nothing.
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
