//! The gRPC adapter for the `Plans` service. That service runs another gRPC call with review options, such as dry run,
//! and returns a plan that lists the call's changes.

use std::sync::Arc;

use admin::{Held, Review, ReviewOptions};
use proto::admin::plans_server::Plans;
use proto::admin::{PlannedCall, PlannedReply};
use proto::operations::Operation;
use proto::servers::{self, Handlers};
use tonic::{Request, Response, Status};

use crate::caller::Caller;
use crate::calls::{self, Calls};
use crate::reply::Reply;
use crate::status::of_admin;

struct PlansService(Calls);

/// Returns the `Plans` service, which runs the given calls.
pub(super) fn service(calls: Calls) -> Handlers {
    servers::plans(Arc::new(PlansService(calls)))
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
        if !Operation::of_call(&call).is_some_and(Operation::has_plan) {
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
        let mut request = Request::new(request);
        request.extensions_mut().insert(Caller {
            principal,
            review: review.clone(),
        });
        let outcome = review.guard(self.0.run(&call, request)).await;
        let outcome = outcome.map(Response::into_inner);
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
