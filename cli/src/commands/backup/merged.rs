//! Merges the sorted blob lists of several backups, without holding any of them in memory.

use oci::Digest;

use super::layout::{Entry, Summary};
use super::place::Place;
use super::source::Entries;
use crate::client::CommandError;

/// Iterates over the blobs of several backups in digest order, and gives the IDs of the backups that contain each blob.
pub(super) struct Merged<'a> {
    lists: Vec<(&'a Summary, Entries, Option<Entry>)>,
}

impl<'a> Merged<'a> {
    pub(super) async fn open(
        place: &Place,
        summaries: &'a [Summary],
    ) -> Result<Merged<'a>, CommandError> {
        let mut lists = Vec::new();
        for summary in summaries {
            let mut entries = Entries::open(place, &summary.id).await?;
            let first = entries.next().await?;
            lists.push((summary, entries, first));
        }
        Ok(Merged { lists })
    }

    /// Skips the blobs up to and including `last`, and returns their total size. A blob is counted once for each list
    /// that contains it.
    pub(super) async fn skip_through(&mut self, last: Option<Digest>) -> Result<u64, CommandError> {
        let mut bytes = 0;
        for (_, entries, head) in &mut self.lists {
            while let Some(entry) = head.filter(|entry| Some(entry.digest) <= last) {
                bytes += entry.size_bytes;
                *head = entries.next().await?;
            }
        }
        Ok(bytes)
    }

    pub(super) async fn batch(
        &mut self,
        limit: usize,
    ) -> Result<Vec<(Entry, Vec<&'a str>)>, CommandError> {
        let mut batch = Vec::new();
        while batch.len() < limit
            && let Some(found) = self.next().await?
        {
            batch.push(found);
        }
        Ok(batch)
    }

    /// Returns the next blob and the IDs of the backups that contain it. A backup is left out if its summary lists the
    /// blob as missing, and the blob is skipped if no backup remains.
    pub(super) async fn next(&mut self) -> Result<Option<(Entry, Vec<&'a str>)>, CommandError> {
        loop {
            let heads = self.lists.iter().filter_map(|(_, _, head)| *head);
            let Some(least) = heads.min() else {
                return Ok(None);
            };
            let mut ids = Vec::new();
            for (summary, entries, head) in &mut self.lists {
                if *head == Some(least) {
                    let digest = least.digest.to_string();
                    if !summary.missing.contains(&digest) {
                        ids.push(summary.id.as_str());
                    }
                    *head = entries.next().await?;
                }
            }
            if !ids.is_empty() {
                return Ok(Some((least, ids)));
            }
        }
    }
}
