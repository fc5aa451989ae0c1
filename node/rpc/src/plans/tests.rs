//! `Plans/Run` around an adapter that forgets its review.

use admin::Principal;
use bytes::Bytes;
use metadata::command::{Command, Tick};
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use metadata::memory::MemoryLog;
use proto::admin as wire;
use proto::admin::sites_server::Sites;
use tonic::Code;

use super::*;

struct Forgetful(MemoryLog);

#[tonic::async_trait]
impl Sites for Forgetful {
    /// Proposes from a task, and reports success whatever the log says.
    async fn apply_image_set(
        &self,
        _: Request<wire::ApplyImageSetRequest>,
    ) -> Reply<wire::ApplyReply> {
        let log = self.0.clone();
        let change = Command::Tick(Tick {
            previous_sequence: 0,
            elapsed_ms: 1,
        });
        let propose = async move { log.propose(change, "", runtime::now()).await };
        let task = runtime::Shutdown::new().spawn("change", propose);
        drop(task.await.unwrap());
        Ok(Response::new(wire::ApplyReply::default()))
    }

    async fn list_image_sets(
        &self,
        _: Request<wire::ListImageSetsRequest>,
    ) -> Reply<wire::ImageSetStatuses> {
        Err(Status::unimplemented(""))
    }

    async fn list_mirrors(&self, _: Request<wire::ListMirrorsRequest>) -> Reply<wire::Mirrors> {
        Err(Status::unimplemented(""))
    }

    async fn explain_route(
        &self,
        _: Request<wire::ExplainRouteRequest>,
    ) -> Reply<wire::RouteExplanation> {
        Err(Status::unimplemented(""))
    }
}

#[tokio::test]
async fn a_call_that_forgets_its_review_fails_and_no_dry_run_becomes_real() {
    for (dry_run, strict, plan_id, is_changed) in [
        (true, false, "", false),
        (false, true, "", false),
        (false, false, "0", false),
        (false, false, "", true),
    ] {
        let log = MemoryLog::with_nodes(&[NodeId(1)], 1, 1).unwrap();
        log.refuse_dry_runs(runtime::DryRun::is_active);
        let before = log.committed();
        let mut request = Request::new(PlannedCall {
            yes: false,
            given_options: Vec::new(),
            call: "Sites/ApplyImageSet".to_owned(),
            request: Bytes::new(),
            dry_run,
            strict,
            plan_id: plan_id.to_owned(),
        });
        request.extensions_mut().insert(Caller {
            principal: Principal::Operator,
            review: Review::default(),
        });
        let plans = PlansService(Calls::of(&[servers::sites(Arc::new(Forgetful(
            log.clone(),
        )))]));
        let status = plans.run(request).await.unwrap_err();
        assert_eq!(status.code(), Code::Internal, "{status}");
        assert_eq!(log.committed() != before, is_changed);
    }
}
