//! Forwards a call that the leader has to serve.

use std::time::Duration;

use metadata::log::MetadataLog as _;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::AdminParts;
use super::admin::{PASSED_ON, leader_channel, mark_passed_on};

const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The way to the leader; `None` if this node has to respond itself.
pub(super) async fn forward<T: Clone>(
    parts: &AdminParts,
    request: &Request<T>,
) -> Result<Option<(Channel, Request<T>)>, Status> {
    if parts.raft.is_leader()
        || !parts.raft.has_quorum()
        || request.metadata().contains_key(PASSED_ON)
    {
        return Ok(None);
    }
    let mut forwarded = Request::new(request.get_ref().clone());
    mark_passed_on(&mut forwarded, FORWARD_TIMEOUT);
    Ok(Some((
        leader_channel(&parts.raft, &parts.dialer).await?,
        forwarded,
    )))
}
