//! Copies one blob.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oci::Descriptor;

use super::{Copier, Pair, lacking};
use crate::remote::Throttle;
use crate::streams::{paced, skipping};
use registry::content::{ContentError, Result};

/// The maximum number of times that an upload is resumed without making progress. After that, the copy fails, and the
/// sync rule's next retry resumes the upload.
const RESUMES_MAX: u32 = 8;
const RESUME_DELAY: Duration = Duration::from_millis(500);

impl Copier<'_> {
    pub(super) async fn blob(
        &self,
        pair: &Pair,
        blob: &Descriptor,
        is_required: bool,
    ) -> Result<()> {
        let _turn = self.turns.take(blob.digest).await;
        let (mut throttle, mut reached, mut resumes) = (Throttle::default(), 0, 0);
        loop {
            let before = reached;
            match self.send_blob(pair, blob, is_required, &mut reached).await {
                Ok(()) => return Ok(()),
                Err(ContentError::Unavailable(_))
                    if self.destination.has_upload(&pair.to, &blob.digest)
                        && resumes < RESUMES_MAX =>
                {
                    resumes = if reached > before { 1 } else { resumes + 1 };
                    tokio::time::sleep(RESUME_DELAY * resumes).await;
                }
                // Retry rate-limited uploads here. The HTTP client cannot retry them, because the request body is a
                // stream.
                Err(error) => throttle.wait(error).await?,
            }
        }
    }

    /// Makes one attempt to copy a blob. Updates `reached`, the highest offset from which the upload has been resumed.
    async fn send_blob(
        &self,
        pair: &Pair,
        blob: &Descriptor,
        is_required: bool,
        reached: &mut u64,
    ) -> Result<()> {
        let sibling = match (self.placed.get(&blob.digest), &self.sibling) {
            _ if self.only_compares => None,
            // Look for a mount source only for required blobs. A repository can reference a foreign layer without
            // storing it.
            (None, Some(find)) if is_required => find(pair, &blob.digest)?,
            (placed, _) => placed,
        };
        if self
            .destination
            .claim_blob(&pair.to, &blob.digest, sibling.as_ref())
            .await?
        {
            return Ok(());
        }
        let bytes = match self.source_of(pair).blob(&pair.from, &blob.digest).await {
            Err(ContentError::NotFound(_)) if !is_required => return Ok(()),
            Ok(_) if self.only_compares => {
                return Err(lacking(format_args!("the blob {}", blob.digest)));
            }
            bytes => bytes?,
        };
        let offset = self
            .destination
            .uploaded_bytes(&pair.to, &blob.digest)
            .await?;
        *reached = offset.max(*reached);
        let rest = if offset > 0 {
            skipping(bytes, offset)
        } else {
            bytes
        };
        self.destination
            .put_blob(&pair.to, blob, paced(rest, self.pacer.clone()))
            .await?;
        self.bytes.fetch_add(blob.size_bytes, Ordering::Relaxed);
        self.placed.insert(blob.digest, pair.to.clone());
        Ok(())
    }
}
