//! The leader deletes the objects and multipart uploads that nothing can need again. Leadership only saves work: the
//! rule holds on any node, at any lag.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::ids::{LogIndex, TicketId};
use metadata::query::{self, TicketState};
use metadata::{log, resource};
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt as _};
use oci::Digest;
use runtime::{Job, Shutdown};

use crate::upload::Uploads;
use crate::{BLOBS, Bucket, Result, parse_key};

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const BATCH: usize = 256;
const AT_ONCE: usize = 8;

fn unless_gone(outcome: object_store::Result<()>) -> Result<()> {
    match outcome {
        Err(Error::NotFound { .. }) => Ok(()),
        outcome => Ok(outcome?),
    }
}

impl Bucket {
    pub(crate) async fn sweep(self: Arc<Self>, walk_interval: Duration, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-sweep", "sweep the bucket", INTERVAL)
            .on_leader(log::leading(&self.log))
            .retrying(INTERVAL, RETRY_INTERVAL);
        let (mut deleted, mut walked) = (None, None::<Instant>);
        loop {
            let round = async {
                if !self.is_in_use() {
                    return Ok(());
                }
                if walked.is_none_or(|walked| walked.elapsed() >= walk_interval) {
                    self.claim().await?;
                    self.sweep_prefix(self.store.path(BLOBS)).await?;
                    walked = Some(Instant::now());
                }
                self.sweep_deleted(&mut deleted).await?;
                self.abort_uploads().await
            };
            job.run(round).await;
        }
    }

    /// Both facts come from one view. A ticket that this node has not seen yet is not closed.
    fn is_garbage(&self, digest: &Digest, ticket: TicketId) -> Result<bool> {
        self.look(|view| {
            Ok(query::ticket(view, ticket)? == TicketState::Closed
                && query::object_ticket(view, digest)? != Some(ticket))
        })
    }

    pub(crate) async fn sweep_prefix(&self, prefix: Path) -> Result<()> {
        let objects = self.store.objects.list(Some(&prefix)).err_into();
        objects
            .try_for_each_concurrent(AT_ONCE, |object| async move {
                match parse_key(&object.location) {
                    // The comparison keeps the objects of a cluster whose prefix lies inside this one.
                    Some((digest, ticket))
                        if self.key(&digest, ticket) == object.location
                            && self.is_garbage(&digest, ticket)? =>
                    {
                        // A walk can take long.
                        self.verify().await?;
                        unless_gone(self.store.objects.delete(&object.location).await)
                    }
                    _ => Ok(()),
                }
            })
            .await
    }

    async fn sweep_deleted(&self, after: &mut Option<(LogIndex, Digest)>) -> Result<()> {
        loop {
            let page = self.look(|view| query::deleted_blobs(view, *after, BATCH))?;
            let Some(last) = page
                .last()
                .map(|blob| (blob.record.deleted_index, blob.digest))
            else {
                return Ok(());
            };
            self.claim().await?;
            stream::iter(page)
                .map(|blob| self.sweep_prefix(self.directory(&blob.digest)))
                .buffer_unordered(AT_ONCE)
                .try_collect::<()>()
                .await?;
            *after = Some(last);
        }
    }

    async fn abort_uploads(&self) -> Result<()> {
        for upload in self.look(|view| resource::list::<Uploads>(view, "", None, usize::MAX))? {
            let key = Path::parse(&upload.body.key).map_err(Error::from)?;
            let Some((_, ticket)) = parse_key(&key) else {
                continue;
            };
            if self.look(|view| query::ticket(view, ticket))? == TicketState::Closed {
                unless_gone(
                    self.store
                        .multipart
                        .abort_multipart(&key, &upload.body.upload_id)
                        .await,
                )?;
                self.propose(resource::delete::<Uploads>(&upload.name, None))
                    .await?;
            }
        }
        Ok(())
    }
}
