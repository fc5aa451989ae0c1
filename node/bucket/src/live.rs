//! Checks that every node uses the same bucket as the leader, and not a replica or copy of it. Each node proves this by
//! writing a nonce to its bucket, which the leader then tries to read.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use metadata::command::DeleteResource;
use metadata::feature_level::{self, BUCKET_PROOFS_LEVEL};
use metadata::log::{self, Ownership};
use metadata::query;
use metadata::resource::{self, Stored};
use object_store::ObjectStoreExt as _;
use objects::Failure;
use proto::resource::BucketProof;
use runtime::{Job, Shutdown};
use tokio::time::{sleep, timeout};

use crate::failures::Folder;
use crate::{Bucket, BucketError, Result, promptly};

const PROOFS: &str = "argosy/proofs";
const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_LONGEST: Duration = Duration::from_secs(5);
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// If the leader could not read a node's nonce, the node writes a new nonce after this many heartbeats.
const REPEAT_BEATS: u64 = 4;

metadata::plain_kind! {
    Proof(BucketProof) = "bucket-proof",
    const IS_BOOKKEEPING: bool = true;
}

impl Bucket {
    pub(crate) fn has_proofs(&self) -> bool {
        let is_active = self.look(|view| feature_level::is_active(view, BUCKET_PROOFS_LEVEL));
        self.is_in_use() && matches!(is_active, Ok(true))
    }

    fn proofs(&self) -> Result<Vec<Stored<BucketProof>>> {
        self.look(|view| resource::list::<Proof>(view, "", None, usize::MAX))
    }

    /// Returns the stored result of the check that this node uses the leader's bucket. Returns an empty record if the
    /// stored result is for another cluster or bucket address.
    fn own_proof(&self) -> Result<BucketProof> {
        let name = self.log.node_id().to_string();
        let (cluster, stored) =
            self.look(|view| Ok((query::cluster(view)?, resource::get::<Proof>(view, &name)?)))?;
        let new = BucketProof {
            cluster_id: cluster.map(|one| one.cluster_id).unwrap_or_default(),
            address: self.store.address.clone(),
            ..BucketProof::default()
        };
        let is_current =
            |one: &BucketProof| one.cluster_id == new.cluster_id && one.address == new.address;
        let stored = stored.map(|stored| stored.body).filter(is_current);
        Ok(stored.unwrap_or(new))
    }

    /// Fails with `Stale` if this node uses a copy of the cluster's bucket.
    ///
    /// `is_behind` is true if this node's bucket lacks a heartbeat that the leader has already read back. On a
    /// follower, a missing heartbeat means that the follower uses a copy. On the leader, it means that the bucket was
    /// rolled back, which is not an error here.
    ///
    /// The check fails on the leader only if an earlier leader found this node's bucket to be a copy, and another
    /// member is known to use the original.
    pub(crate) fn require_live(&self, is_behind: bool) -> Result<()> {
        let own = self.own_proof()?;
        let mut is_stale = own.is_live == Some(false);
        if !self.log.is_leader() {
            is_stale |= is_behind;
        } else if is_stale {
            let members = self.look(query::nodes)?;
            is_stale = self.proofs()?.iter().any(|other| {
                (other.body.is_live, &other.body.cluster_id) == (Some(true), &own.cluster_id)
                    && members.iter().any(|one| one.node.to_string() == other.name)
            });
        }
        if is_stale {
            *self.verified() = None;
            return Err(BucketError::Stale);
        }
        Ok(())
    }

    /// Asks the leader to confirm that this node uses the same bucket. Does nothing if that is already confirmed,
    /// unless `is_doubted` is true.
    pub(crate) async fn offer_proof(&self, is_doubted: bool) -> Result<()> {
        let _turn = self.proving.lock().await;
        let (mut proof, name) = (self.own_proof()?, self.log.node_id().to_string());
        if !self.has_proofs() || (proof.is_live == Some(true) && !is_doubted) {
            return Ok(());
        } else if self.log.is_leader() {
            if is_doubted || *self.ownership.borrow() != Ownership::Own {
                return Ok(());
            }
            (proof.is_live, proof.is_pending) = (Some(true), false);
        } else {
            let round = self.facts()?.history.seen_beat / REPEAT_BEATS;
            let nonce = format!("{} {round}", self.session);
            if proof.nonce == nonce {
                return Ok(());
            }
            let path = self.store.path(&format!("{PROOFS}/{name}"));
            promptly(self.store.client.objects.put(&path, nonce.clone().into())).await?;
            (proof.nonce, proof.is_pending) = (nonce, true);
        }
        let put = resource::put::<Proof>(&name, proof, None)?;
        self.propose(put).await.map(drop)
    }

    /// Checks that this node may write a blob: the cluster owns the prefix, the bucket is not full, and this node uses
    /// the same bucket as the leader.
    pub(crate) async fn require_writable(&self) -> Result<()> {
        self.verify().await?;
        self.require_room()?;
        let proven = async {
            while self.has_proofs() && !self.log.is_leader() && self.own_proof()?.is_live.is_none()
            {
                if let Err(error) = self.offer_proof(false).await {
                    return self.written(Folder::Blobs, 0, Err(error));
                }
                sleep(POLL_INTERVAL).await;
            }
            self.require_live(false)
        };
        let proven = timeout(VERDICT_TIMEOUT, proven).await;
        proven.unwrap_or(Err(BucketError::Unproven))
    }

    /// Returns the commands that delete all stored proofs, so that after `bucket claim` every node must prove again
    /// that it uses the leader's bucket.
    pub(crate) fn forget_proofs(&self) -> Result<Vec<DeleteResource>> {
        let delete = |one: Stored<_>| resource::delete_command::<Proof>(&one.name, None);
        Ok(self.proofs()?.into_iter().map(delete).collect())
    }

    pub(crate) async fn judge_proofs(self: Arc<Self>, work: Shutdown) {
        let action = "check that the other nodes use this bucket";
        let mut job = Job::new(&work, "bucket-proofs", action, INTERVAL)
            .on_leader(log::leading(&self.log))
            .retrying(INTERVAL, RETRY_LONGEST);
        loop {
            job.run(self.judge_pending()).await;
        }
    }

    async fn judge_pending(&self) -> Result<()> {
        let pending = self.proofs()?.into_iter().filter(|one| one.body.is_pending);
        for Stored {
            name,
            mut body,
            revision,
            ..
        } in pending
        {
            self.claim().await?;
            let path = self.store.path(&format!("{PROOFS}/{name}"));
            let read = async {
                let object = self.store.client.read(&path, 0).await?;
                if object.meta.size != body.nonce.len() as u64 {
                    return Ok(false);
                }
                let pieces: Vec<_> = object.bytes.try_collect().await?;
                Ok(pieces.concat() == body.nonce.as_bytes())
            };
            let is_live = match promptly(Box::pin(read)).await {
                Err(BucketError::Store(error)) if Failure::of(&error).is_of_object() => false,
                found => found?,
            };
            (body.is_live, body.is_pending) = (Some(is_live), false);
            match self
                .propose(resource::put::<Proof>(&name, body, Some(revision))?)
                .await
            {
                // A rejection means that the node has written a newer nonce, which the next round checks.
                Ok(_) | Err(BucketError::Rejected(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
