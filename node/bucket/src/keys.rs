//! The keys of blobs below the prefix, and which of them are garbage.

use metadata::ids::TicketId;
use metadata::query::{self, TicketState};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;

pub(crate) const BLOBS: &str = "argosy/blobs";

/// The object that holds a blob.
pub(crate) struct Object {
    pub(crate) key: String,
    pub(crate) size_bytes: u64,
}

pub(crate) fn named(digest: &Digest, ticket: TicketId) -> String {
    format!(
        "{BLOBS}/{}/{}/{}",
        digest.algorithm(),
        digest.hex(),
        ticket.as_u64()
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
    Ok(Some(Object {
        key: named(digest, ticket),
        size_bytes: blob.size_bytes,
    }))
}

/// A ticket that this node has not seen yet is not closed. A key of another shape, as of a cluster whose prefix lies inside
/// this one, is never garbage.
pub(crate) fn is_garbage(view: &dyn MetadataView, key: &str) -> Result<bool, ViewError> {
    let parts = Vec::from_iter(key.strip_prefix(BLOBS).unwrap_or_default().split('/'));
    let (Some(ticket), ["", algorithm, hex, _]) = (ticket_of(key), &parts[..]) else {
        return Ok(false);
    };
    if query::ticket(view, ticket)? != TicketState::Closed {
        return Ok(false);
    }
    match Digest::parse(&format!("{algorithm}:{hex}")) {
        Ok(digest) => Ok(query::object_ticket(view, &digest)? != Some(ticket)),
        Err(_) => Ok(false),
    }
}
