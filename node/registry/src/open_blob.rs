//! Reading a blob, from wherever good bytes can be had.

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use metadata::ids::NodeId;
use replication::FetchReader;
use storage::blob::{BlobReader, CHUNK_BYTES};
use storage::error::BlobError;

use crate::blobs::BlobInfo;
use crate::error::{RegistryError, not_copied};
use crate::hedge::Hedged;
use crate::memory::{ChunkReader, Transfer};
use crate::{Registry, Result};

/// Most bytes read at once: what one verified read of the local store returns at most.
const READ_BYTES: usize = 4 * CHUNK_BYTES;

/// How long a reader of a damaged blob waits until the damage is recorded. A copy that is fetched before that
/// would not replace the damaged one.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// How long a response that has begun waits for memory.
const MEMORY_WAIT: Duration = Duration::from_secs(15);

/// A part of a response body.
pub enum Segment {
    /// Sent as it is, such as the header of a multipart range.
    Literal(Bytes),
    /// These bytes of the blob.
    Blob(Range<u64>),
}

/// Where the bytes of an open blob come from.
#[allow(
    clippy::large_enum_variant,
    reason = "each request creates only one value and moves it once"
)]
pub enum BlobSource {
    /// This node holds it.
    Local(BlobReader),
    /// Another node does.
    Remote(FetchReader),
}

/// The next bytes of a blob, verified.
pub enum Piece {
    /// Read.
    Bytes(Bytes),
    /// To be sent from a file.
    File {
        /// Stays readable when the blob is unlinked meanwhile.
        file: Arc<File>,
        /// Where the piece starts.
        offset: u64,
        /// Its length, at most 1 MiB.
        length_bytes: usize,
    },
}

impl Piece {
    /// The bytes of a piece that was read without `sends_files`.
    ///
    /// # Errors
    /// `Internal` for a piece of a file.
    pub fn into_bytes(self) -> Result<Bytes> {
        match self {
            Piece::Bytes(bytes) => Ok(bytes),
            Piece::File { .. } => Err(RegistryError::Internal(
                "expected blob data in memory, but got a range of a file".into(),
            )),
        }
    }

    /// Its length.
    pub fn len_bytes(&self) -> usize {
        match self {
            Piece::Bytes(bytes) => bytes.len(),
            Piece::File { length_bytes, .. } => *length_bytes,
        }
    }
}

/// A blob opened for reading.
pub struct OpenBlob {
    /// Which one.
    pub info: BlobInfo,
    /// Where its bytes come from.
    pub source: BlobSource,
    registry: Arc<Registry>,
    holders: Vec<NodeId>,
    memory: Option<Transfer>,
    /// From the first time that a local file is read.
    chunks: Option<ChunkReader>,
    /// The end of the range that is being read; `None` while the whole blob is.
    range_end: Option<u64>,
}

impl OpenBlob {
    pub(crate) async fn open(
        registry: &Arc<Registry>,
        info: BlobInfo,
        holders: Vec<NodeId>,
    ) -> Result<OpenBlob> {
        let local = registry.blobs.open(&info.digest);
        let source = match registry.hedge(&info, &holders, local).await? {
            Hedged::Remote(reader) => BlobSource::Remote(*reader),
            Hedged::Local(Ok(Some(reader))) if reader.size_bytes() == info.size_bytes => {
                BlobSource::Local(reader)
            }
            Hedged::Local(Ok(Some(reader))) => {
                tracing::warn!(digest = %info.digest, bytes = reader.size_bytes(), "local blob size mismatch");
                drop(registry.suspect_copy(info.digest));
                registry.remote(&info, &holders).await?
            }
            Hedged::Local(Ok(None)) => {
                if holders.contains(&registry.log.node_id()) {
                    drop(registry.suspect_copy(info.digest));
                }
                registry.remote(&info, &holders).await?
            }
            Hedged::Local(Err(error)) => {
                registry.damaged(&info, &error).await;
                registry.remote(&info, &holders).await?
            }
        };
        let is_here = matches!(source, BlobSource::Local(_));
        let cache = registry.replication.cache();
        cache.note_read(&info.digest, is_here);
        Ok(OpenBlob {
            info,
            source,
            registry: registry.clone(),
            holders,
            memory: None,
            chunks: None,
            range_end: None,
        })
    }

    /// Reserves the memory for a response before it begins. Sending a local file takes none.
    ///
    /// # Errors
    /// `Overloaded`.
    pub async fn reserve(&mut self, sends_files: bool, deadline: Instant) -> Result<()> {
        let is_file = matches!(&self.source, BlobSource::Local(reader) if reader.file().is_some());
        if !(sends_files && is_file) {
            self.transfer(deadline).await?;
        }
        Ok(())
    }

    async fn transfer(&mut self, deadline: Instant) -> Result<&Transfer> {
        let size_bytes = usize::try_from(self.info.size_bytes).unwrap_or(usize::MAX);
        let transfer = match self.memory.take() {
            Some(transfer) => transfer,
            None => self.registry.memory.transfer(size_bytes, deadline).await?,
        };
        Ok(self.memory.insert(transfer))
    }

    /// The bytes from `start` up to, not including, `end_exclusive` (cut to the blob). Every byte was verified before
    /// it is handed out; a damaged local copy is reported, and the stream goes on from another holder (invariant I6).
    ///
    /// # Errors
    /// `ContentUnavailable` when nobody has the next bytes; nothing wrong was handed out before.
    pub fn stream(
        self,
        start: u64,
        end_exclusive: u64,
    ) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let pieces = self.segments(vec![Segment::Blob(start..end_exclusive)], false);
        pieces.and_then(|piece| futures::future::ready(piece.into_bytes()))
    }

    /// [`OpenBlob::stream`] for a front that can send parts of a file by itself: what is in a local file is verified
    /// and named instead of read.
    ///
    /// # Errors
    /// As [`OpenBlob::stream`].
    pub fn pieces(
        self,
        start: u64,
        end_exclusive: u64,
    ) -> impl Stream<Item = Result<Piece>> + Send + 'static {
        self.segments(vec![Segment::Blob(start..end_exclusive)], true)
    }

    /// The segments in order: as [`OpenBlob::pieces`] with `sends_files`, else only as bytes.
    ///
    /// # Errors
    /// As [`OpenBlob::stream`].
    pub fn segments(
        self,
        mut segments: Vec<Segment>,
        sends_files: bool,
    ) -> impl Stream<Item = Result<Piece>> + Send + 'static {
        let is_whole = matches!(&segments[..], [Segment::Blob(all)] if all.start == 0 && all.end >= self.info.size_bytes);
        segments.reverse();
        futures::stream::try_unfold((self, segments), move |(mut blob, mut rest)| async move {
            let piece = blob.next_piece(&mut rest, sends_files, is_whole).await?;
            Ok(piece.map(|piece| (piece, (blob, rest))))
        })
    }

    /// Takes from the end of `rest`.
    async fn next_piece(
        &mut self,
        rest: &mut Vec<Segment>,
        sends_files: bool,
        is_whole: bool,
    ) -> Result<Option<Piece>> {
        while let Some(segment) = rest.pop() {
            let Range { start, end } = match segment {
                Segment::Literal(bytes) => return Ok(Some(Piece::Bytes(bytes))),
                Segment::Blob(range) => range,
            };
            self.range_end = (!is_whole).then_some(end);
            let left = end.min(self.info.size_bytes).saturating_sub(start);
            let limit_bytes = usize::try_from(left).map_or(READ_BYTES, |left| left.min(READ_BYTES));
            if limit_bytes == 0 {
                continue;
            }
            let piece = if sends_files {
                self.piece_at(start, limit_bytes).await?
            } else {
                Piece::Bytes(self.read_at(start, limit_bytes, true).await?)
            };
            rest.push(Segment::Blob(start + piece.len_bytes() as u64..end));
            return Ok(Some(piece));
        }
        Ok(None)
    }

    async fn piece_at(&mut self, offset: u64, limit_bytes: usize) -> Result<Piece> {
        if let BlobSource::Local(reader) = &self.source
            && let Some(file) = reader.file()
        {
            let verified = reader.verify(offset..offset + limit_bytes as u64);
            match self
                .registry
                .hedge(&self.info, &self.holders, verified)
                .await?
            {
                Hedged::Local(Ok(())) => {
                    return Ok(Piece::File {
                        file,
                        offset,
                        length_bytes: limit_bytes,
                    });
                }
                Hedged::Local(Err(_)) => {}
                Hedged::Remote(reader) => self.source = BlobSource::Remote(*reader),
            }
        }
        // Not in a file, or damaged: the ordinary way reports the damage and finds another holder.
        self.read_at(offset, limit_bytes, false)
            .await
            .map(Piece::Bytes)
    }

    /// At least one byte, or an error: a source that ends early must not become a loop.
    async fn read_at(
        &mut self,
        offset: u64,
        limit_bytes: usize,
        tries_cache: bool,
    ) -> Result<Bytes> {
        let transfer = self.transfer(runtime::now() + MEMORY_WAIT).await?;
        let allowance = transfer.next(limit_bytes).await;
        let mut bytes = self
            .read_some(offset, allowance.max_bytes, tries_cache)
            .await?;
        if bytes.len() < CHUNK_BYTES && (bytes.len() as u64) < self.info.size_bytes {
            // A slice would keep its whole chunk in memory.
            bytes = Bytes::copy_from_slice(&bytes);
        }
        if bytes.is_empty() {
            let text = format!(
                "blob {} ends unexpectedly at offset {offset}",
                self.info.digest
            );
            return Err(RegistryError::Internal(text));
        }
        Ok(allowance.attach(bytes))
    }

    async fn read_some(
        &mut self,
        offset: u64,
        limit_bytes: usize,
        tries_cache: bool,
    ) -> Result<Bytes> {
        if let BlobSource::Local(reader) = &self.source {
            let join = || self.registry.memory.chunks_of(self.info.digest);
            let chunks = reader
                .file()
                .map(|_| &*self.chunks.get_or_insert_with(join));
            let local = read_local(reader, chunks, offset, limit_bytes, tries_cache);
            match self
                .registry
                .hedge(&self.info, &self.holders, local)
                .await?
            {
                Hedged::Local(Ok(bytes)) => return Ok(bytes),
                Hedged::Remote(reader) => self.source = BlobSource::Remote(*reader),
                Hedged::Local(Err(error)) => {
                    self.registry.damaged(&self.info, &error).await;
                    self.source = self.registry.remote(&self.info, &self.holders).await?;
                }
            }
        }
        let _wait = runtime::Awaited::Peer.begin();
        match &self.source {
            BlobSource::Remote(reader) => match self.range_end {
                Some(end) => reader.read_range(offset..end, limit_bytes).await,
                None => reader.read_at(offset, limit_bytes).await,
            }
            .map_err(not_copied),
            BlobSource::Local(_) => Err(RegistryError::ContentUnavailable(self.info.digest)),
        }
    }
}

/// What is sent is the buffer that was checked, by this reader or another (invariant I6).
async fn read_local(
    reader: &BlobReader,
    chunks: Option<&ChunkReader>,
    offset: u64,
    limit_bytes: usize,
    tries_cache: bool,
) -> std::result::Result<Bytes, BlobError> {
    let read = async |offset, limit_bytes| match tries_cache
        .then(|| reader.read_cached(offset, limit_bytes))
        .flatten()
    {
        Some(bytes) => Ok(bytes),
        None => reader.read_at(offset, limit_bytes).await,
    };
    let (number, within) = (offset / CHUNK_BYTES as u64, offset % CHUNK_BYTES as u64);
    let Some(chunk) = chunks.and_then(|chunks| chunks.chunk(number, limit_bytes < CHUNK_BYTES))
    else {
        return read(offset, limit_bytes).await;
    };
    let chunk = chunk
        .get_or_try_init(|| read(offset - within, CHUNK_BYTES))
        .await?;
    let start = usize::try_from(within)
        .unwrap_or(usize::MAX)
        .min(chunk.len());
    Ok(chunk.slice(start..chunk.len().min(start + limit_bytes)))
}

impl Registry {
    async fn remote(&self, info: &BlobInfo, holders: &[NodeId]) -> Result<BlobSource> {
        let me = self.log.node_id();
        let others = holders.iter().copied().filter(|node| *node != me).collect();
        let _wait = runtime::Awaited::Peer.begin();
        let reader = self
            .replication
            .open_remote(&info.digest, info.size_bytes, others)
            .await;
        reader.map(BlobSource::Remote).map_err(not_copied)
    }

    /// Has a copy of this node that could not be read looked at, and waits a moment for it: a copy that is fetched
    /// before the damage is recorded would not replace it.
    async fn damaged(self: &Arc<Self>, info: &BlobInfo, error: &BlobError) {
        tracing::warn!(digest = %info.digest, error = %error, "failed to read a local blob");
        let is_corrupt = matches!(error, BlobError::Corrupt { .. });
        if let Some(inspection) = self.suspect(info.digest, is_corrupt) {
            // The inspection goes on by itself when this takes longer.
            drop(tokio::time::timeout(REPORT_WAIT, inspection).await);
        }
    }

    /// Removes a blob of this node that nothing needs any more.
    pub(crate) async fn unlink(&self, digest: &oci::Digest) {
        if let Err(error) = self.unlink_if_unneeded(digest).await {
            tracing::warn!(%digest, %error, "failed to remove a blob");
        }
    }
}
