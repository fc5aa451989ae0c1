//! The gRPC adapter for repositories and tags.

use admin::catalog::{Catalog, Query, TagOrder};
use proto::admin as wire;
use proto::admin::content_server::{Content, ContentServer};
use tonic::Request;

use super::reply::{OPERATOR, Reply, changed, reply};

const PAGE: usize = 500;

pub(super) struct ContentService(Catalog);

pub(super) fn service(catalog: Catalog) -> ContentServer<ContentService> {
    ContentServer::new(ContentService(catalog))
}

#[tonic::async_trait]
impl Content for ContentService {
    async fn list_repositories(
        &self,
        request: Request<wire::ListRepositoriesRequest>,
    ) -> Reply<wire::RepositoryPage> {
        let wire::ListRepositoriesRequest { search, after, all } = request.into_inner();
        reply(
            self.0
                .repositories(
                    OPERATOR,
                    Query {
                        search,
                        after,
                        limit: PAGE,
                    },
                    all,
                )
                .await,
        )
    }

    async fn get_repository(
        &self,
        request: Request<wire::RepositoryRequest>,
    ) -> Reply<wire::Repository> {
        reply(self.0.repository(OPERATOR, &request.get_ref().name).await)
    }

    async fn delete_repository(
        &self,
        request: Request<wire::RepositoryRequest>,
    ) -> Reply<wire::DeleteRepositoryReply> {
        let deleted = self
            .0
            .delete_repository(OPERATOR, &request.get_ref().name)
            .await;
        reply(deleted.map(|deleted_manifests| wire::DeleteRepositoryReply { deleted_manifests }))
    }

    async fn delete_manifest(
        &self,
        request: Request<wire::DeleteManifestRequest>,
    ) -> Reply<wire::DeleteManifestReply> {
        let wanted = request.get_ref();
        reply(
            self.0
                .delete_with_platforms(OPERATOR, &wanted.repository, &wanted.digest)
                .await,
        )
    }

    async fn set_description(
        &self,
        request: Request<wire::SetDescriptionRequest>,
    ) -> Reply<wire::AccessChange> {
        let wanted = request.get_ref();
        changed(
            self.0
                .set_description(OPERATOR, &wanted.name, &wanted.description)
                .await,
        )
    }

    async fn list_tags(&self, request: Request<wire::ListTagsRequest>) -> Reply<wire::TagPage> {
        let wire::ListTagsRequest {
            repository,
            search,
            after,
        } = request.into_inner();
        reply(
            self.0
                .tags(
                    OPERATOR,
                    &repository,
                    Query {
                        search,
                        after,
                        limit: PAGE,
                    },
                    TagOrder::Name,
                )
                .await,
        )
    }

    async fn list_manifests(
        &self,
        request: Request<wire::ListManifestsRequest>,
    ) -> Reply<wire::ManifestPage> {
        let wanted = request.into_inner();
        let query = Query {
            search: String::new(),
            after: wanted.after,
            limit: PAGE,
        };
        reply(
            self.0
                .manifests(OPERATOR, &wanted.repository, query, wanted.untagged)
                .await,
        )
    }

    async fn delete_tag(
        &self,
        request: Request<wire::DeleteTagRequest>,
    ) -> Reply<wire::DeleteTagReply> {
        let wanted = request.get_ref();
        reply(
            self.0
                .delete_tag(OPERATOR, &wanted.repository, &wanted.tag)
                .await
                .map(|()| wire::DeleteTagReply {}),
        )
    }
}
