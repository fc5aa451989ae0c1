//! Cache eviction. The leader keeps each upstream's cache within its size and age limits by deleting the least recently
//! pulled images.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::age::{Now, Stamp};
use metadata::cached::{self, Cached, Pullable};
use metadata::command::{Command, DeleteManifest, UnlinkBlob};
use metadata::ids::LogTime;
use metadata::imageset::{ImageSets, Keepers};
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::query::{self, Attachments};
use metadata::resource::{self, Stored};
use metadata::response::Rejection;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use proto::admin::UpstreamStatus;
use proto::resource::{CachedManifest, Upstream};
use runtime::Age as _;
use runtime::Job;

use super::Cache;
use registry::content::{Local, Result};

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a scan is at least this many times the scan's duration, so that a large cache is scanned less often.
const DUTY: u32 = 200;
const EVICTIONS_AT_ONCE: usize = 16;

struct Item {
    record: Stored<CachedManifest>,
    repository: RepositoryName,
    digest: Digest,
    /// The time since this manifest was last pulled. Pulling an index that lists the manifest, or the image to which
    /// the manifest is attached, also counts as a pull of the manifest.
    idle_ms: u64,
    /// The cumulative size of this manifest and of all protected or more recently used manifests, counting each blob
    /// once.
    running_bytes: u64,
    /// The reason why this manifest cannot be evicted, if any. Protected manifests count against the size limit first.
    protection: Option<Reason>,
    /// True if a tag used to point to this manifest, and the manifest is kept as that tag's fallback for an outage of
    /// the upstream.
    is_earlier: bool,
}

/// Delays the eviction of fallback images. If a tag's current image lacks a platform that clients have pulled, an
/// earlier image is served during an outage of the upstream. A pull of the current image therefore counts as a pull of
/// those earlier images too. `items` are the manifests of the repository `name`.
fn keep_earlier_images(
    view: &dyn MetadataView,
    name: &RepositoryName,
    items: &mut [Item],
    max_idle_ms: u64,
) -> std::result::Result<(), ViewError> {
    for (_, current, Pullable { whole, fallback }) in cached::incomplete_tags(view, name)? {
        let Some(used) = items.iter().find(|item| item.digest == current) else {
            continue;
        };
        let idle_ms = used.idle_ms;
        for item in items.iter_mut().filter(|item| item.digest != current) {
            // Once clients have pulled a newer image, the whole image expires after `max_idle_ms` without a pull.
            // Otherwise a single pull of a rare platform would keep that platform in use for ever.
            let has_expired = (1..item.idle_ms).contains(&max_idle_ms);
            let is_needed =
                fallback.digest == item.digest || (whole.digest == item.digest && !has_expired);
            if is_needed && idle_ms <= item.idle_ms {
                (item.idle_ms, item.is_earlier) = (idle_ms, true);
            }
        }
    }
    Ok(())
}

fn load(
    view: &dyn MetadataView,
    upstream: &str,
    now: Now,
    max_idle_ms: u64,
) -> std::result::Result<Vec<Item>, ViewError> {
    let records =
        resource::list::<Cached>(view, &format!("{upstream}/"), None, usize::MAX)?.into_iter();
    let mut items = Vec::from_iter(records.filter_map(|record| {
        let (name, digest) = record.name.split_once('@')?;
        Some(Item {
            repository: RepositoryName::parse(name).ok()?,
            digest: Digest::parse(digest).ok()?,
            idle_ms: now.age_ms(Stamp {
                unix_ms: record.body.used_unix_ms,
                log_time: record.body.used_log_time_ms.map(LogTime),
            }),
            running_bytes: 0,
            protection: None,
            is_earlier: false,
            record,
        })
    }));
    for items in items.chunk_by_mut(|one, next| one.repository == next.repository) {
        let name = items[0].repository.clone();
        keep_earlier_images(view, &name, items, max_idle_ms)?;
        let reasons = Reasons::of(view, &name)?;
        for item in items {
            item.protection = reasons.protecting_manifest(item.digest, Deleter::Eviction)?;
        }
    }
    Ok(items)
}

/// Returns an upstream's cached manifests: protected ones first, then the most recently used. Using a manifest counts
/// as using everything it references, because a client that already has an image only checks its tag.
fn items(
    view: &dyn MetadataView,
    upstream: &str,
    now: Now,
    max_idle_ms: u64,
) -> std::result::Result<Vec<Item>, ViewError> {
    let mut items = load(view, upstream, now, max_idle_ms)?;
    items.sort_by_key(|item| {
        (
            item.protection.is_none(),
            item.idle_ms,
            // Evict a tag's earlier image before its current image. Evicting the current image deletes the tag, which
            // makes the earlier image useless.
            item.is_earlier,
            Reverse(item.record.revision),
        )
    });
    let (mut placed, mut counted, mut running_bytes) = (HashMap::new(), HashSet::new(), 0);
    for item in &items {
        let key = (item.repository.clone(), item.digest);
        if placed.contains_key(&key) {
            continue;
        }
        let closure = query::closure(
            view,
            &item.repository,
            [item.digest],
            Attachments::ALL,
            usize::MAX,
        )?;
        let mut new = vec![key];
        for (digest, manifest, references) in closure.manifests {
            if !placed.contains_key(&(item.repository.clone(), digest)) {
                new.push((item.repository.clone(), digest));
                running_bytes += manifest.size_bytes;
            }
            for blob in references
                .blobs
                .into_iter()
                .filter(|blob| counted.insert(*blob))
            {
                running_bytes += query::blob(view, &blob)?.map_or(0, |blob| blob.size_bytes);
            }
        }
        placed.extend(
            new.into_iter()
                .map(|key| (key, (item.idle_ms, running_bytes))),
        );
    }
    for item in &mut items {
        (item.idle_ms, item.running_bytes) = placed[&(item.repository.clone(), item.digest)];
    }
    items.sort_by_key(|item| item.running_bytes);
    Ok(items)
}

/// Removes from `items` the manifests that also belong to an imported image set, and returns their records. They must
/// not be evicted, because an air-gapped site could not fetch them again.
fn take_imported(
    view: &dyn MetadataView,
    items: &mut Vec<Item>,
) -> std::result::Result<Vec<Stored<CachedManifest>>, ViewError> {
    let sets = resource::select::<ImageSets, _>(view, None, usize::MAX, |set| {
        (!set.body.signer.is_empty()).then_some(set.name)
    })?;
    let mut imported = Vec::new();
    for item in std::mem::take(items) {
        let mut is_imported = false;
        for set in sets.iter().filter(|_| item.is_in_set()) {
            let keepers = Keepers::of(view, &item.repository)?.with_attachments(true);
            is_imported |= keepers.only(set).manifest(item.digest)?.is_some();
        }
        if is_imported {
            imported.push(item.record);
        } else {
            items.push(item);
        }
    }
    Ok(imported)
}

impl Item {
    fn is_in_set(&self) -> bool {
        matches!(self.protection, Some(Reason::Set { .. }))
    }

    fn exceeds(&self, limits: &Upstream) -> bool {
        let exceeds = |value: u64, limit: u64| limit > 0 && value > limit;
        self.protection.is_none()
            && (exceeds(self.running_bytes, limits.max_bytes)
                || exceeds(self.idle_ms, limits.max_idle_ms))
    }
}

impl Cache {
    async fn items(&self, upstream: &str, max_idle_ms: u64) -> Result<Vec<Item>> {
        let (upstream, unix_ms) = (upstream.to_owned(), self.now_ms());
        self.local
            .scan(move |view| items(view, &upstream, Now::read(view, unix_ms)?, max_idle_ms))
            .await
    }

    /// Returns the settings and cache usage of every upstream.
    pub async fn statuses(&self) -> Result<Vec<UpstreamStatus>> {
        let mut statuses = Vec::new();
        for entry in &self.table()?.entries {
            let items = self.items(&entry.name, entry.settings.max_idle_ms).await?;
            statuses.push(UpstreamStatus {
                name: entry.name.clone(),
                upstream: Some(entry.settings.clone()),
                cached_manifests: items.len() as u64,
                cached_bytes: items.last().map_or(0, |item| item.running_bytes),
                is_configured: entry.revision.is_none(),
                kept_manifests: items.iter().filter(|item| item.is_in_set()).count() as u64,
            });
        }
        Ok(statuses)
    }

    /// Evicts an upstream's cached manifests, except those that are immutable or were also imported. Returns how many
    /// manifests no longer count as cached.
    pub async fn purge(&self, upstream: &str) -> Result<usize> {
        let mut items = self.items(upstream, 0).await?;
        items.retain(|item| !matches!(item.protection, Some(Reason::Immutable { .. })));
        let count = items.len();
        for record in self.local.look(|view| take_imported(view, &mut items))? {
            let forget = resource::delete::<Cached>(&record.name, Some(record.revision));
            drop(self.local.propose(forget).await?);
        }
        let (kept, others) = items.into_iter().partition(Item::is_in_set);
        // Eviction may not delete images that an image set protects, so delete those on behalf of the operator.
        let operator = self.local.acting_as(format!("upstream-removal:{upstream}"));
        self.evict_all(&operator, Deleter::Person, kept).await?;
        self.evict_all(&self.writer(upstream), Deleter::Eviction, others)
            .await?;
        Ok(count)
    }

    pub(super) async fn evict(self: Arc<Self>) {
        let mut job = Job::new(
            &self.work,
            "cache-eviction",
            "evict cached images",
            INTERVAL,
        )
        .on_leader(metadata::log::leading(&self.local.log));
        loop {
            let mut scanning = Duration::ZERO;
            job.run(self.enforce_limits(&mut scanning)).await;
            job.run_next_in(INTERVAL.max(scanning * DUTY));
        }
    }

    async fn enforce_limits(&self, scanning: &mut Duration) -> Result<()> {
        for entry in &self.table()?.entries {
            let (limits, started) = (&entry.settings, runtime::now());
            if limits.max_bytes == 0 && limits.max_idle_ms == 0 {
                continue;
            }
            let mut items = self.items(&entry.name, limits.max_idle_ms).await?;
            *scanning += started.age();
            if items
                .iter()
                .any(|item| item.record.body.used_log_time_ms.is_none())
            {
                self.local.now(self.now_ms()).await?;
            }
            items.retain(|item| item.exceeds(limits) && !self.copying.is_in_use(&item.repository));
            self.evict_all(&self.writer(&entry.name), Deleter::Eviction, items)
                .await?;
        }
        Ok(())
    }

    /// Deletes the manifests in `items` and unlinks their blobs. Rejected commands are ignored, because a manifest may
    /// already be deleted or a blob may still be used by another manifest.
    async fn evict_all(&self, local: &Local, deleter: Deleter, items: Vec<Item>) -> Result<()> {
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
                if let Err(Rejection::Kept(_) | Rejection::Immutable { .. }) =
                    local.delete(deleter, delete).await?
                {
                    return Ok(());
                }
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
                // Delete the cache record last, and only if the manifest has not been cached again in the meantime.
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use metadata::testing::images::Images;
    use proptest::collection::{btree_set, vec};
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(31), cases: 100, ..Config::default() })]

        #[test]
        fn an_index_that_stays_keeps_its_platforms_and_its_signature(
            indexes in vec((btree_set(0..6_u8, 1..3), 0..100_u64), 1..5),
            (max_bytes, max_idle_ms) in (0..120_u64, 0..100_u64),
        ) {
            let images = Images::new("hub/app");
            let cache = |put: metadata::command::PutManifest, used_unix_ms| {
                let digest = put.digest;
                images.push(put);
                images.apply(resource::put::<Cached>(&format!("hub/app@{digest}"), CachedManifest { used_unix_ms, ..CachedManifest::default() }, None).unwrap());
                digest
            };
            let mut wholes = Vec::new();
            for (number, (platforms, used_ms)) in indexes.iter().enumerate() {
                let bodies = Vec::from_iter(platforms.iter().map(|one| format!("p{one}")));
                let mut parts = Vec::from_iter(bodies.iter().map(|body| cache(images.image(body, &[&format!("layer {body}")], &[]), 0)));
                let index = cache(images.index(&format!("i{number}"), &Vec::from_iter(bodies.iter().map(String::as_str)), &[]), used_ms + 1);
                parts.push(cache(images.image(&format!("s{number}"), &[], &[oci::Tag::attached(&index, "sig").as_str()]), 0));
                wholes.push((index, parts, used_ms + 1));
            }
            let limits = Upstream { max_bytes, max_idle_ms, ..Upstream::default() };
            let mut items = items(&images.log.snapshot(), "hub", Now { unix_ms: 100, ..Now::default() }, max_idle_ms).unwrap();
            items.retain(|item| !item.exceeds(&limits));
            assert!(max_bytes == 0 || items.iter().all(|item| item.running_bytes <= max_bytes));
            let left = BTreeSet::from_iter(items.iter().map(|item| item.digest));
            for (index, parts, used_ms) in wholes {
                assert!(!left.contains(&index) || parts.iter().all(|part| left.contains(part)));
                assert!(max_bytes > 0 || left.contains(&index) == (max_idle_ms == 0 || 100 - used_ms <= max_idle_ms));
            }
        }
    }
}
