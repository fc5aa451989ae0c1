//! Compares a listing of the bucket with the state: is every blob's object there, with its size?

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

/// Eight bytes for each listed object. Stores need not list in order, and streamed objects are not named by their digests.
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

/// Who compares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Walk {
    /// The leader's sweep, which finds garbage in the same listing.
    Sweep,
    /// An operator, who may have put damaged objects back.
    Request,
}

impl Bucket {
    /// Returns the number of blobs that it checked.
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
            // It may be newer than the listing.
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

    /// A sweep leaves an object that the store does not send to the repair job, or it would list everything again.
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

    /// Checks every object's presence and size, and replaces the damaged ones that this node has a copy of. It needs no cursor,
    /// and so returns none.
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
            // A copy that cannot be uploaded leaves its blob lost, which the caller sees.
            let replace = |digest| async move { drop(self.replace_damaged(&digest).await) };
            stream::iter(page)
                .for_each_concurrent(CHECKS_AT_ONCE, replace)
                .await;
        }
    }
}
