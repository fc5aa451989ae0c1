//! Runs administrative requests in separate pools, so that they cannot block the threads that serve Raft and pulls. See
//! decision 69 in `node/docs/decisions`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use prost::Message as _;
use proto::admin::PlannedCall;
use proto::operations::Operation;
use runtime::offload::Pool;
use storage::failpoints::hit;
use tonic::Status;

/// The name prefixes of cheap gRPC methods, which get their own pool. If they queued behind expensive requests,
/// `clusterctl health` could fail, or a revocation could stay unconfirmed.
const LIGHT: &[&str] = &[
    "Access/AwaitRevision",
    "Access/GetAuth",
    "Admin/",
    "Autopilot/",
    "Backup/RenewHold",
    "Backup/RestoreBlob",
    "Diagnostics/",
    "Enrollment/",
    "Health/",
    "Snapshot/StageBlob",
];

/// The calls that take several steps, and record their audit event or their safeguards last. They go on if the caller
/// disconnects. A call that has a plan needs no entry, because its service commits in a tracked task.
const DETACHED: &[&str] = &[
    "Admin/ChangeVote",
    "Admin/RemoveMember",
    "Admin/ReplaceSecret",
    "Admin/TransferLeader",
    "Bucket/Claim",
    "Bucket/Leave",
    "Bucket/Restore",
];

/// The size of the header before each gRPC message: a one-byte compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;
const PLANNED: &str = "Plans/Run";
/// The size up to which a `Plans/Run` request is decoded in order to find the gRPC method that it wraps. Larger
/// requests carry a whole file of resources.
const SMALL_BYTES: usize = 64 << 10;

/// The pools for expensive and for cheap administrative requests. Their slots are divided by gRPC method rather than by
/// caller, because every caller on this port is an operator.
pub(super) struct Pools {
    heavy: Pool,
    light: Pool,
}

impl Default for Pools {
    fn default() -> Pools {
        Pools {
            heavy: Pool::new(4, 2),
            light: Pool::new(32, 8),
        }
    }
}

fn operation(call: &Request) -> Option<&'static Operation> {
    Operation::of_call(call.uri().path().strip_prefix("/argosy.admin.v1.")?)
}

/// Returns the method whose pool slots a `Plans/Run` request uses, together with the request's body. A small request
/// counts as the method that it wraps, so that a revocation does not queue behind large diffs.
async fn planned_share(body: Body) -> (&'static str, Body) {
    let mut rest = body.into_data_stream();
    let mut start = BytesMut::new();
    while start.len() <= SMALL_BYTES {
        match rest.next().await {
            Some(Ok(bytes)) => start.extend_from_slice(&bytes),
            Some(Err(error)) => {
                let failed = stream::iter([Err::<Bytes, _>(error)]);
                return (PLANNED, Body::from_stream(failed));
            }
            None => {
                let planned = start.get(PREFIX_BYTES..).map(PlannedCall::decode);
                let inner = planned.and_then(|planned| Operation::of_call(&planned.ok()?.call));
                let share = inner.map_or(PLANNED, |inner| inner.call);
                return (share, Body::from(start.freeze()));
            }
        }
    }
    let whole = stream::iter([Ok(start.freeze())]).chain(rest);
    (PLANNED, Body::from_stream(whole))
}

pub(super) async fn offload(
    State(pools): State<Arc<Pools>>,
    mut call: Request,
    next: Next,
) -> Response {
    let Some(operation) = operation(&call) else {
        return next.run(call).await;
    };
    let is_light = LIGHT.iter().any(|start| operation.call.starts_with(start));

    let mut share = operation.call;
    if share == PLANNED {
        (share, *call.body_mut()) = planned_share(std::mem::take(call.body_mut())).await;
    }
    let work = async move {
        match hit("admin_call_at_work") {
            Ok(()) => next.run(call).await,
            Err(error) => Status::unavailable(error.to_string()).into_http(),
        }
    };
    let pooled = async move {
        let pool = if is_light { &pools.light } else { &pools.heavy };
        Box::pin(pool.run(share, work)).await
    };
    if !DETACHED.contains(&operation.call) {
        return pooled.await;
    }
    runtime::detached(pooled)
        .await
        .unwrap_or_else(|error| Status::internal(error.to_string()).into_http())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_small_planned_call_does_not_share_its_slots_with_large_ones() {
        let framed = |call: &str, bytes| {
            let planned = PlannedCall {
                call: call.to_owned(),
                request: vec![7; bytes].into(),
                ..PlannedCall::default()
            };
            [vec![0; PREFIX_BYTES], planned.encode_to_vec()].concat()
        };
        for (sent, expected) in [
            (framed("Access/GetAuth", 3000), "Access/GetAuth"),
            (framed("Access/GetAuth", 2 * SMALL_BYTES), PLANNED),
            (framed("Access/Unknown", 1), PLANNED),
            (vec![0, 0], PLANNED),
        ] {
            let parts = sent.chunks(1000).map(|part| Ok::<_, Status>(part.to_vec()));
            let body = Body::from_stream(stream::iter(Vec::from_iter(parts)));
            let (share, body) = planned_share(body).await;
            assert_eq!(share, expected);
            assert_eq!(axum::body::to_bytes(body, usize::MAX).await.unwrap(), sent);
        }
    }
}
