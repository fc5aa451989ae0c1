//! The leader deletes the objects and multipart uploads that nothing can need again, the objects after a trash period.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::bucket::{Streamed, Trash};
use metadata::command::{ChangeResources, Command};
use metadata::query::{self, TicketState};
use metadata::{log, resource};
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStoreExt as _};
use proto::resource::TrashedObject;
use runtime::{Job, Shutdown};
use tokio::time::Instant;

use crate::upload::Uploads;
use crate::walk::Walk;
use crate::{Bucket, Result, keys};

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
                    self.empty_trash().await?;
                    walked = Some(Instant::now());
                }

                self.abort_uploads().await
            };
            job.run(round).await;
        }
    }

    /// Trashed objects stay where they are, so a state that needs them can still read them.
    pub(crate) async fn fill_trash(&self, listed: Vec<ObjectMeta>) -> Result<()> {
        let (mut puts, since_ms) = (Vec::new(), self.look(query::time)?.0.0);
        for ObjectMeta { location: path, .. } in listed {
            let (key, upload) = (self.store.key(&path), format!("{path} "));
            // While its upload is recorded, a streamed object can still get a digest.
            if self.look(|view| {
                Ok(keys::is_garbage(view, &key)?
                    && resource::list::<Uploads>(view, &upload, None, 1)?.is_empty()
                    && resource::get::<Trash>(view, &key)?.is_none())
            })? {
                puts.push(resource::put_command::<Trash>(
                    &key,
                    TrashedObject { since_ms },
                    None,
                )?);
            }
        }
        if !puts.is_empty() {
            self.propose(Command::ChangeResources(ChangeResources {
                puts,
                deletes: Vec::new(),
            }))
            .await?;
        }
        Ok(())
    }

    async fn empty_trash(&self) -> Result<()> {
        let mut after = None::<String>;
        loop {
            let (mut page, (now, _)) = self.look(|view| {
                Ok((
                    resource::list::<Trash>(view, "", after.as_deref(), BATCH)?,
                    query::time(view)?,
                ))
            })?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.name.clone());
            page.retain(|one| one.body.since_ms.saturating_add(self.upkeep.trash_ttl_ms) <= now.0);
            if page.is_empty() {
                continue;
            }
            // Fences every copy that does not know these to be garbage, and makes the journal know it.
            self.beat(|_| {}).await?;
            self.flush().await?;
            let due = Vec::from_iter(page.into_iter().map(|one| one.name));
            self.delete_all(due.clone()).await?;
            let mut deletes = Vec::from_iter(
                due.iter()
                    .map(|key| resource::delete_command::<Trash>(key, None)),
            );
            for key in &due {
                deletes.extend(
                    self.look(|view| keys::record_of(view, key))?
                        .map(|record| resource::delete_command::<Streamed>(&record.name, None)),
                );
            }
            self.propose(Command::ChangeResources(ChangeResources {
                puts: Vec::new(),
                deletes,
            }))
            .await?;
        }
    }

    pub(crate) async fn delete_all(&self, keys: Vec<String>) -> Result<()> {
        let delete = |key: String| async move {
            unless_gone(
                self.store
                    .client
                    .objects
                    .delete(&self.store.path(&key))
                    .await,
            )
        };
        stream::iter(keys)
            .map(delete)
            .buffer_unordered(AT_ONCE)
            .try_collect()
            .await
    }

    async fn abort_uploads(&self) -> Result<()> {
        for upload in self.look(|view| resource::list::<Uploads>(view, "", None, usize::MAX))? {
            let key = Path::parse(&upload.body.key).map_err(Error::from)?;
            let Some(ticket) = keys::ticket_of(key.as_ref()) else {
                continue;
            };
            if self.look(|view| query::ticket(view, ticket))? == TicketState::Closed {
                // A copy must not abort what the original is still uploading.
                self.beat(|_| {}).await?;
                unless_gone(
                    self.store
                        .client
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
