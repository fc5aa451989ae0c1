//! The copies of blobs that are really on the disks, compared with those that the cluster has recorded.

use std::collections::{BTreeMap, BTreeSet};

use metadata::query;
use oci::Digest;
use storage::blob::{BlobStore as _, Verified};

use crate::cluster::Cluster;
use crate::facts::{Facts, Member, count_regions, count_zones};
use crate::images::Image;
use crate::ledger::Fate;
use crate::lock;
use crate::plan::Goal;

/// The copies that the plan has destroyed, each as its machine and its digest.
#[derive(Default)]
pub(crate) struct Losses {
    /// The copies that were wiped or corrupted since the cluster last healed.
    pub(crate) destroyed: BTreeSet<(usize, Digest)>,
    /// The copies that were ever corrupted. Only these need to be hashed to see whether they are intact.
    pub(crate) corrupted: BTreeSet<(usize, Digest)>,
}

/// The blobs on every disk at one moment, whether the machine runs or not.
pub(crate) struct Stock {
    /// The blobs of each machine, including corrupt ones.
    pub(crate) disks: BTreeMap<usize, BTreeSet<Digest>>,
    corrupt: BTreeSet<(usize, Digest)>,
}

impl Stock {
    pub(crate) async fn take(cluster: &Cluster) -> anyhow::Result<Stock> {
        let mut disks = BTreeMap::new();
        for machine in 0..cluster.machines.len() {
            let blobs = cluster.blobs(machine).list(None, usize::MAX).await?;
            disks.insert(machine, blobs.into_iter().map(|blob| blob.digest).collect());
        }
        let corrupted = lock(&cluster.losses).corrupted.clone();
        let mut corrupt = BTreeSet::new();
        for (machine, digest) in corrupted {
            let blobs = cluster.blobs(machine);
            let verified = blobs.verify(&digest, &|_| Box::pin(async {})).await?;
            if matches!(verified, Verified::Damaged(_)) {
                corrupt.insert((machine, digest));
            }
        }
        Ok(Stock { disks, corrupt })
    }

    /// Returns true if the machine has an intact copy of the blob.
    pub(crate) fn has(&self, machine: usize, digest: &Digest) -> bool {
        self.disks[&machine].contains(digest) && !self.corrupt.contains(&(machine, *digest))
    }

    /// Returns true if any disk has a corrupt copy.
    pub(crate) fn has_corrupt_copy(&self) -> bool {
        !self.corrupt.is_empty()
    }

    /// Returns true if some disk has a corrupt copy of one of the image's blobs.
    pub(crate) fn has_corrupt_copy_of(&self, image: &Image) -> bool {
        let is_of_image = |digest: &Digest| image.blobs.iter().any(|blob| blob.digest == *digest);
        self.corrupt.iter().any(|(_, digest)| is_of_image(digest))
    }

    /// Returns the nodes that the cluster lists as the blob's holders, and that really have an intact copy.
    pub(crate) fn holders<'a>(&self, facts: &'a Facts, digest: &Digest) -> Vec<&'a Member> {
        let record = facts.state.look(|view| query::blob(view, digest));
        let recorded = record.ok().flatten().map(|record| record.holders);
        let members = recorded.into_iter().flatten();
        members
            .filter_map(|id| facts.member(id.0))
            .filter(|member| {
                member
                    .machine
                    .is_some_and(|machine| self.has(machine, digest))
            })
            .collect()
    }

    /// Describes each blob of a live image that has fewer copies, zones or regions than `placement.md` promises once
    /// repair has finished.
    pub(crate) fn shortages(&self, cluster: &Cluster, facts: &Facts) -> Vec<String> {
        let mut shortages = Vec::new();
        for image in cluster.ledger.with(Fate::Live) {
            let mut places = facts.holders_for(image.team());
            places.retain(|member| member.takes_copies());
            let copies = final_copies(facts).min(places.len());
            let is_per_region = facts.rule(image.team()).is_some_and(|rule| rule.per_region);
            let regions = if facts.goal == Goal::Region || is_per_region {
                count_regions(places.iter().copied()).min(copies)
            } else {
                0
            };
            let zones = count_zones(places.iter().copied()).min(copies);
            for blob in &image.blobs {
                let mut holders = self.holders(facts, &blob.digest);
                holders.retain(|holder| places.iter().any(|place| place.id == holder.id));
                let counts = [
                    ("copies", holders.len(), copies),
                    ("zones", count_zones(holders.iter().copied()), zones),
                    ("regions", count_regions(holders.iter().copied()), regions),
                ];
                let short = counts.into_iter().filter(|(_, has, needs)| has < needs);
                shortages.extend(short.map(|(what, has, needs)| {
                    format!(
                        "blob {} of {image} has {has} of {needs} {what}",
                        blob.digest
                    )
                }));
            }
        }
        shortages
    }
}

/// Returns the lowest default for `copies` that `placement.md` allows.
fn final_copies(facts: &Facts) -> usize {
    let least = if facts.spans_regions() || facts.spans_zones() {
        3
    } else {
        2
    };
    let sets = facts.voter_sets.iter().zip(facts.write_copies());
    let by_voters = sets.map(|(set, writes)| facts.voting_holders(set).min(writes.max(3)));
    by_voters.min().unwrap_or(1).max(least)
}
