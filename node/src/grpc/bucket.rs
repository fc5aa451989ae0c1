//! The gRPC adapter for object storage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ::bucket::BucketError;
use admin::AdminError;
use consensus::RaftNode;
use metadata::log::{self, MetadataLog as _};
use proto::admin::bucket_server::{Bucket, BucketServer};
use proto::admin::{BucketStatus, BucketStatusRequest, ClaimBucketRequest, ObjectCursor};
use tonic::{Request, Status};

use super::access::{Reply, reply};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct BucketService {
    raft: Arc<RaftNode>,
    bucket: Option<Arc<::bucket::Bucket>>,
}

pub(super) fn service(
    raft: Arc<RaftNode>,
    bucket: Option<Arc<::bucket::Bucket>>,
) -> BucketServer<BucketService> {
    BucketServer::new(BucketService { raft, bucket })
}

fn failed(error: BucketError) -> Status {
    match &error {
        BucketError::Log(cause) => super::status::of_log(cause, error.to_string()),
        _ => Status::failed_precondition(error.to_string()),
    }
}

impl BucketService {
    fn bucket(&self) -> Result<&Arc<::bucket::Bucket>, Status> {
        self.bucket.as_ref().ok_or_else(|| {
            Status::failed_precondition("this node has no [bucket] in its configuration")
        })
    }

    async fn current(&self) -> Reply<BucketStatus> {
        let fresh = self
            .raft
            .barrier(Instant::now() + TIMEOUT)
            .await
            .map_err(AdminError::from);
        reply(fresh.and_then(|_| Ok(log::read(&*self.raft, ::bucket::status)?)))
    }
}

#[tonic::async_trait]
impl Bucket for BucketService {
    async fn status(&self, _: Request<BucketStatusRequest>) -> Reply<BucketStatus> {
        self.current().await
    }

    async fn check_objects(&self, request: Request<ObjectCursor>) -> Reply<ObjectCursor> {
        let next = match &self.bucket {
            Some(bucket) => bucket
                .check_sizes(request.get_ref().after.parse().ok())
                .await
                .map_err(failed)?,
            None => None,
        };
        reply(Ok(ObjectCursor {
            after: next.map(|digest| digest.to_string()).unwrap_or_default(),
        }))
    }

    async fn claim(&self, _: Request<ClaimBucketRequest>) -> Reply<BucketStatus> {
        self.bucket()?.take_over().await.map_err(failed)?;
        self.current().await
    }
}
