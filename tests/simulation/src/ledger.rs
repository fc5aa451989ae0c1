//! What clients were told, against which the oracles judge.

use std::collections::BTreeSet;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::tests::linearizability::Operation;
use oci::Digest;
use tokio::time::Instant;

use crate::client::{Client, Failure};
use crate::images::Image;
use crate::lock;
use crate::report::Rule;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// A push was begun, and none was acknowledged.
    Attempted,
    Live,
    /// A delete was begun.
    Deleting,
    Deleted,
}

struct Entry {
    image: Arc<Image>,
    fate: Fate,
    since: Instant,
}

#[derive(Default)]
pub(crate) struct Ledger {
    entries: Mutex<Vec<Entry>>,
    /// The history of the tag that all clients move.
    pub(crate) shared_tag: Mutex<Vec<Operation<Digest>>>,
}

impl Ledger {
    pub(crate) fn set(&self, image: &Arc<Image>, fate: Fate) {
        let mut entries = lock(&self.entries);
        entries.retain(|entry| !Arc::ptr_eq(&entry.image, image));
        entries.push(Entry {
            image: image.clone(),
            fate,
            since: Instant::now(),
        });
    }

    pub(crate) fn is_live(&self, image: &Arc<Image>) -> bool {
        lock(&self.entries)
            .iter()
            .any(|entry| entry.fate == Fate::Live && Arc::ptr_eq(&entry.image, image))
    }

    /// Oldest first.
    pub(crate) fn with(&self, fate: Fate) -> Vec<Arc<Image>> {
        self.older(fate, Duration::ZERO)
    }

    /// Those that have had their fate for at least `age`.
    pub(crate) fn older(&self, fate: Fate, age: Duration) -> Vec<Arc<Image>> {
        self.aged(fate, age..)
    }

    /// Returns the images that have had their fate for a time within `ages`.
    pub(crate) fn aged(&self, fate: Fate, ages: impl RangeBounds<Duration>) -> Vec<Arc<Image>> {
        let entries = lock(&self.entries);
        let chosen = entries
            .iter()
            .filter(|entry| entry.fate == fate && ages.contains(&entry.since.elapsed()));
        chosen.map(|entry| entry.image.clone()).collect()
    }

    /// The blobs that some manifest may still need.
    pub(crate) fn needed(&self) -> BTreeSet<Digest> {
        let entries = lock(&self.entries);
        let kept = entries.iter().filter(|entry| entry.fate != Fate::Deleted);
        kept.flat_map(|entry| &entry.image.blobs)
            .map(|blob| blob.digest)
            .collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Image>> {
        lock(&self.entries)
            .iter()
            .map(|entry| entry.image.clone())
            .collect()
    }
}

impl Client<'_> {
    pub(crate) async fn push_recorded(&self, image: &Arc<Image>) -> Result<(), Failure> {
        self.cluster.ledger.set(image, Fate::Attempted);
        let pushed = self.push(image).await;
        self.cluster.count(if pushed.is_ok() {
            "pushes"
        } else {
            "failed pushes"
        });
        pushed.inspect(|()| self.cluster.ledger.set(image, Fate::Live))
    }

    /// Pulls a live image. A node may be unavailable, but must not deny the image or change it.
    pub(crate) async fn pull_checked(&self, image: &Arc<Image>) -> Result<(), Failure> {
        let pulled = self.pull(image).await;
        if !self.cluster.ledger.is_live(image) {
            return Ok(());
        }
        self.cluster.count(if pulled.is_ok() {
            "pulls"
        } else {
            "failed pulls"
        });
        if let Err(wrong @ (Failure::NotFound(_) | Failure::Wrong(_))) = &pulled {
            self.cluster.found(
                Rule::WrongAnswer,
                format!("{image} was acknowledged, but {wrong}"),
            );
        }
        pulled
    }
}
