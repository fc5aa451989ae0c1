//! The gRPC adapter for READMEs, comparisons of images and the summary of findings.

use std::sync::Arc;

use admin::catalog::Catalog;
use proto::admin as wire;
use proto::admin::images_server::Images;
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{Reply, changed, reply};

pub(super) struct ImagesService(Catalog);

pub(super) fn service(catalog: Catalog) -> Handlers {
    servers::images(Arc::new(ImagesService(catalog)))
}

#[tonic::async_trait]
impl Images for ImagesService {
    async fn get_readme(&self, request: Request<wire::ReadmeRequest>) -> Reply<wire::ReadmeReply> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(
            catalog
                .readme(&who, &wanted.repository, &wanted.reference)
                .await,
        )
    }

    async fn set_readme(
        &self,
        request: Request<wire::SetReadmeRequest>,
    ) -> Reply<wire::AccessChange> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        changed(
            catalog
                .set_readme(&who, &wanted.repository, &wanted.readme)
                .await,
        )
    }

    async fn compare(
        &self,
        request: Request<wire::CompareImagesRequest>,
    ) -> Reply<wire::ImageComparison> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(catalog.compare(&who, wanted).await)
    }

    async fn summarize_findings(
        &self,
        request: Request<wire::SummarizeFindingsRequest>,
    ) -> Reply<wire::ScanOverview> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(
            catalog
                .grouped_findings(&who, &wanted.search, wanted.limit as usize)
                .await,
        )
    }
}
