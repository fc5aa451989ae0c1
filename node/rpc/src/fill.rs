//! Converts the calls with which `clusterctl backup fill` plans its work and reports its results.

use metadata::pattern::RepositoryPattern;
use metadata::query::{NodeRecord, Unfilled};
use oci::Digest;
use proto::admin as wire;
use registry::Registry;
use registry::fill::FillError;
use tonic::{Response, Status};

use super::reply::Reply;
use super::status;

fn failed(error: FillError) -> Status {
    match error {
        FillError::Cluster(error) => status::of_gc(&error),
        FillError::NoRepository(_) => Status::not_found(error.to_string()),
        FillError::Invalid(_) | FillError::Registry(_) => Status::internal(error.to_string()),
    }
}

pub(super) fn address(node: NodeRecord) -> wire::NodeAddress {
    wire::NodeAddress {
        id: node.node.0,
        grpc_address: node.grpc_address,
    }
}

pub(super) fn status(outcome: Result<Option<Unfilled>, FillError>) -> Reply<wire::FillStatus> {
    let unfilled = outcome.map_err(failed)?.unwrap_or_default();
    Ok(Response::new(wire::FillStatus {
        backup_id: unfilled.backup_id,
        unfilled_blobs: unfilled.blobs,
        unfilled_bytes: unfilled.bytes,
    }))
}

fn pattern(text: &str) -> Result<RepositoryPattern, Status> {
    RepositoryPattern::parse(text).ok_or_else(|| {
        Status::invalid_argument(format!(
            "{text:?} is neither the name of a repository nor a pattern such as 'team/*'"
        ))
    })
}

pub(super) async fn plan(
    registry: &Registry,
    request: &wire::PlanFillRequest,
) -> Reply<wire::FillPage> {
    let after = Some(&*request.after).filter(|after| !after.is_empty());
    let after = after.map(Digest::parse).transpose();
    let after = after.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let patterns = request.repositories.iter().map(|text| pattern(text));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let page = registry.plan_fill(after, &patterns).await.map_err(failed)?;
    let blobs = page.blobs.into_iter().map(|blob| wire::PlannedBlob {
        digest: blob.digest.to_string(),
        size_bytes: blob.size_bytes,
        nodes: blob.nodes.iter().map(|node| node.0).collect(),
        copies: blob.copies,
    });
    Ok(Response::new(wire::FillPage {
        blobs: blobs.collect(),
        next: page.next.map(|next| next.to_string()).unwrap_or_default(),
        nodes: page.nodes.into_iter().map(address).collect(),
    }))
}
