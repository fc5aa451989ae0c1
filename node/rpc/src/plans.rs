//! The gRPC adapter for the `Plans` service. That service runs another gRPC call with review options, such as dry run,
//! and returns a plan that lists the call's changes.

use admin::{Held, Review, ReviewOptions};
use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use proto::admin::plans_server::Plans;
use proto::admin::{PlannedCall, PlannedReply};
use proto::servers;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};
use tower::ServiceExt as _;

use crate::caller::Caller;
use crate::calls;
use crate::reply::Reply;
use crate::status::of_admin;

/// The size of the header before each gRPC message: a one-byte compression flag and a four-byte length.
pub const PREFIX_BYTES: usize = 5;

struct PlansService(Routes);

/// Adds the `Plans` service to `routes`. That service dispatches its calls to the same routes.
pub(super) fn around(routes: Routes) -> Routes {
    routes
        .clone()
        .add_service(servers::plans(PlansService(routes.prepare())))
}

impl PlansService {
    async fn dispatch(&self, call: &str, message: Bytes, caller: Caller) -> Result<Bytes, Status> {
        let mut frame = BytesMut::zeroed(1);
        frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
        frame.put(message);
        let request = http::Request::post(proto::admin_path(call))
            .extension(caller)
            .body(Full::new(frame.freeze()));
        let Ok(response) = self
            .0
            .clone()
            .oneshot(request.map_err(|error| Status::internal(error.to_string()))?)
            .await;
        if let Some(status) =
            Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
        {
            return Err(status);
        }
        let body = response.into_body().collect().await?.to_bytes();
        (body.len() >= PREFIX_BYTES)
            .then(|| body.slice(PREFIX_BYTES..))
            .ok_or_else(|| Status::internal("the call has no reply"))
    }
}

#[tonic::async_trait]
impl Plans for PlansService {
    async fn run(&self, request: Request<PlannedCall>) -> Reply<PlannedReply> {
        let principal = Caller::of(&request)?.principal;
        let PlannedCall {
            call,
            request,
            dry_run,
            strict,
            plan_id,
            yes,
            given_options,
        } = request.into_inner();
        calls::admit(&principal, &call)?;
        if !calls::is_planned(&call) {
            return Err(Status::invalid_argument(
                "this call cannot preview its changes, so it does not support a dry run, strict mode or a plan ID",
            ));
        }
        let review = Review::new(ReviewOptions {
            dry_run,
            strict,
            plan_id,
            yes,
            given_options,
            ..ReviewOptions::default()
        });
        let caller = Caller {
            principal,
            review: review.clone(),
        };
        let outcome = review.guard(self.dispatch(&call, request, caller)).await;
        if outcome.is_ok() {
            review.require_plan().map_err(of_admin)?;
        }
        let held = review.held();
        Ok(Response::new(PlannedReply {
            plan: review.plan(),
            reply: held.is_none().then_some(outcome).transpose()?,
            refusal: held
                .filter(|held| *held != Held::DryRun)
                .map(|held| held.to_string())
                .unwrap_or_default(),
        }))
    }
}

#[cfg(test)]
mod tests;
