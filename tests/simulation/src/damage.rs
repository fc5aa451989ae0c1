//! Wipes and corrupts disks, but only as far as the failure model allows: one loss at a time, and only in a cluster
//! whose disks show that it can afford one.

use storage::blob::BlobStore as _;

use crate::cluster::Cluster;
use crate::facts::{Facts, Member};
use crate::ledger::Fate;
use crate::lock;
use crate::plan::{Replacement, Role, TEAMS};
use crate::stock::Stock;

/// The chance, in percent, that a `Corrupt` step damages one blob of each live image.
const CORRUPTED_PERCENT: u64 = 40;

impl Cluster {
    /// Decides whether the next loss is allowed. Once allowed, it stays allowed for as long as every acknowledged push
    /// must have a second copy.
    pub(crate) async fn review_redundancy(&self, facts: &Facts) -> anyhow::Result<()> {
        let has_second_copies = TEAMS
            .into_iter()
            .all(|team| lock(&self.promises).weakest(team).copies >= 2);
        let has_spare_votes = facts.voter_sets.iter().all(|set| set.len() >= 3);
        let was_allowed = lock(&self.history).may_lose_disk;
        let is_allowed = has_second_copies
            && has_spare_votes
            && (was_allowed || self.is_redundant(facts, &Stock::take(self).await?));
        lock(&self.history).may_lose_disk = is_allowed;
        Ok(())
    }

    /// Returns true if the last loss has been repaired, and every blob of a live image has two intact copies.
    fn is_redundant(&self, facts: &Facts, stock: &Stock) -> bool {
        let has_disk = |member: &Member| {
            member
                .machine
                .is_some_and(|machine| self.machines[machine].parts().exists)
        };
        let mut holders = facts.members.iter().filter(|member| member.is_holder);
        let mut voters = facts.voter_sets.iter().flatten();
        let live = self.ledger.with(Fate::Live);
        let mut blobs = live.iter().flat_map(|image| &image.blobs);
        holders.all(has_disk)
            && voters.all(|id| facts.member(*id).is_some_and(has_disk))
            && !stock.has_corrupt_copy()
            && blobs.all(|blob| stock.holders(facts, &blob.digest).len() >= 2)
    }

    fn take_allowed_loss(&self) -> bool {
        std::mem::take(&mut lock(&self.history).may_lose_disk)
    }

    /// Switches the machine off, empties its disks, and records which copies the plan has thereby destroyed.
    pub(crate) async fn replace(
        &self,
        index: usize,
        replacement: Replacement,
    ) -> anyhow::Result<()> {
        let blobs = self.blobs(index).list(None, usize::MAX).await?;
        let copies = blobs.into_iter().map(|blob| (index, blob.digest));
        lock(&self.losses).destroyed.extend(copies);
        let machine = &self.machines[index];
        if replacement == Replacement::BlobDisk {
            machine.crash(false)?;
            machine.parts().blobs.lose_files();
            return Ok(());
        }
        // The machine may join again under a new ID, so it must keep running when its old ID is removed.
        lock(&self.history).removed.remove(&index);
        machine.wipe()
    }

    /// Restarts the machine with empty disks. Returns false if the failure model does not allow that now.
    pub(crate) async fn lose(
        &self,
        index: usize,
        replacement: Replacement,
    ) -> anyhow::Result<bool> {
        let machine = &self.machines[index];
        let exists = machine.parts().exists;
        // An edge has no copy or vote that counts.
        let is_allowed = exists && (machine.role == Role::Edge || self.take_allowed_loss());
        if is_allowed {
            self.count("wipes");
            self.replace(index, replacement).await?;
            machine.start()?;
        }
        Ok(is_allowed)
    }

    /// Flips a bit in some of a holder's blobs. Returns false if the failure model does not allow that now.
    pub(crate) fn corrupt(&self, machine: usize) -> bool {
        let exists = self.machines[machine].parts().exists;
        if !(exists && self.is_holder(machine) && self.take_allowed_loss()) {
            return false;
        }
        let (mut rng, mut losses) = (self.fork_rng(), lock(&self.losses));
        for image in self.ledger.with(Fate::Live) {
            let blob = rng.pick(&image.blobs);
            let (copy, offset) = ((machine, blob.digest), rng.index(blob.bytes.len()));
            if rng.percent(CORRUPTED_PERCENT) && self.blobs(machine).damage(&blob.digest, offset) {
                self.count("corrupted copies");
                losses.destroyed.insert(copy);
                losses.corrupted.insert(copy);
            }
        }
        true
    }
}
