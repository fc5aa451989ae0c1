//! The gRPC adapter for garbage collection, and for restoring deleted tags and manifests.

mod immediate;

use std::sync::Arc;
use std::time::Duration;

use admin::catalog::Catalog;
use admin::gc::GarbageCollection;
use oci::{Digest, RepositoryName};
use proto::admin as wire;
use proto::admin::gc_client::GcClient;
use proto::admin::gc_server::Gc;
use proto::servers::{self, Handlers};
use registry::Registry;
use registry::gc::GcError;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::audit::Auditor;
use super::caller::{Caller, open};
use super::reply::{Reply, reply};
use super::{Members, status, was_forwarded};

/// The timeout for one round of garbage collection. It is long because a round may scan every manifest.
const ROUND_TIME: Duration = Duration::from_secs(3600);
/// The request header that tells the leader not to write an audit event for a GC round. The node that forwards the
/// request writes the event instead, with the name of the user who made the request.
const AUDITED: &str = "argosy-audited";
/// The default and maximum number of items in one page of a list.
const PAGE: usize = 1_000;

struct GcFront {
    gc: GarbageCollection,
    registry: Arc<Registry>,
    members: Members,
    catalog: Catalog,
}

pub(super) fn service(
    services: &admin::Services,
    registry: Arc<Registry>,
    members: Members,
) -> Handlers {
    servers::gc(Arc::new(GcFront {
        gc: services.gc.clone(),
        registry,
        members,
        catalog: services.catalog.clone(),
    }))
}

/// Asks the leader to run a round of garbage collection. The caller writes the audit event.
pub async fn run_on_leader(members: &Members) -> Reply<wire::GcRunReply> {
    let (channel, mut request) = members
        .forward(None, wire::GcRunRequest::default(), ROUND_TIME)
        .await?;
    request
        .metadata_mut()
        .insert(AUDITED, MetadataValue::from_static("1"));
    GcClient::new(channel).run(request).await
}

fn failed(error: GcError) -> Status {
    status::of_gc(&error)
}

fn digest(text: &str) -> Result<Digest, Status> {
    Digest::parse(text).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn repository(text: &str) -> Result<RepositoryName, Status> {
    RepositoryName::parse(text).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn page(limit: u32) -> usize {
    match limit as usize {
        0 => PAGE,
        limit => limit.min(PAGE),
    }
}

fn after(position: &[u8]) -> Option<&[u8]> {
    Some(position).filter(|position| !position.is_empty())
}

#[tonic::async_trait]
impl Gc for GcFront {
    async fn status(&self, request: Request<wire::GcStatusRequest>) -> Reply<wire::GcStatusReply> {
        reply(self.gc.status(&Caller::of(&request)?.principal).await)
    }

    async fn run(&self, request: Request<wire::GcRunRequest>) -> Reply<wire::GcRunReply> {
        let who = Caller::of(&request)?.principal;
        let round = if was_forwarded(&request) {
            let is_audited = request.metadata().contains_key(AUDITED);
            self.gc.run_forwarded(&who, is_audited).await
        } else {
            self.gc.run(&who).await
        };
        reply(round.map(|round| wire::GcRunReply {
            round: Some(round),
            node_id: self.members.raft.leader().map_or(0, |leader| leader.0),
        }))
    }

    async fn run_now(
        &self,
        request: Request<wire::GcRunRequest>,
    ) -> Result<Response<wire::GcRunNowReply>, Status> {
        // Write the audit event first, because an interrupted round may already have purged manifests.
        let abandons = request.get_ref().abandon_pushes;
        let detail = if abandons {
            "now, abandoning pushes"
        } else {
            "now"
        };
        Auditor::of(&request).record("gc.run", "", detail).await;
        let done = self.collect_now(abandons).await;
        done.map(Response::new).map_err(failed)
    }

    async fn list_uses(
        &self,
        request: Request<wire::ListUsesRequest>,
    ) -> Result<Response<wire::ListUsesReply>, Status> {
        self.own_uses(request.into_inner()).await.map(Response::new)
    }

    async fn free_space(
        &self,
        request: Request<wire::FreeSpaceRequest>,
    ) -> Result<Response<wire::FreeSpaceReply>, Status> {
        let freed = self.free_own_space(request.into_inner()).await;
        freed.map(Response::new).map_err(failed)
    }

    async fn dry_run(&self, request: Request<wire::GcDryRunRequest>) -> Reply<wire::GcDryRunReply> {
        let (who, wanted) = (Caller::of(&request)?.principal, request.get_ref());
        let (position, limit) = (after(&wanted.after), page(wanted.limit));
        reply(self.gc.candidates(&who, position, limit).await)
    }

    async fn pause(&self, request: Request<wire::GcPauseRequest>) -> Reply<wire::GcPauseReply> {
        let who = Caller::of(&request)?.principal;
        let paused = self.gc.pause(&who, &request.get_ref().reason).await;
        reply(paused.map(|()| wire::GcPauseReply {}))
    }

    async fn resume(&self, request: Request<wire::GcResumeRequest>) -> Reply<wire::GcResumeReply> {
        let resumed = self.gc.resume(&Caller::of(&request)?.principal).await;
        reply(resumed.map(|()| wire::GcResumeReply {}))
    }

    async fn explain(
        &self,
        request: Request<wire::GcExplainRequest>,
    ) -> Reply<wire::GcExplainReply> {
        let who = Caller::of(&request)?.principal;
        reply(self.gc.explain(&who, &request.get_ref().digest).await)
    }

    async fn tag_history(
        &self,
        request: Request<wire::TagHistoryRequest>,
    ) -> Reply<wire::TagHistoryReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        let events = catalog
            .tag_events(&who, &wanted.repository, &wanted.tag, page(wanted.limit))
            .await;
        reply(events.map(|events| wire::TagHistoryReply { events }))
    }

    async fn restore_tag(
        &self,
        request: Request<wire::RestoreTagRequest>,
    ) -> Reply<wire::RestoreTagReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        reply(
            catalog
                .restore_tag(&who, &wanted.repository, &wanted.tag, wanted.revision)
                .await,
        )
    }

    async fn deleted_manifests(
        &self,
        request: Request<wire::DeletedManifestsRequest>,
    ) -> Reply<wire::DeletedManifestsReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        let name = Some(wanted.repository.as_str()).filter(|name| !name.is_empty());
        reply(
            catalog
                .deleted_from(&who, name, after(&wanted.after), page(wanted.limit))
                .await,
        )
    }

    async fn restore_manifest(
        &self,
        request: Request<wire::RestoreManifestRequest>,
    ) -> Reply<wire::RestoreManifestReply> {
        let (catalog, who, wanted) = open(&self.catalog, request)?;
        let tags = catalog
            .restore(&who, &wanted.repository, &wanted.digest)
            .await;
        reply(tags.map(|tags| wire::RestoreManifestReply { tags }))
    }
}
