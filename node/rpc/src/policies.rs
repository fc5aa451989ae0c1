//! The gRPC adapter for documents, policies and releases.

use std::sync::Arc;

use admin::Governance;
use proto::admin as wire;
use proto::admin::policies_server::Policies;
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{Reply, changed, reply};

pub(super) struct PoliciesService(Governance);

pub(super) fn service(governance: Governance) -> Handlers {
    servers::policies(Arc::new(PoliciesService(governance)))
}

#[tonic::async_trait]
impl Policies for PoliciesService {
    async fn apply(&self, request: Request<wire::ApplyRequest>) -> Reply<wire::ApplyReply> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.apply(&who, &wanted).await)
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> Reply<wire::GetReply> {
        let (governance, who, wanted) = open(&self.0, request)?;
        let resources = governance.select(&who, &wanted.kinds, wanted.mine).await;
        reply(resources.map(|resources| wire::GetReply {
            resources,
            is_mine: wanted.mine,
        }))
    }

    async fn remove(&self, request: Request<wire::RemoveRequest>) -> Reply<wire::AccessChange> {
        let (governance, who, wanted) = open(&self.0, request)?;
        changed(governance.remove(&who, &wanted.kind, &wanted.name).await)
    }

    async fn retain(&self, request: Request<wire::RetainRequest>) -> Reply<wire::RetainReply> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(
            governance
                .retain(&who, &wanted.repositories, wanted.dry_run)
                .await,
        )
    }

    async fn resume_retention(
        &self,
        request: Request<wire::ResumeRetentionRequest>,
    ) -> Reply<wire::AccessChange> {
        let (governance, who, _) = open(&self.0, request)?;
        reply(governance.resume_retention(&who).await)
    }

    async fn request_scan(
        &self,
        request: Request<wire::ImageRequest>,
    ) -> Reply<wire::ImageVerdict> {
        let (governance, who, image) = open(&self.0, request)?;
        reply(
            governance
                .request_scan(&who, &image.repository, &image.reference)
                .await,
        )
    }

    async fn ensure_scan(&self, request: Request<wire::ImageRequest>) -> Reply<wire::ImageVerdict> {
        let (governance, who, image) = open(&self.0, request)?;
        reply(
            governance
                .ensure_scan(&who, &image.repository, &image.reference)
                .await,
        )
    }

    async fn inspect(&self, request: Request<wire::ImageRequest>) -> Reply<wire::ImageVerdict> {
        let (governance, who, image) = open(&self.0, request)?;
        reply(
            governance
                .inspect(&who, &image.repository, &image.reference)
                .await,
        )
    }

    async fn explain(
        &self,
        request: Request<wire::ExplainImageRequest>,
    ) -> Reply<wire::ImageExplanation> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.explain(&who, &wanted).await)
    }

    async fn find_vulnerability(
        &self,
        request: Request<wire::FindVulnerabilityRequest>,
    ) -> Reply<wire::AffectedImages> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(
            governance
                .find_vulnerability(&who, &wanted.id, &wanted.after)
                .await,
        )
    }

    async fn block(&self, request: Request<wire::BlockRequest>) -> Reply<wire::AccessChange> {
        let (governance, who, wanted) = open(&self.0, request)?;
        changed(governance.block(&who, &wanted.image, &wanted.reason).await)
    }

    async fn unblock(&self, request: Request<wire::UnblockRequest>) -> Reply<wire::AccessChange> {
        let (governance, who, wanted) = open(&self.0, request)?;
        changed(governance.unblock(&who, &wanted.image).await)
    }

    async fn apply_release(
        &self,
        request: Request<wire::ApplyRequest>,
    ) -> Reply<wire::NamedRelease> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.apply_release(&who, &wanted).await)
    }

    async fn copy_tag(
        &self,
        request: Request<wire::CopyTagRequest>,
    ) -> Reply<proto::resource::ReleasedTag> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.copy_tag(&who, &wanted).await)
    }

    async fn roll_back_release(
        &self,
        request: Request<wire::RollBackRequest>,
    ) -> Reply<wire::NamedRelease> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(
            governance
                .roll_back_team_release(&who, &wanted.name, &wanted.team)
                .await,
        )
    }

    async fn rewind(&self, request: Request<wire::RewindRequest>) -> Reply<wire::RewindReply> {
        let (governance, who, wanted) = open(&self.0, request)?;
        reply(governance.rewind(&who, &wanted).await)
    }

    async fn list_releases(
        &self,
        request: Request<wire::ListReleasesRequest>,
    ) -> Reply<wire::Releases> {
        let (governance, who, _) = open(&self.0, request)?;
        reply(
            governance
                .releases(&who)
                .await
                .map(|releases| wire::Releases { releases }),
        )
    }
}
