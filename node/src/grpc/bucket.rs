//! The gRPC adapter for object storage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::AdminError;
use consensus::RaftNode;
use metadata::log::{self, MetadataLog as _};
use proto::admin::bucket_server::{Bucket, BucketServer};
use proto::admin::{BucketStatus, BucketStatusRequest};
use tonic::Request;

use super::access::{Reply, reply};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct BucketService(Arc<RaftNode>);

pub(super) fn service(raft: Arc<RaftNode>) -> BucketServer<BucketService> {
    BucketServer::new(BucketService(raft))
}

#[tonic::async_trait]
impl Bucket for BucketService {
    async fn status(&self, _: Request<BucketStatusRequest>) -> Reply<BucketStatus> {
        let fresh = self
            .0
            .barrier(Instant::now() + TIMEOUT)
            .await
            .map_err(AdminError::from);
        reply(fresh.and_then(|_| Ok(log::read(&*self.0, ::bucket::status)?)))
    }
}
