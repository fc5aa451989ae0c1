//! Prepares a node to replace another registry. Before it serves requests, the node imports that registry's storage and
//! sets up the configured webhooks.

use std::sync::Arc;
use std::time::Duration;

use admin::{Admin, AdminError};
use bucket::{BucketError, Store};
use consensus::RaftNode;
use metadata::{log, query};
use mirror::import::Import;
use proto::admin::AddWebhookRequest;
use registry::Registry;
use runtime::{Live, Shutdown};
use tokio::sync::watch;

use crate::config::Config;
use crate::http::Pending;
use crate::recovery::journal::restore::Restorer;
use crate::startup_error::StartupError;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const BUCKET_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Takeover<'a> {
    pub(crate) config: &'a Config,
    pub(crate) live: &'a Live<Config>,
    pub(crate) settings: &'a admin::settings::Settings,
    pub(crate) raft: &'a Arc<RaftNode>,
    pub(crate) registry: &'a Arc<Registry>,
    pub(crate) admin: &'a Admin,
    pub(crate) bucket: Option<&'a (Store, Arc<Restorer>)>,
}

impl Takeover<'_> {
    pub(crate) fn start(self, work: &Shutdown) -> Result<Pending, StartupError> {
        let import = self.import()?;
        let webhooks = (self.live).map(|all| all.raw.notifications.webhooks().unwrap_or_default());
        let (raft, admin, bucket) = (
            self.raft.clone(),
            self.admin.clone(),
            self.bucket.map(|(_, bucket)| bucket.clone()),
        );
        let is_empty = log::read(&*raft, query::stats).is_ok_and(|stats| stats.repositories == 0);
        // Wait for the bucket if the registry is empty or an import is configured. An empty registry would look like
        // data loss while its content is still in the bucket. An import without the bucket could fill the local disk.
        let bucket = bucket.filter(|one| !one.bucket.is_in_use() && (is_empty || import.is_some()));
        let holds =
            import.is_some() || bucket.is_some() || (is_empty && !webhooks.get().is_empty());
        let (pending, receiver) = watch::channel(holds.then(|| "starting".to_owned()));
        // A single node waits until the bucket is in use, so that its first push is not stored only on the local disk.
        let is_alone = self.config.raw.cluster.members.len() <= 1;
        let (lacks_bucket, is_secluded) = (self.bucket.is_none(), self.config.is_secluded);
        let (jobs, reported) = (work.clone(), self.settings.all_reported().map(|all| *all));
        let prepare = async move {
            if let Some(bucket) = bucket {
                await_bucket(&bucket, import.is_some() || is_alone, &pending).await;
            }
            if let Some(import) = import {
                import.run(&pending).await;
            }
            // During a restore, the secrets of the restored webhooks may not be readable yet.
            if !is_secluded {
                if holds {
                    set_webhooks(&admin, &webhooks).await;
                }
                let following = follow_webhooks(admin, webhooks, reported);
                jobs.background("set up webhooks", following);
            }
            pending.send_replace(None);
            if lacks_bucket {
                let job = runtime::Job::new(
                    &jobs,
                    "bucket-setting",
                    "check whether the cluster uses a bucket",
                    4 * BUCKET_INTERVAL,
                );
                await_misconfiguration(&raft, &pending, job.steady()).await;
            }
        };
        drop(work.spawn(
            "take over",
            work.token().run_until_cancelled_owned(Box::pin(prepare)),
        ));
        Ok(receiver)
    }

    fn import(&self) -> Result<Option<Import>, StartupError> {
        let (from, log, registry) = (
            &self.config.raw.storage.import_from,
            self.raft.clone(),
            self.registry.clone(),
        );
        let import = match self.bucket {
            _ if from.is_empty() => None,
            Some((store, _)) if from == "bucket" => Some(Import::new(
                log,
                registry,
                store.contents(),
                self.config.raw.bucket.url.clone(),
            )),
            _ => Import::of_directory(log, registry, from)?,
        };
        Ok(import.filter(|import| !import.is_done().unwrap_or(false)))
    }
}

/// Keeps a node without `[bucket]` from serving while the cluster uses a bucket, because the node could not read the
/// blobs.
async fn await_misconfiguration(
    raft: &RaftNode,
    pending: &watch::Sender<Option<String>>,
    mut job: runtime::Job,
) {
    let reason = "the cluster keeps its blobs in a bucket, and this node has no [bucket] in its configuration";
    // Keep checking, because the cluster can stop using the bucket, and a lagging node may not have applied that change
    // yet.
    let check = async || {
        let is_in_use = log::read(raft, bucket::in_use)?.is_some();
        let previous = pending.send_replace(is_in_use.then(|| reason.to_owned()));
        if is_in_use && previous.is_none() {
            tracing::error!("{reason}");
        }
        Ok::<(), metadata::view::ViewError>(())
    };
    loop {
        job.run(check()).await;
    }
}

async fn await_bucket(
    restorer: &Restorer,
    until_in_use: bool,
    pending: &watch::Sender<Option<String>>,
) {
    let bucket = &restorer.bucket;
    while !bucket.is_in_use() && !bucket.is_leaving() {
        // Clients can see this reason, so leave out the object store's errors, which may contain hosts and keys. They
        // are in the log.
        let reason = match bucket.verify().await {
            Ok(()) if !until_in_use => return,
            Ok(()) | Err(BucketError::Log(_)) => {
                "waiting for every node to reach the bucket".to_owned()
            }
            Err(
                error @ (BucketError::Foreign(_)
                | BucketError::Ownerless
                | BucketError::OwnerDamaged),
            ) => error.to_string(),
            Err(_) => "the bucket cannot be reached; see the node's log".to_owned(),
        };
        pending.send_replace(restorer.waiting.borrow().clone().or(Some(reason)));
        tokio::time::sleep(BUCKET_INTERVAL).await;
    }
}

/// Sets the webhooks up again whenever they change. It also does so when the last holder has reported its configuration.
async fn follow_webhooks(
    admin: Admin,
    wanted: Live<Vec<AddWebhookRequest>>,
    all_reported: Live<bool>,
) {
    let follow = |_| wanted.clone().rerun(|_| set_webhooks(&admin, &wanted));
    all_reported.rerun(follow).await;
}

async fn set_webhooks(admin: &Admin, wanted: &Live<Vec<AddWebhookRequest>>) {
    loop {
        match admin
            .set_configured_webhooks(&|| wanted.get().to_vec())
            .await
        {
            // Every node makes the same change, so another one may be faster.
            Err(AdminError::Unavailable(_) | AdminError::Conflict | AdminError::NotFound(_)) => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => {
                return tracing::error!(%error, "failed to set up notifications.endpoints");
            }
            Ok(()) => return,
        }
    }
}
