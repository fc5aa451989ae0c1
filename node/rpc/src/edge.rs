//! The gRPC adapter for warming the blob caches of edge nodes.

use std::sync::Arc;
use std::time::Duration;

use metadata::ids::LogIndex;
use mirror::cache::Cache;
use oci::{Digest, Platforms, Reference, RepositoryName};
use proto::admin::edge_server::Edge;
use proto::admin::warm_reply::State;
use proto::admin::{EdgeCache, WarmImage, WarmReply};
use proto::servers::{self, Handlers};
use registry::{Caller, Freshness, Registry, RegistryError, WarmState};
use tonic::{Request, Response, Status};

use super::heal::milliseconds;
use super::reply::Reply;
use super::status::of_admin;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct EdgeService {
    registry: Arc<Registry>,
    upstreams: Arc<Cache>,
}

pub(super) fn service(registry: Arc<Registry>, upstreams: Arc<Cache>) -> Handlers {
    servers::edge(Arc::new(EdgeService {
        registry,
        upstreams,
    }))
}

/// Returns the statistics of this node's blob cache, or `None` if it has no cache.
pub fn cache(registry: &Registry) -> Option<EdgeCache> {
    let (cache, fetched) = (registry.cache_status()?, registry.fetched_bytes());
    Some(EdgeCache {
        blobs: cache.blobs,
        bytes: cache.bytes,
        max_bytes: cache.max_bytes,
        hits: cache.hits,
        misses: cache.misses,
        fetched_far_bytes: fetched.far,
        fetched_near_bytes: fetched.near,
        state_age_ms: registry.state_age().map(milliseconds),
    })
}

fn invalid(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

fn failed(error: RegistryError) -> Status {
    of_admin(error.into())
}

#[tonic::async_trait]
impl Edge for EdgeService {
    async fn resolve(&self, request: Request<WarmImage>) -> Reply<WarmImage> {
        let (image, caller) = (
            request.into_inner(),
            Caller::until(runtime::now() + TIMEOUT),
        );
        let name = RepositoryName::parse(&image.repository).map_err(invalid)?;
        let platforms = Platforms::parse(&image.platforms).map_err(invalid)?;
        let reference = Reference::parse(&image.reference).map_err(invalid)?;
        self.registry
            .refresh(&caller, Freshness::Current)
            .await
            .map_err(failed)?;
        let fetched = Box::pin(self.upstreams.fetch_image(&name, &reference, &platforms)).await;
        let reference = fetched
            .map_err(|error| of_admin(error.into()))?
            .map_or(reference, Reference::Digest);
        let caller = Caller::until(runtime::now() + TIMEOUT);
        let found = self
            .registry
            .manifest_info(&caller, &name, &reference)
            .await
            .map_err(failed)?;
        Ok(Response::new(WarmImage {
            reference: found.value.digest.to_string(),
            revision: found.revision.0,
            ..image
        }))
    }

    async fn warm(&self, request: Request<WarmImage>) -> Reply<WarmReply> {
        let image = request.into_inner();
        let caller = Caller {
            min_revision: Some(LogIndex(image.revision)),
            ..Caller::until(runtime::now() + TIMEOUT)
        };
        let name = RepositoryName::parse(&image.repository).map_err(invalid)?;
        let platforms = Platforms::parse(&image.platforms).map_err(invalid)?;
        let digest = Digest::parse(&image.reference).map_err(invalid)?;
        let wanted = self.registry.edge_image(name, digest).only(platforms);
        if image.verify {
            self.registry
                .verify_cached(&caller, &wanted)
                .await
                .map_err(failed)?;
        }
        let progress = self.registry.warm(&caller, &wanted).await.map_err(failed)?;
        let (state, detail) = match (progress.state, progress.absent_manifests) {
            (WarmState::Ready, 0) => (State::Ready, String::new()),
            (WarmState::Ready, absent) => (
                State::Partial,
                format!(
                    "the image is incomplete: the cluster lacks {absent} of the image's platforms"
                ),
            ),
            (WarmState::Fetching, _) => (State::Fetching, progress.error.unwrap_or_default()),
            (WarmState::Excluded, _) => (
                State::Excluded,
                "a placement rule keeps the image out of this region".to_owned(),
            ),
            (WarmState::TooLarge, _) => (
                State::Failed,
                "the image is larger than this edge's cache limit (storage.cache_max_bytes) or \
                 its free disk space"
                    .to_owned(),
            ),
            (WarmState::Incomplete, _) => (
                State::Failed,
                "the image cannot be fetched completely. Possible causes: it was deleted, its \
                 platform was not copied to this cluster, it has lost blobs, or it has too many \
                 manifests"
                    .to_owned(),
            ),
        };
        Ok(Response::new(WarmReply {
            state: state.into(),
            size_bytes: progress.size_bytes,
            received_bytes: progress.received_bytes,
            detail,
        }))
    }
}
