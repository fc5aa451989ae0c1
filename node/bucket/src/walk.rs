//! Compares a listing of the bucket with the replicated state, to check that every blob's object exists and has the
//! right size.

use std::hash::{BuildHasher as _, RandomState};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::ids::NodeId;
use metadata::{bucket, query};
use object_store::{Error, ObjectMeta, ObjectStoreExt as _};
use oci::Digest;
use runtime::Pacer;

use crate::damage::{Condition, Recorded};
use crate::{Bucket, Result, keys};

const PAGE: usize = 256;
const CHECKS_AT_ONCE: usize = 16;

/// A listing of the bucket, stored as an 8-byte hash per object. The whole listing is kept in memory, because it cannot
/// be compared with the replicated state in digest order. Stores may list objects in any order, and the keys of
/// streamed objects contain no digest.
#[derive(Default)]
struct Listing {
    hasher: RandomState,
    objects: Vec<u64>,
}

impl Listing {
    fn fingerprint(&self, key: &str, size_bytes: u64) -> u64 {
        self.hasher.hash_one((key, size_bytes))
    }
}

/// The reason why the bucket is being listed and checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Walk {
    /// The leader's periodic sweep, which also uses the listing to find garbage.
    Sweep,
    /// An operator requested the check, or a scrub that checks only sizes is running. Damaged objects are read again,
    /// because an operator may have restored them.
    Request,
}

impl Bucket {
    /// Lists the bucket, records which blobs have a missing or damaged object, and returns the number of blobs checked.
    pub(crate) async fn walk(&self, walk: Walk) -> Result<u64> {
        let (mut listing, blobs) = (Listing::default(), self.store.path(keys::BLOBS));
        let mut pages = self.store.client.objects.list(Some(&blobs)).chunks(PAGE);
        while let Some(page) = pages.next().await {
            let page = page
                .into_iter()
                .collect::<object_store::Result<Vec<ObjectMeta>>>()?;
            for object in &page {
                let key = self.store.key(&object.location);
                listing.objects.push(listing.fingerprint(&key, object.size));
            }
            if walk == Walk::Sweep {
                self.fill_trash(page).await?;
            }
        }
        listing.objects.sort_unstable();
        let (mut count, mut after) = (0, None);
        loop {
            let page = self.look(|view| {
                let digests = query::blobs_of_node(view, NodeId::BUCKET, after.as_ref(), PAGE)?;
                after = digests.last().copied();
                let recorded = digests.into_iter().map(|one| Recorded::load(view, one));
                recorded
                    .filter_map(|one| one.transpose())
                    .collect::<std::result::Result<Vec<_>, _>>()
            })?;
            if after.is_none() {
                return Ok(count);
            }
            count += page.len() as u64;
            let checks = stream::iter(page).map(|recorded| self.compare(recorded, &listing, walk));
            let found = checks
                .buffer_unordered(CHECKS_AT_ONCE)
                .try_collect()
                .await?;
            self.record(found).await?;
            tokio::task::yield_now().await;
        }
    }

    async fn compare(
        &self,
        recorded: Recorded,
        listing: &Listing,
        walk: Walk,
    ) -> Result<(Recorded, Condition)> {
        let object = &recorded.object;
        let fingerprint = listing.fingerprint(&object.key, object.size_bytes);
        let is_listed = listing.objects.binary_search(&fingerprint).is_ok();
        let condition = match (recorded.condition, is_listed) {
            // The object may have been written after the listing, so check it directly.
            (Condition::Intact, false) => {
                match self
                    .store
                    .client
                    .objects
                    .head(&self.store.path(&object.key))
                    .await
                {
                    Ok(found) if found.size == object.size_bytes => Condition::Intact,
                    Err(Error::NotFound { .. }) => Condition::Missing,
                    _ => self.examine_for(walk, &recorded).await?,
                }
            }
            (Condition::Missing, true) => self.examine_for(walk, &recorded).await?,
            (Condition::Corrupt | Condition::Unreadable(_), true) if walk == Walk::Request => {
                self.examine_for(walk, &recorded).await?
            }
            (unchanged, _) => unchanged,
        };
        Ok((recorded, condition))
    }

    /// Reads an object and returns its condition. If the read fails during a sweep, this queues the object for the
    /// repair job and returns the recorded condition. Returning the error would make the sweep list the whole bucket
    /// again.
    async fn examine_for(&self, walk: Walk, recorded: &Recorded) -> Result<Condition> {
        match self.examine(recorded, &Pacer::new(0)).await {
            Err(_) if walk == Walk::Sweep => {
                self.suspects
                    .add(recorded.digest, recorded.object.key.clone());
                Ok(recorded.condition)
            }
            examined => examined,
        }
    }

    /// Checks one page of blobs, starting after the digest `after`, and records which of their objects the store has
    /// archived. Returns the cursor for the next page.
    ///
    /// An archived object appears in listings with its correct size, so this function reads one byte of each object to
    /// detect it.
    pub async fn find_archived(&self, after: Option<Digest>) -> Result<Option<Digest>> {
        if !self.is_leased() {
            return Ok(None);
        }
        let page =
            self.look(|view| query::blobs_of_node(view, NodeId::BUCKET, after.as_ref(), PAGE))?;
        let next = page.last().copied().filter(|_| page.len() == PAGE);
        let probes = stream::iter(page).map(|digest| self.probe_object(digest));
        let found: Vec<_> = probes
            .buffer_unordered(CHECKS_AT_ONCE)
            .try_collect()
            .await?;
        self.record(found.into_iter().flatten().collect()).await?;
        Ok(next)
    }

    /// Reads the first byte of an object that is recorded as intact. If that fails, returns the object's condition.
    async fn probe_object(&self, digest: Digest) -> Result<Option<(Recorded, Condition)>> {
        let recorded = self.look(|view| Recorded::load(view, digest))?;
        let Some(recorded) =
            recorded.filter(|one| one.condition == Condition::Intact && one.object.size_bytes > 0)
        else {
            return Ok(None);
        };
        let path = self.store.path(&recorded.object.key);
        if self
            .store
            .client
            .objects
            .get_range(&path, 0..1)
            .await
            .is_ok()
        {
            return Ok(None);
        }
        let condition = self.examine(&recorded, &Pacer::new(0)).await?;
        Ok(Some((recorded, condition)))
    }

    /// Checks that every object exists and has the right size. Damaged objects are uploaded again if this node has a
    /// copy. One call checks everything, so the returned cursor is always `None`.
    pub async fn check_sizes(&self, _after: Option<Digest>) -> Result<Option<Digest>> {
        self.barrier().await?;
        if !self.is_leased() {
            return Ok(None);
        }
        self.walk(Walk::Request).await?;
        let mut after = None;
        loop {
            let page = self.look(|view| bucket::damaged(view, after.as_ref(), PAGE))?;
            let Some(last) = page.last() else {
                return Ok(None);
            };
            after = Some(*last);
            // Ignore a failed upload. The blob then stays marked as lost, which the caller reports.
            let replace = |digest| async move { drop(self.replace_damaged(&digest).await) };
            stream::iter(page)
                .for_each_concurrent(CHECKS_AT_ONCE, replace)
                .await;
        }
    }
}
