//! Supplies the `delta` crate, whose calls are blocking, with blobs from the cluster and with temporary files.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use delta::{Base, DeltaError};
use oci::{Digest, Hasher};
use tokio::sync::{mpsc, oneshot};

use super::fetch::Fetch;
use crate::client::CommandError;
use crate::holders::Holders;
use crate::progress::Progress;

#[derive(Debug, thiserror::Error)]
pub(super) enum LayerError {
    #[error(transparent)]
    Fetch(#[from] CommandError),
    #[error("{}: {error}; set TMPDIR to a directory with room for the unpacked layer", archive::scratch_directory().display())]
    Scratch { error: io::Error },
    #[error(transparent)]
    Delta(DeltaError),
    #[error("the layer rebuilt from the patch does not match its digest")]
    Mismatch,
}

impl From<DeltaError> for LayerError {
    fn from(error: DeltaError) -> LayerError {
        match error {
            DeltaError::Scratch(error) => LayerError::Scratch { error },
            error => LayerError::Delta(error),
        }
    }
}

pub(super) fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Creates an unnamed temporary file, which disappears even if the process is killed.
pub(super) fn scratch() -> Result<File, DeltaError> {
    tempfile::tempfile_in(archive::scratch_directory()).map_err(DeltaError::Scratch)
}

pub(super) struct Blob {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for Blob {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty()
            && let Some(piece) = self.pieces.blocking_recv()
        {
            self.current = piece;
        }
        (&mut self.current).reader().read(buffer)
    }
}

/// Runs `work` on a separate thread, streaming a blob to it from the cluster. If the download fails or does not match
/// the digest, returns that error instead of the result of `work`.
pub(super) async fn read<T: Send + 'static>(
    holders: &Arc<Holders>,
    digest: Digest,
    progress: Option<&Progress>,
    work: impl FnOnce(Blob) -> Result<T, LayerError> + Send + 'static,
) -> Result<T, LayerError> {
    let located = holders.locate(&[digest]).await?.pop().unwrap_or_default();
    let mut fetch = Fetch::start(holders.clone(), digest, located);
    let ((sender, pieces), (done, outcome)) = (mpsc::channel(1), oneshot::channel());
    // Use a plain thread instead of `spawn_blocking`, because the runtime would wait for a blocking task after Ctrl-C.
    std::thread::spawn(move || {
        drop(done.send(work(Blob {
            pieces,
            current: Bytes::new(),
        })))
    });
    let feed = async move {
        while let Some(piece) = fetch.next().await? {
            progress.inspect(|progress| progress.add_bytes(piece.len() as u64));
            if sender.send(piece).await.is_err() {
                break;
            }
        }
        Ok::<_, CommandError>(())
    };
    // Wait for the thread even if the download failed, because it may still be writing to a file that will be reused.
    let (fed, outcome) = (feed.await, outcome.await);
    fed.and(outcome.map_err(|error| CommandError::Refused(error.to_string())))?
}

pub(super) async fn unpack(holders: &Arc<Holders>, base: Digest) -> Result<Base, LayerError> {
    read(holders, base, None, |blob| {
        Ok(Base::unpack(blob, scratch()?)?)
    })
    .await
}

/// A writer that passes its data to a closure, in chunks small enough for a gRPC message.
pub(super) struct Sink<F>(pub(super) F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for Sink<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(256 << 10)];
        self.0(piece).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Applies a patch, passes the rebuilt layer to `take` in chunks, and verifies its digest. Stops without an error if
/// `take` returns false.
pub(super) fn rebuild(
    base: &Base,
    patch: impl Read,
    layer: airgap::File,
    mut take: impl FnMut(&[u8]) -> bool,
) -> Result<(), LayerError> {
    let (mut hasher, mut is_wanted) = (Hasher::new(layer.digest.algorithm()), true);
    let sink = Sink(|piece: &[u8]| {
        hasher.update(piece);
        is_wanted = take(piece);
        is_wanted
            .then_some(())
            .ok_or(io::ErrorKind::BrokenPipe.into())
    });
    match delta::apply(base, patch, layer.size, sink, threads()) {
        _ if !is_wanted => Ok(()),
        Ok(()) if hasher.finish() != layer.digest => Err(LayerError::Mismatch),
        applied => Ok(applied?),
    }
}
