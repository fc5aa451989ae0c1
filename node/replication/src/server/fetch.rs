//! Sending a blob to another node.

use std::ops::Range;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use metadata::ids::LogIndex;
use proto::blob as wire;
use proto::blob::fetch_blob_reply::Part;
use storage::blob::{BlobReader, CHUNK_BYTES};
use storage::failpoints::blob_hit;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::{Shared, blob_status};
use crate::error::PeerError;

/// Chunks read and verified ahead of the one being sent.
const READ_AHEAD: usize = 2;

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The size, then the bytes in `range`, chunk by chunk; each is verified before it is sent.
pub(super) fn stream(
    shared: Arc<Shared>,
    reader: BlobReader,
    range: Range<u64>,
    turn: OwnedSemaphorePermit,
) -> Result<BoxStream<'static, Result<wire::FetchBlobReply, Status>>, Status> {
    let (size_bytes, offset) = (reader.size_bytes(), range.start);
    if offset > size_bytes {
        return Err(Status::out_of_range(
            "the offset is past the end of the blob",
        ));
    }
    let until = range.end.clamp(offset, size_bytes);
    let pieces = stream::iter(offset / CHUNK..until.div_ceil(CHUNK));
    let data = pieces
        .map(move |chunk| {
            let (start, end) = (offset.max(chunk * CHUNK), until.min((chunk + 1) * CHUNK));
            let (reader, shared) = (reader.clone(), shared.clone());
            async move {
                let len = usize::try_from(end - start).unwrap_or(CHUNK_BYTES);
                blob_hit("fetch_before_send").map_err(|error| blob_status(&error))?;
                let data = reader
                    .read_at(start, len)
                    .await
                    .inspect_err(|_| shared.unreadable(&reader.digest()))
                    .map_err(|error| blob_status(&error))?;
                if data.len() == len {
                    Ok(reply(Part::Data(data)))
                } else {
                    shared.unreadable(&reader.digest());
                    Err(Status::data_loss(
                        "the stored blob is shorter than its recorded size",
                    ))
                }
            }
        })
        .buffered(READ_AHEAD);
    let first = stream::iter([Ok(reply(Part::SizeBytes(size_bytes)))]);
    // The turn ends with the stream.
    Ok(first
        .chain(data)
        .inspect(move |_| {
            let _ = &turn;
        })
        .boxed())
}

/// The same for a blob that is not here. The receiver checks the digest.
pub(super) async fn from_bucket(
    shared: &Shared,
    digest: &oci::Digest,
    offset: u64,
    turn: OwnedSemaphorePermit,
) -> Result<BoxStream<'static, Result<wire::FetchBlobReply, Status>>, Status> {
    let absent = || Status::not_found("no such blob");
    let failed = move |error| match error {
        PeerError::Absent { .. } => absent(),
        error => Status::aborted(error.to_string()),
    };
    let fetched = shared
        .objects
        .get()
        .ok_or_else(absent)?
        .fetch(digest, offset)
        .await
        .map_err(failed)?;
    let data = fetched.bytes.map(move |bytes| {
        let _ = &turn;
        bytes.map(|bytes| reply(Part::Data(bytes))).map_err(failed)
    });
    Ok(
        stream::iter([Ok(reply(Part::SizeBytes(fetched.size_bytes)))])
            .chain(data)
            .boxed(),
    )
}

/// The same for a neighbour, while this node fetches the blob.
pub(super) async fn filling(
    shared: &Shared,
    digest: &oci::Digest,
    request: &wire::FetchBlobRequest,
    turn: OwnedSemaphorePermit,
) -> Result<BoxStream<'static, Result<wire::FetchBlobReply, Status>>, Status> {
    let absent = || Status::not_found("no such blob");
    let (fill, replication) = request.fill.zip(shared.replication()).ok_or_else(absent)?;
    let opened = replication.open_for_neighbour(
        digest,
        request.offset_bytes,
        LogIndex(fill.revision),
        fill.is_background,
    );
    let reader = opened.await.ok_or_else(absent)?;
    let first = stream::iter([Ok(reply(Part::SizeBytes(reader.size_bytes())))]);
    let data = stream::try_unfold(
        (reader, request.offset_bytes, turn),
        |(reader, offset, turn)| async move {
            let bytes = reader
                .read_at(offset, CHUNK_BYTES)
                .await
                .map_err(|error| Status::aborted(error.to_string()))?;
            let next = offset + bytes.len() as u64;
            Ok((next > offset).then(|| (reply(Part::Data(bytes)), (reader, next, turn))))
        },
    );
    Ok(first.chain(data).boxed())
}

fn reply(part: Part) -> wire::FetchBlobReply {
    wire::FetchBlobReply { part: Some(part) }
}
