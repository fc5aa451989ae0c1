//! Reads the journal for an empty node, after fencing the cluster that wrote it.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectStoreExt as _;
use proto::log::Segment;
use tokio_util::sync::CancellationToken;

use super::layout::{Chain, Listed, infer_journal};
use crate::owner::{Journal, Owner, Read};
use crate::{Bucket, BucketError, Result};

const SEGMENTS_AT_ONCE: usize = 8;

/// Builds a state from the journal.
#[async_trait]
pub trait Loader: Send {
    /// Starts with a snapshot stream.
    async fn install(&mut self, state: BoxStream<'static, io::Result<Bytes>>) -> io::Result<()>;
    /// Applies the entries that the state lacks.
    async fn replay(&mut self, segment: Segment) -> io::Result<()>;
}

/// Who asks for a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// A node that starts empty and alone. It takes only the place of such a node.
    Automatic,
    /// An operator.
    Complete,
    /// An operator who accepts that the log ends at its first gap.
    Partial,
}

impl Bucket {
    /// Returns whether the journal was complete. The prefix is this process's afterwards.
    pub async fn load(&self, load: Load, loader: &mut dyn Loader) -> Result<bool> {
        let Some(read) = self.store.owner().await? else {
            if load == Load::Partial
                && let Some(journal) = infer_journal(&self.store.list_metadata().await?)
            {
                return Box::pin(self.read_journal(&journal, load, loader)).await;
            }
            self.store.require_unused().await?;
            return Err(BucketError::NoJournal);
        };
        let journal = read
            .owner
            .head
            .as_ref()
            .and_then(|head| head.journal.clone());
        let journal = journal.ok_or_else(|| BucketError::Foreign(read.owner.cluster_id.clone()))?;
        if load == Load::Automatic && !journal.is_self_contained {
            return Err(BucketError::Foreign(read.owner.cluster_id));
        } else if !read.owner.is_held_by(&self.session)
            && !self.store.has_stopped(&read.owner).await?
        {
            return Err(BucketError::Live(read.owner.cluster_id));
        }
        // A load that cannot succeed must not fence an owner that may come back.
        self.chain(&journal, load).await?;
        self.hold(&read).await?;
        let done = CancellationToken::new();
        let renew = async {
            while done
                .run_until_cancelled(tokio::time::sleep(self.upkeep.heartbeat()))
                .await
                .is_some()
            {
                self.hold(
                    &self
                        .store
                        .owner()
                        .await?
                        .filter(|read| read.owner.is_held_by(&self.session))
                        .ok_or(BucketError::Contested)?,
                )
                .await?;
            }
            Ok(())
        };
        let read = async {
            self.read_journal(&journal, load, loader)
                .await
                .inspect(|_| done.cancel())
        };
        Ok(tokio::try_join!(Box::pin(read), renew)?.0)
    }

    /// A heartbeat that no state knows.
    async fn hold(&self, read: &Read) -> Result<()> {
        self.write_owner(
            read,
            &Owner {
                head: Some(self.next_head(&read.owner)),
                ..read.owner.clone()
            },
        )
        .await
    }

    async fn chain(&self, journal: &Journal, load: Load) -> Result<Chain> {
        let chain = Chain::of(journal, &self.store.list_metadata().await?);
        if chain.checkpoint_bytes.is_none() {
            Err(BucketError::Damaged(journal.checkpoint.clone()))
        } else if !chain.is_complete && load != Load::Partial {
            Err(BucketError::Damaged(format!(
                "log after index {}",
                chain.end
            )))
        } else {
            Ok(chain)
        }
    }

    async fn read_journal(
        &self,
        journal: &Journal,
        load: Load,
        loader: &mut dyn Loader,
    ) -> Result<bool> {
        let chain = self.chain(journal, load).await?;
        let state = self
            .store
            .objects
            .get(&self.store.path(&journal.checkpoint))
            .await?;
        loader
            .install(state.into_stream().err_into().boxed())
            .await
            .map_err(|error| io::Error::other(format!("{}: {error}", journal.checkpoint)))?;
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
