//! When manifests were last pulled. Each node collects its pulls and records them together.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metadata::command::{ChangeResources, Command};
use metadata::feature_level::{self, RESOURCES_LEVEL};
use metadata::policy::{Pulls, image_name};
use metadata::resource::{ABSENT, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use mirror::Result;
use oci::{Digest, RepositoryName};
use proto::resource::LastPull;
use runtime::{Clock, Job, Shutdown};
use tokio::sync::Notify;

use crate::Policies;

/// So many make the node record them early.
const EARLY: usize = 10_000;
/// More are dropped, which takes an outage of the log.
const PENDING_MAX: usize = 100_000;
const RETRY: Duration = Duration::from_secs(5);
const BATCH: usize = 1000;

metadata::plain_kind! {
    /// Not in backups: a restored cluster lacks the pulls since.
    PullsSince(LastPull) = "pulls-since", const IS_BOOKKEEPING: bool = true; const IN_BACKUPS: bool = false;
}

pub(crate) fn known_since(view: &dyn MetadataView) -> std::result::Result<Option<u64>, ViewError> {
    Ok(resource::get::<PullsSince>(view, SINGLETON)?.map(|stored| stored.body.unix_ms))
}

#[derive(Default)]
pub(crate) struct State {
    pending: Mutex<HashSet<(RepositoryName, Digest)>>,
    is_due: Notify,
}

impl State {
    fn pending(&self) -> MutexGuard<'_, HashSet<(RepositoryName, Digest)>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note(&self, repository: &RepositoryName, digest: Digest) {
        let mut pending = self.pending();
        if pending.len() < PENDING_MAX
            && pending.insert((repository.clone(), digest))
            && pending.len() == EARLY
        {
            self.is_due.notify_one();
        }
    }
}

impl Policies {
    pub(crate) async fn record_pulls(self: Arc<Self>, work: Shutdown) {
        let interval = self.options.pull_interval;
        let mut job =
            Job::new(&work, "pull-times", "record pulls", interval).retrying(RETRY, RETRY);
        loop {
            drop(tokio::time::timeout(interval, self.pulls.is_due.notified()).await);
            job.run_next_in(Duration::ZERO);
            while let Some(Err(_)) = job.run(self.record_pending()).await {}
        }
    }

    async fn record_pending(&self) -> Result<()> {
        if !self
            .local
            .look(|view| feature_level::is_active(view, RESOURCES_LEVEL))?
        {
            return Ok(());
        }
        let pulled = Vec::from_iter(std::mem::take(&mut *self.pulls.pending()));
        for (number, batch) in pulled.chunks(BATCH).enumerate() {
            if let Err(error) = self.record(batch).await {
                self.pulls
                    .pending()
                    .extend(pulled[number * BATCH..].iter().cloned());
                return Err(error);
            }
        }
        Ok(())
    }

    /// From when on the cluster knows its pulls; at the latest, now.
    pub(crate) async fn pulls_known_since(&self) -> Result<u64> {
        if let Some(unix_ms) = self.local.look(known_since)? {
            return Ok(unix_ms);
        }
        let now = LastPull {
            unix_ms: Clock::system().unix_ms(),
        };
        drop(
            self.local
                .propose(resource::put::<PullsSince>(SINGLETON, now, Some(ABSENT))?)
                .await?,
        );
        Ok(now.unix_ms)
    }

    async fn record(&self, pulled: &[(RepositoryName, Digest)]) -> Result<()> {
        self.pulls_known_since().await?;
        let (pull, mut puts) = (
            LastPull {
                unix_ms: Clock::system().unix_ms(),
            },
            Vec::new(),
        );
        for (repository, digest) in pulled {
            // A record goes with its manifest, so one without it would stay for ever.
            if self
                .local
                .look(|view| query::manifest(view, repository, digest))?
                .is_some()
            {
                puts.push(resource::put_command::<Pulls>(
                    &image_name(repository, digest),
                    pull,
                    None,
                )?);
            }
        }
        if !puts.is_empty() {
            drop(
                self.local
                    .propose(Command::ChangeResources(ChangeResources {
                        puts,
                        deletes: Vec::new(),
                    }))
                    .await?,
            );
        }
        Ok(())
    }
}
