//! Where an image's blobs are, and whether a push could be stored, by the checks of real requests.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::ids::NodeId;
use metadata::log::LogError;
use metadata::query;
use oci::{Digest, RepositoryName};
use storage::error::BlobError;

use crate::error::{RegistryError, not_copied};
use crate::{Registry, Result};

const BLOBS_MAX: usize = 4096;
const CHECKS_AT_ONCE: usize = 32;

/// The blobs of an image, or of the platforms of an index.
#[derive(Debug, Default)]
pub struct Copies {
    /// Up to 4,096 are looked at.
    pub blobs: u64,
    /// Of the blob with the fewest copies that can be read now.
    pub fewest: u32,
    /// One that no node can serve.
    pub unreadable: Option<Digest>,
    /// Each holder with the number of these blobs that it has, and whether it can be used now.
    pub holders: BTreeMap<NodeId, (u64, bool)>,
}

impl Registry {
    /// As this node sees them.
    ///
    /// # Errors
    /// The state cannot be read.
    pub async fn copies_of_image(
        &self,
        repository: &RepositoryName,
        manifest: &Digest,
    ) -> Result<Copies> {
        let mut copies = Copies::default();
        let mut fewest = None::<usize>;
        let mut doubtful = Vec::new();
        self.look(|view| {
            for digest in query::blobs_of_image(view, repository, manifest, BLOBS_MAX)? {
                let blob = query::linked_blob(view, repository, &digest)?;
                let holders = blob.map(|blob| blob.holders).unwrap_or_default();
                let mut present = self.present_holders(view, &holders)?;
                // Without a quorum a pull tries them all, but gets only these.
                present.retain(|node| *node == NodeId::BUCKET || self.reaches(*node));
                for node in holders {
                    let held = copies.holders.entry(node).or_default();
                    *held = (held.0 + 1, present.contains(&node));
                }
                match present.len() {
                    0 => copies.unreadable = Some(digest),
                    1 => doubtful.push(digest),
                    _ => {}
                }
                copies.blobs += 1;
                fewest = Some(fewest.map_or(present.len(), |fewest| fewest.min(present.len())));
            }
            Ok(())
        })?;
        let checks = stream::iter(doubtful).map(|digest| async move {
            let is_unreadable = self.is_unreadable(&digest).await?;
            Ok::<_, RegistryError>(Vec::from_iter(is_unreadable.then_some(digest)))
        });
        let mut damaged = checks.buffered(CHECKS_AT_ONCE).try_concat().await?;
        copies.unreadable = copies.unreadable.or(damaged.pop());
        if copies.unreadable.is_none() {
            copies.fewest = fewest.map_or(0, |fewest| u32::try_from(fewest).unwrap_or(u32::MAX));
        }
        Ok(copies)
    }

    /// Fails as a push of a new layer through this node would, whoever makes it.
    ///
    /// # Errors
    /// `ReadOnly`, `Unavailable`, `NoSpace`, `NodesDown`.
    pub async fn check_pushable(&self, repository: &RepositoryName) -> Result<()> {
        self.require_writable()?;
        if !self.log.has_quorum() {
            return Err(RegistryError::Unavailable(LogError::QuorumLost));
        } else if let Err(BlobError::NoSpace) = self.blobs.check_room().await {
            return Err(RegistryError::NoSpace);
        }
        self.replication
            .check_storable(repository)
            .map_err(not_copied)
    }

    /// How long an untagged manifest of the repository lasts; `None` if garbage collection leaves it.
    pub fn untagged_lifetime_ms(
        &self,
        repository: &RepositoryName,
        lost_subject: bool,
    ) -> Option<u64> {
        let rule =
            crate::gc::UntaggedRule::soonest(&self.options.gc.untagged, repository, lost_subject);
        rule.map(|rule| rule.min_age_ms)
    }
}
