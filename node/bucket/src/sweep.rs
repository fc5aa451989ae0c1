//! A job on the leader that finds permanently unused objects and aborts abandoned multipart uploads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::query::{self, TicketState};
use metadata::{log, resource};
use object_store::Error;
use object_store::path::Path;
use runtime::{Job, Shutdown};
use tokio::time::Instant;

use crate::upload::Uploads;
use crate::walk::Walk;
use crate::{Bucket, Result, keys};

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_LONGEST: Duration = Duration::from_secs(60);

impl Bucket {
    pub(crate) async fn sweep(self: Arc<Self>, walk_interval: Duration, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-sweep", "sweep the bucket", INTERVAL)
            .on_leader(log::leading(&self.log))
            .retrying(INTERVAL, RETRY_LONGEST);
        let mut walked = None::<Instant>;
        loop {
            let round = async {
                if !self.is_leased() {
                    return Ok(());
                }
                if self.wants_walk.swap(false, Ordering::Relaxed) {
                    walked = None;
                }
                if walked.is_none_or(|walked| walked.elapsed() >= walk_interval) {
                    self.claim().await?;
                    self.watch_versions().await?;
                    self.walk(Walk::Sweep).await?;
                    walked = Some(Instant::now());
                    self.trash_now.notify_one();
                    self.reserve.look_again();
                }
                self.abort_uploads().await
            };
            job.run(round).await;
        }
    }

    pub(crate) async fn abort_uploads(&self) -> Result<()> {
        for upload in self.look(|view| resource::list::<Uploads>(view, "", None, usize::MAX))? {
            let key = Path::parse(&upload.body.key).map_err(Error::from)?;
            let Some(ticket) = keys::ticket_of(key.as_ref()) else {
                continue;
            };
            if self.look(|view| query::ticket(view, ticket))? == TicketState::Closed {
                // Renew the lease first, so that a clone of the cluster cannot abort an upload that the original is
                // still running.
                self.beat(|_| {}).await?;
                let multipart = &self.store.client.multipart;
                match multipart
                    .abort_multipart(&key, &upload.body.upload_id)
                    .await
                {
                    Ok(()) | Err(Error::NotFound { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
                self.propose(resource::delete::<Uploads>(&upload.name, None))
                    .await?;
            }
        }
        Ok(())
    }
}
