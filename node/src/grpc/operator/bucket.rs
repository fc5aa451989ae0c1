//! The gRPC adapter for object storage.

use std::sync::Arc;
use std::time::Duration;

use ::bucket::{BucketError, Load};
use admin::cluster::Cluster;
use admin::{Admin, AdminError, Principal};
use consensus::RaftNode;
use metadata::log::{self, MetadataLog as _};
use proto::admin::bucket_server::Bucket;
use proto::admin::{
    BucketStatus, BucketStatusRequest, BucketSweep, ClaimBucketRequest, LeaveBucketRequest,
    ObjectCursor, RestoreBucketReply, RestoreBucketRequest, SweepBucketRequest,
};
use proto::servers::{self, Handlers};
use rpc::{Auditor, Reply, reply};
use tonic::{Request, Status};

use crate::recovery::journal::restore::{LoadError, Restorer};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct BucketService {
    admin: Admin,
    cluster: Cluster,
    raft: Arc<RaftNode>,
    bucket: Option<Arc<Restorer>>,
}

pub(super) fn service(
    raft: Arc<RaftNode>,
    admin: Admin,
    cluster: Cluster,
    bucket: Option<Arc<Restorer>>,
) -> Handlers {
    servers::bucket(Arc::new(BucketService {
        admin,
        cluster,
        raft,
        bucket,
    }))
}

fn failed(error: BucketError) -> Status {
    match &error {
        BucketError::Log(cause) => rpc::status::of_log(cause, error.to_string()),
        _ => Status::failed_precondition(error.to_string()),
    }
}

impl BucketService {
    fn bucket(&self) -> Result<&Arc<Restorer>, Status> {
        self.bucket.as_ref().ok_or_else(|| {
            Status::failed_precondition("this node has no [bucket] in its configuration")
        })
    }

    async fn current(&self) -> Reply<BucketStatus> {
        let is_fenced = match &self.bucket {
            Some(restorer) => restorer.bucket.is_fenced().await,
            None => Ok(false),
        };
        let fresh = self
            .raft
            .barrier(runtime::now() + TIMEOUT)
            .await
            .map_err(AdminError::from);
        reply(fresh.and_then(|_| {
            Ok(BucketStatus {
                is_fenced: matches!(is_fenced, Ok(true)),
                owner_error: is_fenced
                    .err()
                    .map(|error| error.to_string())
                    .unwrap_or_default(),
                ..log::read(&*self.raft, ::bucket::status)?
            })
        }))
    }
}

#[tonic::async_trait]
impl Bucket for BucketService {
    async fn status(&self, _: Request<BucketStatusRequest>) -> Reply<BucketStatus> {
        self.current().await
    }

    async fn check_objects(&self, request: Request<ObjectCursor>) -> Reply<ObjectCursor> {
        let next = match &self.bucket {
            Some(restorer) => restorer
                .bucket
                .check_sizes(request.get_ref().after.parse().ok())
                .await
                .map_err(failed)?,
            None => None,
        };
        reply(Ok(ObjectCursor {
            after: next.map(|digest| digest.to_string()).unwrap_or_default(),
        }))
    }

    async fn find_archived(&self, request: Request<ObjectCursor>) -> Reply<ObjectCursor> {
        let after = request.get_ref().after.parse().ok();
        let next = match &self.bucket {
            Some(restorer) => restorer.bucket.find_archived(after).await.map_err(failed)?,
            None => None,
        };
        reply(Ok(ObjectCursor {
            after: next.map(|digest| digest.to_string()).unwrap_or_default(),
        }))
    }

    async fn restore(&self, request: Request<RestoreBucketRequest>) -> Reply<RestoreBucketReply> {
        let (restorer, load) = (
            self.bucket()?.clone(),
            if request.get_ref().allow_missing {
                Load::Partial
            } else {
                Load::Complete
            },
        );
        let keeps_rules = !request.get_ref().drop_placement_rules;
        let restored = Box::pin(restorer.restore(load, keeps_rules))
            .await
            .map_err(|error| match error {
                LoadError::Bucket(error @ BucketError::Damaged(_)) if load == Load::Complete => {
                    Status::failed_precondition(format!(
                        "{error}; --allow-missing restores the last intact state, if there is one"
                    ))
                }
                LoadError::Bucket(error) => failed(error),
                LoadError::Restore(error) => rpc::status::of_restore(&error),
            })?;
        Auditor::of(&request).record("bucket.restore", "", "").await;
        if restored.log_index > 0 && !restored.is_complete {
            reply(self.admin.pause_retention(&Principal::Operator).await)?;
        }
        reply(Ok(restored))
    }

    async fn leave(&self, request: Request<LeaveBucketRequest>) -> Reply<BucketStatus> {
        let bucket = &self.bucket()?.bucket;
        if !request.get_ref().cancel {
            let rooms = self.cluster.rooms().await;
            bucket.require_room_to_leave(&rooms).map_err(failed)?;
        }
        if !request.get_ref().cancel && bucket.leaves_as_copy().await.map_err(failed)? {
            reply(self.admin.detach_copy(&Principal::Operator).await)?;
        }

        bucket
            .leave(!request.get_ref().cancel)
            .await
            .map_err(failed)?;
        self.current().await
    }

    async fn claim(&self, _: Request<ClaimBucketRequest>) -> Reply<BucketStatus> {
        let bucket = &self.bucket()?.bucket;
        // This cluster's state may be out of date, so pause its sync rules, backups and retention first. Otherwise
        // these jobs would start as soon as the cluster owns the bucket again.
        if matches!(bucket.is_fenced().await, Ok(true)) {
            reply(self.admin.pause_after_rollback(&Principal::Operator).await)?;
        }
        bucket.take_over().await.map_err(failed)?;
        self.current().await
    }

    async fn sweep(&self, _: Request<SweepBucketRequest>) -> Reply<BucketSweep> {
        let swept = Box::pin(self.bucket()?.bucket.sweep_now()).await;
        reply(Ok(swept.map_err(failed)?))
    }
}
