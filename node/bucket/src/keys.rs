//! Builds the object keys of blobs, and decides which objects are garbage.

use metadata::bucket::Streamed;
use metadata::ids::TicketId;
use metadata::query::{self, TicketState};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use proto::resource::StreamedObject;

pub(crate) const BLOBS: &str = "argosy/blobs";
const STREAMED: &str = "streamed";

/// The object that holds a blob.
pub(crate) struct Object {
    pub(crate) key: String,
    pub(crate) size_bytes: u64,
    pub(crate) ticket: TicketId,
}

pub(crate) fn named(digest: &Digest, ticket: TicketId) -> String {
    format!(
        "{BLOBS}/{}/{}/{}",
        digest.algorithm(),
        digest.hex(),
        ticket.as_u64()
    )
}

/// Returns a key for a blob whose digest is not known yet. The key has a random part, because a clone of the cluster
/// would use the same ticket IDs for different content.
pub(crate) fn streamed(ticket: TicketId) -> String {
    format!(
        "{BLOBS}/{STREAMED}/{:016x}/{}",
        rand::random::<u64>(),
        ticket.as_u64()
    )
}

/// Returns the record that maps the key of a streamed object to the digest of its blob.
pub(crate) fn record_of(
    view: &dyn MetadataView,
    key: &str,
) -> Result<Option<Stored<StreamedObject>>, ViewError> {
    Ok(
        resource::get::<Streamed>(view, key.rsplit('/').next().unwrap_or_default())?
            .filter(|record| record.body.key == key),
    )
}

pub(crate) fn ticket_of(key: &str) -> Option<TicketId> {
    Some(TicketId::from_u64(key.rsplit('/').next()?.parse().ok()?))
}

pub(crate) fn locate(
    view: &dyn MetadataView,
    digest: &Digest,
) -> Result<Option<Object>, ViewError> {
    let Some((ticket, blob)) = query::object_ticket(view, digest)?.zip(query::blob(view, digest)?)
    else {
        return Ok(None);
    };
    let record = resource::get::<Streamed>(view, &ticket.as_u64().to_string())?
        .filter(|record| record.body.digest == digest.to_string());
    Ok(Some(Object {
        key: record.map_or_else(|| named(digest, ticket), |record| record.body.key),
        size_bytes: blob.size_bytes,
        ticket,
    }))
}

/// Returns true if the object's upload ticket is closed and no blob uses the object.
///
/// A ticket that this node has not seen yet does not count as closed. A key in an unknown format is never garbage,
/// since it may belong to a cluster whose prefix is nested inside ours.
pub(crate) fn is_garbage(view: &dyn MetadataView, key: &str) -> Result<bool, ViewError> {
    let Some((ticket, content)) = content_of(view, key)? else {
        return Ok(false);
    };
    if query::ticket(view, ticket)? != TicketState::Closed {
        return Ok(false);
    }
    match content {
        Some(digest) => Ok(query::object_ticket(view, &digest)? != Some(ticket)),
        None => Ok(true),
    }
}

/// Returns true if the object holds a blob of an image that has not been deleted.
pub(crate) fn is_of_live_image(view: &dyn MetadataView, key: &str) -> Result<bool, ViewError> {
    let Some((ticket, Some(digest))) = content_of(view, key)? else {
        return Ok(false);
    };
    Ok(
        query::object_ticket(view, &digest)? == Some(ticket)
            && query::is_referenced(view, &digest)?,
    )
}

/// Returns the ticket under which an object was written, and the digest of the object's blob. The digest is absent for
/// a streamed object that was never recorded. Returns `None` for a key in an unknown format.
fn content_of(
    view: &dyn MetadataView,
    key: &str,
) -> Result<Option<(TicketId, Option<Digest>)>, ViewError> {
    let parts = Vec::from_iter(key.strip_prefix(BLOBS).unwrap_or_default().split('/'));
    let (Some(ticket), ["", algorithm, hex, _]) = (ticket_of(key), &parts[..]) else {
        return Ok(None);
    };
    let digest = match record_of(view, key)? {
        Some(record) => record.body.digest,
        None if *algorithm == STREAMED => return Ok(Some((ticket, None))),
        None => format!("{algorithm}:{hex}"),
    };
    Ok(Digest::parse(&digest).ok().map(|one| (ticket, Some(one))))
}
