//! Restores an empty node's metadata from the bucket, after fencing the cluster that wrote the metadata.

use std::collections::BTreeMap;
use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::view::{MetadataView, ViewError};
use proto::log::Segment;
use tokio_util::sync::CancellationToken;

use super::layout::{self, Chain, Listed, infer_journal};
use crate::owner::{Head, Journal, Owner, Read};
use crate::{Bucket, BucketError, Result};

const SEGMENTS_AT_ONCE: usize = 8;

/// Rebuilds the replicated state from a checkpoint and the log segments that follow it.
#[async_trait]
pub trait Loader: Send {
    /// Replaces the state with the contents of a snapshot stream. Fails with `InvalidData` if the stream is corrupt.
    async fn install(&mut self, state: BoxStream<'static, io::Result<Bytes>>) -> io::Result<()>;
    /// Applies the entries of `segment` that have not been applied yet.
    async fn replay(&mut self, segment: Segment) -> io::Result<()>;
}

/// A temporary state that can be read after the journal has been loaded into it.
#[async_trait]
pub trait ScratchState: Loader + Sync {
    /// Calls `reader` with the loaded state.
    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> std::result::Result<(), ViewError>,
    ) -> Result<()>;
    /// Frees the disk space that this temporary state uses.
    async fn discard(self: Box<Self>);
}

/// The kind of restore from the bucket: who requested it, and whether metadata may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// A single node restores automatically because it started with an empty disk. This is allowed only if the previous
    /// cluster also had a single node, and no placement rules.
    Automatic,
    /// An operator requested the restore. The restore fails if any metadata is missing.
    Complete,
    /// An operator requested the restore, and accepts losing the log entries after the first missing segment.
    Partial,
}

/// Returns the checkpoints that a restore can start from, newest first, each with the log segments that follow it.
fn starts(journal: &Journal, listed: &[Listed], load: Load) -> Result<Vec<(String, Chain)>> {
    let journals = [Some(journal.clone()), journal.fallback()]
        .into_iter()
        .flatten();
    let mut starts =
        Vec::from_iter(journals.map(|one| (one.checkpoint.clone(), Chain::of(&one, listed))));
    starts.retain(|(_, chain)| {
        chain.checkpoint_bytes.is_some() && (chain.is_complete || load == Load::Partial)
    });
    if !starts.is_empty() {
        return Ok(starts);
    }
    let chain = Chain::of(journal, listed);
    Err(BucketError::Damaged(match chain.checkpoint_bytes {
        None => journal.checkpoint.clone(),
        Some(_) => format!("log after index {}", chain.end),
    }))
}

impl Bucket {
    /// Loads the bucket's metadata into `loader`. Returns true if the metadata was complete.
    ///
    /// Loading also acquires the lease on the prefix for this process. However, a partial restore does not acquire the
    /// lease if it had to find the metadata without the owner object.
    pub async fn load(&self, load: Load, loader: &mut dyn Loader) -> Result<bool> {
        let read = match self.store.owner().await {
            Err(BucketError::OwnerDamaged) if load == Load::Partial => None,
            read => read?,
        };
        let Some(read) = read else {
            if load == Load::Partial
                && let Some(journal) = infer_journal(&self.store.list_metadata().await?)
            {
                return Box::pin(self.read_journal(&journal, load, loader)).await;
            }
            self.store.require_unused().await?;
            return Err(BucketError::NoJournal);
        };
        let head = read.owner.head.clone().unwrap_or_default();
        let journal = head.journal.clone().unwrap_or_default();
        if (head.journal.is_none() && load != Load::Partial)
            || (load == Load::Automatic && !journal.is_self_contained)
        {
            return Err(BucketError::Foreign(read.owner.cluster_id));
        } else if !read.owner.is_held_by(&self.session)
            && !self.store.has_stopped(&read.owner).await?
        {
            return Err(BucketError::Live(read.owner.cluster_id));
        }
        // Check that the metadata is usable before taking the lease. A restore that is bound to fail must not fence the
        // old cluster, which may come back.
        let listed = self.store.list_metadata().await?;
        let usable = if self.has_later_writer(&head, &listed).await? {
            Err(BucketError::RolledBack)
        } else {
            starts(&journal, &listed, load)
        };
        if let Err(error) = usable {
            let Some(mut found) = infer_journal(&listed).filter(|_| load == Load::Partial) else {
                return Err(head
                    .journal
                    .map_or(BucketError::Foreign(read.owner.cluster_id), |_| error));
            };
            found.end_index = journal.end_index.max(journal.checkpoint_index);
            return Box::pin(self.read_journal(&found, load, loader)).await;
        }
        self.hold_and_read(&read, &journal, load, loader).await
    }

    async fn hold_and_read(
        &self,
        read: &Read,
        journal: &Journal,
        load: Load,
        loader: &mut dyn Loader,
    ) -> Result<bool> {
        self.hold(read).await?;
        let done = CancellationToken::new();
        let renew = async {
            while done
                .run_until_cancelled(tokio::time::sleep(self.upkeep.heartbeat()))
                .await
                .is_some()
            {
                self.renew_hold().await?;
            }
            Ok(())
        };
        let loading = async {
            let outcome = self.read_journal(journal, load, loader).await;
            done.cancel();
            Ok(outcome)
        };
        let outcome = tokio::try_join!(Box::pin(loading), renew).and_then(|(outcome, ())| outcome);
        if outcome.is_ok() {
            self.hold.before.get_or_init(|| read.owner.clone());
        } else if let Ok(held) = self.store.held_by(&self.session).await {
            // The restore failed and changed nothing else, so give the lease back to the old cluster, which may come
            // back.
            drop(self.store.replace_owner(Some(&held), &read.owner).await);
        }
        outcome
    }

    /// Takes or renews the lease by writing a heartbeat to the bucket, without recording the heartbeat in the
    /// replicated state.
    pub(crate) async fn hold(&self, read: &Read) -> Result<()> {
        self.write_owner(
            read,
            &Owner {
                head: Some(self.next_head(&read.owner)),
                ..read.owner.clone()
            },
        )
        .await
    }

    /// Returns true if a log segment has a higher heartbeat number than the owner object. This proves that the owner
    /// object was rolled back, because heartbeat numbers keep increasing across restores and claims.
    async fn has_later_writer(&self, head: &Head, listed: &[Listed]) -> Result<bool> {
        let spans = listed.iter().filter_map(|one| Some((one.span()?.0, one)));
        let mut last = BTreeMap::from_iter(spans);
        last.retain(|writer, _| {
            head.journal
                .iter()
                .all(|journal| !journal.writers.contains(*writer))
        });
        for one in last.into_values() {
            match self.store.segment(one).await {
                Ok(segment) if segment.beat > head.beat => return Ok(true),
                Ok(_) | Err(BucketError::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    async fn install(&self, key: &str, loader: &mut dyn Loader) -> Result<()> {
        let state = self.store.client.read(&self.store.path(key), 0).await;
        let state = state.map_err(|error| layout::failed(key, error))?;
        let installed = loader.install(state.bytes.map_err(io::Error::other).boxed());
        installed.await.map_err(|error| match error.downcast() {
            Ok(error) => layout::failed(key, error),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                BucketError::Damaged(key.to_owned())
            }
            Err(error) => io::Error::other(format!("{key}: {error}")).into(),
        })
    }

    pub(crate) async fn read_journal(
        &self,
        journal: &Journal,
        load: Load,
        loader: &mut dyn Loader,
    ) -> Result<bool> {
        let mut failure = BucketError::NoJournal;
        for (key, chain) in starts(journal, &self.store.list_metadata().await?, load)? {
            match self.install(&key, loader).await {
                Ok(()) => return self.replay(chain, load, loader).await,
                Err(error @ BucketError::Damaged(_)) => {
                    tracing::warn!(%error, "failed to load a checkpoint");
                    failure = error;
                }
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    async fn replay(&self, chain: Chain, load: Load, loader: &mut dyn Loader) -> Result<bool> {
        let fetch = |listed: Listed| async move { self.store.segment(&listed).await };
        let mut segments = stream::iter(chain.segments)
            .map(fetch)
            .buffered(SEGMENTS_AT_ONCE);
        while let Some(segment) = segments.next().await {
            match segment {
                Err(BucketError::Damaged(_)) if load == Load::Partial => return Ok(false),
                segment => loader.replay(segment?).await?,
            }
        }
        Ok(chain.is_complete)
    }
}
