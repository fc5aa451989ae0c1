//! Buffers a download in a temporary file, so that many clients can read it at their own pace while it is in progress.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use oci::{Digest, Hasher};
use tokio::sync::watch;

use registry::content::ByteStream;
use registry::content::{ContentError, Result};

/// The number of trailing bytes withheld from readers until the digest is verified, so that no client receives a
/// complete but corrupt blob.
const HELD_BYTES: u64 = 64 << 10;
/// The maximum number of bytes that a reader loads from the spool file at a time.
const READ_BYTES: u64 = 128 << 10;
/// A reader that waits for a later offset gets an empty chunk each time this many bytes arrive.
const REPORT_BYTES: u64 = 256 << 10;
/// The maximum number of received chunks that are written to the file in one batch.
const CHUNKS_AT_ONCE: usize = 16;

#[derive(Default)]
struct Progress {
    readable_bytes: u64,
    outcome: Option<Result<()>>,
}

/// A download buffered in an unnamed temporary file. Clones share the file, which is deleted when the last clone is
/// dropped.
#[derive(Clone)]
pub(super) struct Spool {
    file: Arc<File>,
    progress: watch::Receiver<Progress>,
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T> {
    let done = runtime::blocking(work)
        .await
        .map_err(ContentError::unavailable)?;
    done.map_err(|error| {
        ContentError::Unavailable(format!("failed to buffer a download on disk: {error}"))
    })
}

impl Spool {
    /// Returns a spool and the future that downloads `bytes` into it. If the future is dropped, readers get an error.
    pub(super) async fn new(
        directory: PathBuf,
        digest: Digest,
        bytes: ByteStream,
    ) -> Result<(Spool, impl Future<Output = Result<()>> + Send)> {
        let file = Arc::new(blocking(move || tempfile::tempfile_in(directory)).await?);
        let (sender, progress) = watch::channel(Progress::default());
        let spool = Spool {
            file: file.clone(),
            progress,
        };
        Ok((spool, async move {
            let outcome = fill(file, digest, bytes, &sender).await;
            sender.send_modify(|progress| {
                progress.readable_bytes = *outcome.as_ref().unwrap_or(&0);
                progress.outcome = Some(outcome.clone().map(drop));
            });
            outcome.map(drop)
        }))
    }

    /// Returns true if the download has failed or was cancelled.
    pub(super) fn has_failed(&self) -> bool {
        let is_over = self.progress.has_changed().is_err();
        let progress = self.progress.borrow();
        progress.outcome.as_ref().map_or(is_over, Result::is_err)
    }

    pub(super) fn read(self) -> ByteStream {
        self.read_from(0)
    }

    /// Reads from `offset` on. Until the download gets there, each step of [`REPORT_BYTES`] gives an empty chunk, which
    /// shows another node that the download is alive.
    pub(super) fn read_from(self, offset: u64) -> ByteStream {
        futures::stream::try_unfold((self, offset), |(mut spool, offset)| async move {
            let left = {
                let awaited = offset.min(spool.progress.borrow().readable_bytes + REPORT_BYTES);
                let ready = spool.progress.wait_for(|progress| {
                    progress.readable_bytes > awaited || progress.outcome.is_some()
                });
                let progress = ready
                    .await
                    .map_err(|_| ContentError::unavailable("the download was cancelled"))?;
                progress.outcome.clone().transpose()?;
                let left = progress.readable_bytes.saturating_sub(offset);
                (left > 0 || progress.outcome.is_some()).then_some(left)
            };
            let Some(left) = left else {
                return Ok(Some((Bytes::new(), (spool, offset))));
            };
            let (file, length) = (spool.file.clone(), left.min(READ_BYTES));
            if length == 0 {
                return Ok(None);
            }
            let read = blocking(move || {
                let mut buffer = vec![0; usize::try_from(length).unwrap_or_default()];
                file.read_exact_at(&mut buffer, offset)
                    .map(|()| Bytes::from(buffer))
            });
            Ok(Some((read.await?, (spool, offset + length))))
        })
        .boxed()
    }
}

async fn fill(
    file: Arc<File>,
    digest: Digest,
    bytes: ByteStream,
    progress: &watch::Sender<Progress>,
) -> Result<u64> {
    let (mut hasher, mut written) = (Hasher::new(digest.algorithm()), 0);
    let mut batches = bytes.try_ready_chunks(CHUNKS_AT_ONCE);
    while let Some(batch) = batches.try_next().await.map_err(|error| error.1)? {
        let file = file.clone();
        (hasher, written) = blocking(move || {
            for chunk in batch {
                hasher.update(&chunk);
                file.write_all_at(&chunk, written)?;
                written += chunk.len() as u64;
            }
            Ok((hasher, written))
        })
        .await?;
        progress
            .send_modify(|progress| progress.readable_bytes = written.saturating_sub(HELD_BYTES));
    }
    verify(hasher, &digest).map(|()| written)
}

fn verify(hasher: Hasher, digest: &Digest) -> Result<()> {
    if hasher.finish() != *digest {
        return Err(ContentError::Invalid(format!(
            "the upstream's blob {digest} does not match its digest"
        )));
    }
    Ok(())
}

/// Verifies a stream against `digest` without buffering it on disk. The last chunk is withheld until the digest is
/// verified.
pub(super) fn verified(digest: Digest, bytes: ByteStream) -> ByteStream {
    let state = Some((bytes, Hasher::new(digest.algorithm()), Bytes::new()));
    let chunks = futures::stream::try_unfold(state, move |state| async move {
        let Some((mut bytes, mut hasher, held)) = state else {
            return Ok(None);
        };
        let Some(chunk) = bytes.try_next().await? else {
            return verify(hasher, &digest).map(|()| Some((held, None)));
        };
        hasher.update(&chunk);
        Ok(Some((held, Some((bytes, hasher, chunk)))))
    });
    chunks
        .try_filter(|chunk| std::future::ready(!chunk.is_empty()))
        .boxed()
}

#[cfg(test)]
mod tests {
    use oci::Algorithm;

    use super::*;

    #[tokio::test]
    async fn it_has_failed_whenever_a_reader_would_get_an_error() {
        let mut hasher = Hasher::new(Algorithm::Sha256);
        hasher.update(b"right");
        let digest = hasher.finish();
        for (body, is_cancelled, fails) in [
            ("right", false, false),
            ("wrong", false, true),
            ("right", true, true),
        ] {
            let bytes = futures::stream::iter([Ok(Bytes::from(body))]).boxed();
            let made = Spool::new(std::env::temp_dir(), digest, bytes).await;
            let (spool, download) = made.unwrap();
            assert!(!spool.has_failed());
            if is_cancelled {
                drop(download);
            } else {
                drop(download.await);
            }
            assert_eq!(spool.has_failed(), fails);
            let read: Result<Vec<Bytes>> = spool.read().try_collect().await;
            assert_eq!(read.is_err(), fails);
        }
    }
}
