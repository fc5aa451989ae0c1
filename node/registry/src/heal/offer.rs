//! After a node rejoins under a new ID, it *offers* the blobs that are still on its disk. This means that it verifies
//! the blobs and registers them as copies, so that they need not be transferred again. Until the node has finished, it
//! does not clean up, repair or rebalance blobs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use metadata::log::LogError;
use metadata::placement::Topology;
use metadata::query;
use oci::Digest;
use runtime::Job;

use crate::error::{no_answer, not_stored};
use crate::{Registry, Result};

const PAGE: usize = 256;
/// The number of blobs that are registered concurrently. Concurrent registrations let their log entries share one fsync
/// and one round trip to the leader.
const AT_ONCE: usize = 16;
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(4));

pub(super) fn start(registry: &Arc<Registry>) {
    let (work, registry) = (registry.shutdown.clone(), registry.clone());
    work.background(
        "register the blobs kept from before rejoining",
        async move {
            if !registry.awaits_offer().await {
                return;
            }
            // Wait until the node has caught up before starting the job. That may take a long time, and `/readyz`
            // already reports the wait.
            while !registry.is_registered() {
                tokio::time::sleep(RETRY.0).await;
            }
            let job = Job::new(
                &registry.shutdown,
                "offer",
                "register the blobs that this node kept from before it rejoined",
                Duration::ZERO,
            );
            let (mut job, mut after) = (job.retrying(RETRY.0, RETRY.1), None);
            while !matches!(
                job.run(registry.offer_page(&mut after)).await,
                Some(Ok(false))
            ) {}
            tracing::info!(
                adopted = registry.heal.memory().counts.adopted,
                "registered the blobs that this node kept from before it rejoined"
            );
        },
    );
}

impl Registry {
    /// Returns true if this node has rejoined the cluster and has not yet verified and registered all the blobs on its
    /// disk. Also returns true if the local record that tracks this work cannot be read.
    pub async fn awaits_offer(&self) -> bool {
        if self.heal.has_offered.load(Ordering::Relaxed) {
            return false;
        }
        let has_offered = matches!(self.blobs.awaits_offer().await, Ok(false));
        self.heal
            .has_offered
            .fetch_or(has_offered, Ordering::Relaxed);
        !has_offered
    }

    /// Returns true if a rejoined node in this region is still registering the blobs on its disk. Repair waits for that
    /// node to finish, instead of fetching the same blobs from another region.
    pub(super) fn neighbour_awaits_offer(&self, topology: &Topology) -> bool {
        let own = topology
            .nodes
            .get(&self.log.node_id())
            .map(|own| &own.profile.region);
        let mut near = topology.nodes.iter().filter(|(_, node)| {
            !node.profile.region.is_empty() && Some(&node.profile.region) == own
        });
        near.any(|(id, _)| {
            self.peers
                .contact(*id)
                .is_some_and(|contact| contact.awaits_offer())
        })
    }

    fn is_registered(&self) -> bool {
        self.look(|view| query::node(view, self.log.node_id()))
            .is_ok_and(|seen| seen.value.is_some())
    }

    /// Registers the next page of local blobs as copies. Returns false when no blobs are left.
    async fn offer_page(&self, after: &mut Option<Digest>) -> Result<bool> {
        self.barrier(runtime::now() + replication::COMMIT_TIMEOUT)
            .await?;
        let topology = self.look(Topology::load)?.value;
        let own = topology.nodes.get(&self.log.node_id());
        let own = own
            .filter(|own| !own.state.is_down)
            .ok_or_else(|| no_answer(LogError::Lagging))?;
        let page = self
            .blobs
            .list(after.as_ref(), PAGE)
            .await
            .map_err(not_stored)?;
        let Some(last) = page
            .last()
            .filter(|_| own.takes_copies())
            .map(|stat| stat.digest)
        else {
            self.blobs
                .save_awaits_offer(false)
                .await
                .map_err(not_stored)?;
            return Ok(false);
        };
        let offers = futures::stream::iter(page).map(Ok);
        offers
            .try_for_each_concurrent(AT_ONCE, |stat| self.offer(&topology, stat.digest))
            .await?;
        *after = Some(last);
        Ok(true)
    }

    /// Registers a local blob as a copy. Blobs that are deleted or not allowed on this node are skipped, and the
    /// sweeper removes them later. If the blob is deleted or disallowed during this call, the call fails and the retry
    /// skips the blob.
    async fn offer(&self, topology: &Topology, digest: Digest) -> Result<()> {
        let me = self.log.node_id();
        let is_wanted = self
            .look(|view| query::blob(view, &digest))?
            .value
            .is_some_and(|blob| {
                blob.condemned_since.is_none()
                    && !blob.holders.contains(&me)
                    && topology.may_hold(&blob.rule_ids(), me)
            });
        if !is_wanted {
            return Ok(());
        }
        if self.adopt(&digest).await? {
            self.heal.memory().counts.adopted += 1;
        } else if let Err(error) = self.unlink_uncounted(&digest).await {
            tracing::warn!(%digest, %error, "failed to remove a damaged blob");
        }
        Ok(())
    }
}
