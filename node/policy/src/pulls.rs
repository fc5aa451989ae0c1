//! Tracks when each manifest was last pulled. Each node buffers its pulls in memory and writes them to the log in
//! batches.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::age::Stamp;
use metadata::command::{ChangeResources, Command};
use metadata::feature_level::{self, RESOURCES_LEVEL};
use metadata::ids::LogTime;
use metadata::log::LogError;
use metadata::policy::{Pulls, image_name};
use metadata::resource::{ABSENT, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use mirror::{MirrorError, Result};
use oci::{Digest, RepositoryName};
use parking_lot::{Mutex, MutexGuard};
use proto::resource::LastPull;
use runtime::{DryRun, Job, Shutdown};
use tokio::sync::Notify;

use crate::Policies;

/// Once this many images have buffered pulls, the node writes the pulls to the log without waiting for the next
/// interval.
const EARLY: usize = 10_000;
/// The maximum number of images with buffered pulls. Pulls of further images are dropped, which should happen only
/// while the log is unavailable.
const PENDING_MAX: usize = 100_000;
const RETRY: Duration = Duration::from_secs(5);
const BATCH: usize = 1000;
/// The maximum number of attempts to write a batch. A write is rejected if another node has updated the same counts in
/// the meantime.
const ATTEMPTS: usize = 10;

type Image = (RepositoryName, Digest);

metadata::plain_kind! {
    /// The time at which this cluster began to record pulls. This resource is not backed up, because a restored cluster
    /// has no record of the pulls that happened after the backup.
    PullsSince(LastPull) = "pulls-since", const IS_BOOKKEEPING: bool = true;
}

pub(crate) fn known_since(
    view: &dyn MetadataView,
) -> std::result::Result<Option<Stamp>, ViewError> {
    Ok(resource::get::<PullsSince>(view, SINGLETON)?.map(|stored| stamp(stored.body)))
}

pub(crate) fn stamp(pull: LastPull) -> Stamp {
    Stamp {
        unix_ms: pull.unix_ms,
        log_time: pull.log_time_ms.map(LogTime),
    }
}

/// Returns the manifests whose pulls count as pulls of an image: the image itself first, and then its platforms.
fn parts(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    digest: Digest,
) -> std::result::Result<Vec<Digest>, ViewError> {
    let closure = query::closure(
        view,
        repository,
        [digest],
        query::Attachments::None,
        usize::MAX,
    )?;
    let platforms = closure
        .manifests
        .into_iter()
        .map(|(part, ..)| part)
        .filter(|part| *part != digest);
    Ok([digest].into_iter().chain(platforms).collect())
}

/// Returns the pulls of an image and of its platforms that the nodes have written to the log.
pub fn recorded_pulls(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    digest: Digest,
) -> std::result::Result<Vec<LastPull>, ViewError> {
    let mut pulls = Vec::new();
    for part in parts(view, repository, digest)? {
        pulls.extend(
            resource::get::<Pulls>(view, &image_name(repository, &part))?.map(|stored| stored.body),
        );
    }
    Ok(pulls)
}

#[derive(Default)]
pub(crate) struct State {
    pending: Mutex<HashMap<Image, LastPull>>,
    is_due: Notify,
}

impl State {
    fn pending(&self) -> MutexGuard<'_, HashMap<Image, LastPull>> {
        self.pending.lock()
    }

    /// Buffers one pull. For a HEAD request, `is_counted` is false. Such a request updates the time of the last pull
    /// but not the count, because clients send a HEAD before each GET.
    pub(crate) fn note(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        is_counted: bool,
        unix_ms: u64,
    ) {
        self.add(
            (repository.clone(), digest),
            LastPull {
                unix_ms,
                count: is_counted.into(),
                log_time_ms: None,
            },
        );
    }

    fn add(&self, image: Image, pull: LastPull) {
        let mut pending = self.pending();
        if let Some(known) = pending.get_mut(&image) {
            *known = merged(*known, pull);
        } else if pending.len() < PENDING_MAX {
            pending.insert(image, pull);
            if pending.len() == EARLY {
                self.is_due.notify_one();
            }
        }
    }
}

fn merged(one: LastPull, other: LastPull) -> LastPull {
    LastPull {
        unix_ms: one.unix_ms.max(other.unix_ms),
        count: one.count.saturating_add(other.count),
        log_time_ms: one.log_time_ms.max(other.log_time_ms),
    }
}

fn plan(view: &dyn MetadataView, pulled: &[(Image, LastPull)]) -> Result<ChangeResources> {
    let (mut change, log_time_ms) = (ChangeResources::default(), Some(query::time(view)?.0.0));
    for ((repository, digest), pull) in pulled {
        // Skip manifests that no longer exist. A pull record is only deleted together with its manifest, so a record
        // written now would stay forever.
        if query::manifest(view, repository, digest)?.is_some() {
            let name = image_name(repository, digest);
            let (known, revision) = resource::get::<Pulls>(view, &name)?
                .map_or((LastPull::default(), ABSENT), |stored| {
                    (stored.body, stored.revision)
                });
            change.puts.push(resource::put_command::<Pulls>(
                &name,
                merged(
                    known,
                    LastPull {
                        log_time_ms,
                        ..*pull
                    },
                ),
                Some(revision),
            )?);
        }
    }
    Ok(change)
}

impl Policies {
    /// Returns a manifest's pull count and last pull time, including the pulls that this node has buffered but not yet
    /// written.
    pub fn pulls_of(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        digest: Digest,
    ) -> std::result::Result<LastPull, ViewError> {
        let stored = resource::get::<Pulls>(view, &image_name(repository, &digest))?
            .map(|stored| stored.body);
        let pending = self
            .pulls
            .pending()
            .get(&(repository.clone(), digest))
            .copied();
        Ok(merged(
            stored.unwrap_or_default(),
            pending.unwrap_or_default(),
        ))
    }

    /// Returns [`Policies::pulls_of`] for an image and for each platform manifest below it. A client may pull a platform
    /// directly by its digest, and the image is then in use too.
    pub fn pulls_with_platforms(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        digest: Digest,
    ) -> std::result::Result<Vec<LastPull>, ViewError> {
        let parts = parts(view, repository, digest)?.into_iter();
        parts
            .map(|part| self.pulls_of(view, repository, part))
            .collect()
    }

    pub(crate) async fn record_pulls(self: Arc<Self>, work: Shutdown) {
        let interval = self.options.pull_interval;
        let mut job = Job::new(&work, "pull-times", "record pulls", interval)
            .retrying(RETRY, RETRY)
            .needing_quorum(metadata::log::quorum(&self.local.log));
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
        if !self.local.log.has_quorum() {
            return Err(MirrorError::Unavailable(LogError::QuorumLost.to_string()));
        }
        let pulled = Vec::from_iter(std::mem::take(&mut *self.pulls.pending()));
        for (number, batch) in pulled.chunks(BATCH).enumerate() {
            if let Err(error) = self.record(batch).await {
                for (image, pull) in &pulled[number * BATCH..] {
                    self.pulls.add(image.clone(), *pull);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the time since which the cluster has recorded pulls. If none is stored yet, it is initialized to the
    /// current time.
    pub(crate) async fn pulls_known_since(&self) -> Result<Stamp> {
        if let Some(since) = self.local.look(known_since)? {
            return Ok(since);
        }
        let now = LastPull {
            unix_ms: self.clock.unix_ms(),
            count: 0,
            log_time_ms: Some(self.local.look(query::time)?.0.0),
        };
        if !DryRun::is_active() {
            let put = resource::put::<PullsSince>(SINGLETON, now, Some(ABSENT))?;
            drop(self.local.propose(put).await?);
        }
        Ok(stamp(now))
    }

    async fn record(&self, pulled: &[(Image, LastPull)]) -> Result<()> {
        self.pulls_known_since().await?;
        for attempt in 1..=ATTEMPTS {
            let mut change = self.local.look(|view| Ok(plan(view, pulled)))??;
            // The last attempt overwrites concurrent updates. That may lose a few counts, but it saves the pull times
            // that retention depends on.
            if attempt == ATTEMPTS {
                change.puts.iter_mut().for_each(|put| put.expected = None);
            }
            if change.puts.is_empty()
                || self
                    .local
                    .propose(Command::ChangeResources(change))
                    .await?
                    .is_ok()
            {
                break;
            }
            self.local.barrier().await?;
        }
        Ok(())
    }
}
