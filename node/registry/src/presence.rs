//! Diagnostics that report where an image's blobs are stored and whether a push would succeed. They use the same checks
//! as real requests.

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

/// A summary of the copies of an image's blobs. For an index, it covers the blobs of all platforms.
#[derive(Debug, Default)]
pub struct Copies {
    /// The number of blobs examined, which is at most 4,096.
    pub blobs: u64,
    /// The lowest number of currently readable copies that any of the blobs has.
    pub fewest: u32,
    /// A blob that no node can serve, if there is one.
    pub unreadable: Option<Digest>,
    /// For each node that stores any of the blobs, the number of blobs that it stores and whether it is currently
    /// available.
    pub holders: BTreeMap<NodeId, (u64, bool)>,
}

impl Registry {
    /// Returns a summary of the copies of an image's blobs, as seen from this node.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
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
                // Count only the holders that this node can reach. Without a quorum, a pull tries every holder, but
                // only the reachable holders would respond.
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

    /// Checks whether a push of a new layer through this node would succeed, ignoring permissions.
    ///
    /// # Errors
    /// Returns the error that the push would get: `ReadOnly`, `Unavailable`, `NoSpace` or `NodesDown`.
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

    /// Returns how long the repository keeps an untagged manifest, or `None` if garbage collection never deletes it.
    pub fn untagged_lifetime_ms(
        &self,
        repository: &RepositoryName,
        lost_subject: bool,
    ) -> Option<u64> {
        let options = self.options.get();
        let rule = crate::gc::UntaggedRule::soonest(&options.gc.untagged, repository, lost_subject);
        rule.map(|rule| rule.min_age_ms)
    }
}
