//! The gRPC adapter for repositories and tags.

use std::sync::Arc;

use admin::catalog::{Accuracy, Catalog, Query, TagOrder};
use proto::admin as wire;
use proto::admin::content_server::Content;
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{Reply, changed, reply};

const PAGE: usize = 500;

pub(super) struct ContentService(Catalog);

pub(super) fn service(catalog: Catalog) -> Handlers {
    servers::content(Arc::new(ContentService(catalog)))
}

#[tonic::async_trait]
impl Content for ContentService {
    async fn list_repositories(
        &self,
        request: Request<wire::ListRepositoriesRequest>,
    ) -> Reply<wire::RepositoryPage> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        let query = Query {
            search: wanted.search,
            after: wanted.after,
            limit: PAGE,
        };
        reply(catalog.repositories(&who, query, wanted.all).await)
    }

    async fn get_repository(
        &self,
        request: Request<wire::RepositoryRequest>,
    ) -> Reply<wire::Repository> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(catalog.repository(&who, &wanted.name).await)
    }

    async fn usage(&self, request: Request<wire::UsageRequest>) -> Reply<wire::UsageReport> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        let (pattern, limit) = (&wanted.pattern, wanted.limit as usize);
        reply(if wanted.by_team {
            catalog
                .usage_by_team(&who, pattern, (limit, wanted.days), Accuracy::Exact)
                .await
        } else {
            catalog.usage(&who, pattern, limit).await
        })
    }

    async fn get_activity(&self, request: Request<wire::ActivityRequest>) -> Reply<wire::Activity> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(
            catalog
                .activity(&who, &wanted.repository, wanted.days)
                .await,
        )
    }

    async fn find_images(
        &self,
        request: Request<wire::FindImagesRequest>,
    ) -> Reply<wire::FoundImages> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(catalog.find(&who, wanted).await)
    }

    async fn read_name(&self, request: Request<wire::ReadNameRequest>) -> Reply<wire::NameReading> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(catalog.read_name(&who, wanted).await)
    }

    async fn delete_repository(
        &self,
        request: Request<wire::RepositoryRequest>,
    ) -> Reply<wire::DeleteRepositoryReply> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        let deleted = catalog.delete_repository(&who, &wanted.name).await;
        reply(deleted.map(|deleted_manifests| wire::DeleteRepositoryReply { deleted_manifests }))
    }

    async fn delete_manifest(
        &self,
        request: Request<wire::DeleteManifestRequest>,
    ) -> Reply<wire::DeleteManifestReply> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(
            catalog
                .delete_with_platforms(&who, &wanted.repository, &wanted.digest)
                .await,
        )
    }

    async fn delete_untagged(
        &self,
        request: Request<wire::DeleteUntaggedRequest>,
    ) -> Reply<wire::DeleteUntaggedReply> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        reply(
            catalog
                .delete_untagged_sparing(&who, &wanted.repositories, wanted.spares_in_use)
                .await,
        )
    }

    async fn set_description(
        &self,
        request: Request<wire::SetDescriptionRequest>,
    ) -> Reply<wire::AccessChange> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        changed(
            catalog
                .set_description(&who, &wanted.name, &wanted.description)
                .await,
        )
    }

    async fn list_tags(&self, request: Request<wire::ListTagsRequest>) -> Reply<wire::TagPage> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        let query = Query {
            search: wanted.search,
            after: wanted.after,
            limit: PAGE,
        };
        let order = if wanted.by_time {
            TagOrder::Pushed
        } else if wanted.by_version {
            TagOrder::Version
        } else {
            TagOrder::Name
        };
        reply(catalog.tags(&who, &wanted.repository, query, order).await)
    }

    async fn list_manifests(
        &self,
        request: Request<wire::ListManifestsRequest>,
    ) -> Reply<wire::ManifestPage> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        let query = Query {
            search: String::new(),
            after: wanted.after,
            limit: PAGE,
        };
        reply(
            catalog
                .manifests(&who, &wanted.repository, query, wanted.untagged)
                .await,
        )
    }

    async fn delete_tag(
        &self,
        request: Request<wire::DeleteTagRequest>,
    ) -> Reply<wire::DeleteTagReply> {
        let (catalog, who, wanted) = open(&self.0, request)?;
        let deleted = catalog
            .delete_matching_tags(&who, &wanted.repository, &wanted.tag)
            .await;
        reply(deleted.map(|tags| wire::DeleteTagReply { tags }))
    }
}
