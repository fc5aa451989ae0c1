//! The leader keeps each upstream within its size and age limits, least recently pulled first.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::apply::try_out;
use metadata::command::{Command, DeleteManifest, UnlinkBlob};
use metadata::query;
use metadata::resource::{self, Stored};
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use proto::admin::UpstreamStatus;
use proto::resource::CachedManifest;
use runtime::Clock;

use super::Cache;
use super::upstreams::Cached;
use crate::Result;

const INTERVAL: Duration = Duration::from_secs(2);
/// A large cache is scanned less often: for at most one part in this many of the time.
const DUTY: u32 = 200;
const EVICTIONS_AT_ONCE: usize = 16;

struct Item {
    record: Stored<CachedManifest>,
    repository: RepositoryName,
    digest: Digest,
    /// Of this manifest and all that were pulled later, each blob counted once.
    running_bytes: u64,
}

/// Most recently pulled first.
fn items(view: &dyn MetadataView, upstream: &str) -> std::result::Result<Vec<Item>, ViewError> {
    let mut records = resource::list::<Cached>(view, &format!("{upstream}/"), None, usize::MAX)?;
    records.sort_by_key(|record| Reverse(record.body.used_unix_ms));
    let (mut counted, mut running_bytes, mut items) = (HashSet::new(), 0, Vec::new());
    for record in records {
        let (name, digest) = record.name.split_once('@').unwrap_or_default();
        let (Ok(repository), Ok(digest)) = (RepositoryName::parse(name), Digest::parse(digest))
        else {
            continue;
        };
        if let Some(manifest) = query::manifest(view, &repository, &digest)? {
            running_bytes += manifest.size_bytes;
            for blob in query::references(view, &repository, &digest)?
                .unwrap_or_default()
                .blobs
            {
                if counted.insert(blob) {
                    running_bytes += query::blob(view, &blob)?.map_or(0, |blob| blob.size_bytes);
                }
            }
        }
        items.push(Item {
            record,
            repository,
            digest,
            running_bytes,
        });
    }
    Ok(items)
}

impl Cache {
    async fn items(&self, upstream: &str) -> Result<Vec<Item>> {
        let upstream = upstream.to_owned();
        self.local.scan(move |view| items(view, &upstream)).await
    }

    /// Every upstream with what is cached of it.
    pub async fn statuses(&self) -> Result<Vec<UpstreamStatus>> {
        let mut statuses = Vec::new();
        for entry in &self.table()?.entries {
            let items = self.items(&entry.name).await?;
            statuses.push(UpstreamStatus {
                name: entry.name.clone(),
                upstream: Some(entry.settings.clone()),
                cached_manifests: items.len() as u64,
                cached_bytes: items.last().map_or(0, |item| item.running_bytes),
                is_configured: entry.revision.is_none(),
            });
        }
        Ok(statuses)
    }

    /// Evicts everything of an upstream, and returns how many manifests that was.
    pub async fn purge(&self, upstream: &str) -> Result<usize> {
        let items = self.items(upstream).await?;
        let count = items.len();
        self.evict_all(upstream, items).await.map(|()| count)
    }

    pub(super) async fn evict(self: Arc<Self>) {
        loop {
            let mut scanning = Duration::ZERO;
            if self.local.log.is_leader()
                && let Err(error) = self.enforce_limits(&mut scanning).await
            {
                tracing::warn!(%error, "failed to evict cached images");
            }
            tokio::time::sleep(INTERVAL.max(scanning * DUTY)).await;
        }
    }

    async fn enforce_limits(&self, scanning: &mut Duration) -> Result<()> {
        for entry in &self.table()?.entries {
            let (limits, started) = (&entry.settings, Instant::now());
            if limits.max_bytes == 0 && limits.max_idle_ms == 0 {
                continue;
            }
            let (mut items, now) = (self.items(&entry.name).await?, Clock::system().unix_ms());
            *scanning += started.elapsed();
            let exceeds = |value: u64, limit: u64| limit > 0 && value > limit;
            items.retain(|item| {
                exceeds(item.running_bytes, limits.max_bytes)
                    || exceeds(
                        now.saturating_sub(item.record.body.used_unix_ms),
                        limits.max_idle_ms,
                    )
            });
            self.evict_all(&entry.name, items).await?;
        }
        Ok(())
    }

    /// Rejections are expected: the manifest is gone already, or another one needs the blob.
    async fn evict_all(&self, upstream: &str, items: Vec<Item>) -> Result<()> {
        let local = &self.writer(upstream);
        let evictions = stream::iter(items).map(
            |Item {
                 record,
                 repository,
                 digest,
                 ..
             }| async move {
                let blobs = local
                    .look(|view| query::references(view, &repository, &digest))?
                    .unwrap_or_default()
                    .blobs;
                let delete = Command::DeleteManifest(DeleteManifest {
                    repository: repository.clone(),
                    digest,
                });
                // Asked first, or every pass would add a rejected entry to the log.
                if let Ok(Response::Rejected(Rejection::Immutable { .. })) =
                    local.look(|view| Ok(try_out(view, delete.clone())))?
                {
                    return Ok(());
                }
                drop(local.propose(delete).await?);
                for digest in blobs {
                    drop(
                        local
                            .propose(Command::UnlinkBlob(UnlinkBlob {
                                repository: repository.clone(),
                                digest,
                            }))
                            .await?,
                    );
                }
                // Last, and only if nobody has cached it again meanwhile.
                local
                    .propose(resource::delete::<Cached>(
                        &record.name,
                        Some(record.revision),
                    ))
                    .await
                    .map(drop)
            },
        );
        evictions
            .buffer_unordered(EVICTIONS_AT_ONCE)
            .try_collect()
            .await
    }
}
