//! Comparing the directory with the state (protocols.md section 7, anti-entropy): names and lengths, no bytes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metadata::query;
use oci::Digest;
use storage::blob::BlobStat;

use crate::error::{RegistryError, not_stored};
use crate::{HealOptions, Registry, Result};

/// Placements compared at once.
const PAGE: usize = 512;

/// Extra copies listed with a page; the unlink rule is run on them.
const EXTRAS: usize = 512;

/// How long a due comparison waits for this node to be up to date. After that it waits for the next look.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);

/// When the first comparison is due. Each start draws a moment of its own (`draw`, from 0 to 1), so that nodes that
/// start together do not all read their directories, and replace what they find missing, at once.
pub(super) fn first_at(options: &HealOptions, draw: f64) -> Duration {
    let first = options.check_first.mul_f64(1.0 + draw);
    first.min(options.check_interval)
}

impl Registry {
    /// Compares once this node has applied what the others have: while it lags, what they dropped or
    /// deleted meanwhile would look lost, and every such copy would be looked at for nothing.
    /// Returns the pause before the next look.
    pub(crate) async fn check_if_current(self: &Arc<Self>) -> Result<Duration> {
        let options = &self.options.get().heal;
        if let Err(error) = self.log.barrier(runtime::now() + CATCH_UP_TIME).await {
            tracing::debug!(%error, "check of local copies postponed until this node has caught up");
            return Ok(options.repair_interval.min(options.check_interval));
        }
        self.check_copies().await?;
        self.heal.memory().next_check = self.heal_clock() + options.check_interval;
        Ok(options.check_interval)
    }

    /// One comparison of everything.
    pub(crate) async fn check_copies(self: &Arc<Self>) -> Result<()> {
        self.compare_placements().await?;
        let now = self.heal_clock();
        let mut memory = self.heal.memory();
        memory.counts.checks += 1;
        memory.last_check = Some(now);
        Ok(())
    }

    /// Compares the disk with the metadata, and reports every recorded copy that the disk lacks as lost. After a
    /// success, this node has each copy that the metadata records on it. `note_loss` is called if a copy is missing.
    ///
    /// # Errors
    /// Fails without a quorum, or if a missing copy is still recorded afterwards.
    pub async fn verify_copies(self: &Arc<Self>, note_loss: impl Fn()) -> Result<()> {
        self.barrier(runtime::now() + CATCH_UP_TIME).await?;
        let mut after = None;
        loop {
            let (missing, next) = self.compare_page(after).await?;
            if missing > 0 {
                note_loss();
                // An inspection only logs its failure, so the page is compared again.
                if self.compare_page(after).await?.0 > 0 {
                    let why = "the metadata still records copies that this node lacks";
                    return Err(RegistryError::Internal(why.to_owned()));
                }
            }
            after = next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn compare_placements(self: &Arc<Self>) -> Result<()> {
        let mut after = None;
        while let (_, next @ Some(_)) = self.compare_page(after).await? {
            after = next;
        }
        Ok(())
    }

    /// Compares the placements that follow `after`, and acts on the differences. Returns the number of missing copies,
    /// and the end of the page unless it was the last one.
    async fn compare_page(
        self: &Arc<Self>,
        after: Option<Digest>,
    ) -> Result<(usize, Option<Digest>)> {
        let me = self.log.node_id();
        let (expected, next) = self
            .look(|view| {
                let page = query::blobs_of_node(view, me, after.as_ref(), PAGE)?;
                let next = page.last().copied().filter(|_| page.len() == PAGE);
                let mut expected = Vec::with_capacity(page.len());
                for digest in page {
                    let blob = query::blob(view, &digest)?;
                    expected.extend(blob.map(|blob| BlobStat {
                        digest,
                        size_bytes: blob.size_bytes,
                    }));
                }
                Ok((expected, next))
            })?
            .value;
        let compared = self
            .blobs
            .compare(after.as_ref(), next.as_ref(), &expected, EXTRAS)
            .await
            .map_err(not_stored)?;
        // Read again before it is believed: it may have been committed or dropped since the view.
        let suspects = compared.missing.iter().chain(&compared.wrong_size);
        // A panic in there is logged where it happens.
        join_all(suspects.filter_map(|digest| self.suspect_copy(*digest))).await;
        for extra in compared.extra {
            self.unlink(&extra.digest).await;
        }
        Ok((compared.missing.len(), next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_start_together_check_at_different_times_and_soon() {
        let options = HealOptions::default();
        let at = |draw| first_at(&options, draw).as_secs();
        assert_eq!((at(0.0), at(0.5), at(1.0)), (60, 90, 120));
        let often = HealOptions {
            check_interval: Duration::from_secs(1),
            ..options
        };
        assert_eq!(first_at(&often, 0.5).as_secs(), 1, "never later than usual");
    }
}
