//! The gRPC adapter for documents, policies and releases.

use admin::Governance;
use proto::admin as wire;
use proto::admin::policies_server::{Policies, PoliciesServer};
use tonic::Request;

use super::reply::{OPERATOR, Reply, changed, reply};

pub(super) struct PoliciesService(Governance);

pub(super) fn service(governance: Governance) -> PoliciesServer<PoliciesService> {
    PoliciesServer::new(PoliciesService(governance))
}

#[tonic::async_trait]
impl Policies for PoliciesService {
    async fn apply(&self, request: Request<wire::ApplyRequest>) -> Reply<wire::ApplyReply> {
        reply(self.0.apply(OPERATOR, request.get_ref()).await)
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> Reply<wire::GetReply> {
        reply(
            self.0
                .get(OPERATOR, &request.get_ref().kinds)
                .await
                .map(|resources| wire::GetReply { resources }),
        )
    }

    async fn remove(&self, request: Request<wire::RemoveRequest>) -> Reply<wire::AccessChange> {
        changed(
            self.0
                .remove(OPERATOR, &request.get_ref().kind, &request.get_ref().name)
                .await,
        )
    }

    async fn retain(&self, request: Request<wire::RetainRequest>) -> Reply<wire::RetainReply> {
        reply(
            self.0
                .retain(
                    OPERATOR,
                    &request.get_ref().repositories,
                    request.get_ref().dry_run,
                )
                .await,
        )
    }

    async fn resume_retention(
        &self,
        _: Request<wire::ResumeRetentionRequest>,
    ) -> Reply<wire::AccessChange> {
        reply(self.0.resume_retention(OPERATOR).await)
    }

    async fn request_scan(
        &self,
        request: Request<wire::ImageRequest>,
    ) -> Reply<wire::ImageVerdict> {
        reply(
            self.0
                .request_scan(
                    OPERATOR,
                    &request.get_ref().repository,
                    &request.get_ref().reference,
                )
                .await,
        )
    }

    async fn inspect(&self, request: Request<wire::ImageRequest>) -> Reply<wire::ImageVerdict> {
        reply(
            self.0
                .inspect(
                    OPERATOR,
                    &request.get_ref().repository,
                    &request.get_ref().reference,
                )
                .await,
        )
    }

    async fn find_vulnerability(
        &self,
        request: Request<wire::FindVulnerabilityRequest>,
    ) -> Reply<wire::AffectedImages> {
        reply(
            self.0
                .find_vulnerability(OPERATOR, &request.get_ref().id, &request.get_ref().after)
                .await,
        )
    }

    async fn apply_release(
        &self,
        request: Request<wire::ApplyRequest>,
    ) -> Reply<wire::NamedRelease> {
        reply(self.0.apply_release(OPERATOR, request.get_ref()).await)
    }

    async fn roll_back_release(
        &self,
        request: Request<wire::RollBackRequest>,
    ) -> Reply<wire::NamedRelease> {
        reply(
            self.0
                .roll_back_team_release(OPERATOR, &request.get_ref().name, &request.get_ref().team)
                .await,
        )
    }

    async fn rewind(&self, request: Request<wire::RewindRequest>) -> Reply<wire::RewindReply> {
        reply(self.0.rewind(OPERATOR, request.get_ref()).await)
    }

    async fn list_releases(&self, _: Request<wire::ListReleasesRequest>) -> Reply<wire::Releases> {
        reply(
            self.0
                .releases(OPERATOR)
                .await
                .map(|releases| wire::Releases { releases }),
        )
    }
}
