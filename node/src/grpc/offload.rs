//! Keeps administrative calls off the threads of Raft and pulls. See decision 69.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use proto::operations::Operation;
use runtime::offload::Pool;
use storage::failpoints::hit;
use tonic::Status;

/// Calls that do little, and must not queue behind plans: `health` would fail, or a revocation go unconfirmed.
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

/// All callers on this port are operators, so it is each kind of call that has a share.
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

pub(super) async fn offload(
    State(pools): State<Arc<Pools>>,
    call: Request,
    next: Next,
) -> Response {
    let Some(operation) = operation(&call) else {
        return next.run(call).await;
    };
    let is_light = LIGHT.iter().any(|start| operation.call.starts_with(start));
    let pool = if is_light { &pools.light } else { &pools.heavy };
    let work = async {
        match hit("admin_call_at_work") {
            Ok(()) => next.run(call).await,
            Err(error) => Status::unavailable(error.to_string()).into_http(),
        }
    };
    Box::pin(pool.run(operation.call, work)).await
}
