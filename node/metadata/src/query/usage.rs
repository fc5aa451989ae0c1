//! Classifies the manifests and blobs of a repository by the reason why they are still stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use oci::{Digest, RepositoryName};

use super::{BlobRecord, ManifestRecord, ReferencesRecord};
use crate::codec::Record;
use crate::ids::RepositoryId;
use crate::keep::{Deleter, Reasons};
use crate::key::{self, Reader, Table};
use crate::lookups::Lookups;
use crate::record::LinkRecord;
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// The reason why a blob or manifest is stored. If several reasons apply, the first variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The content is reachable from a tag, from an image set, or from a referrer whose subject may be in another
    /// repository.
    Tagged,
    /// The pull-through cache fetched the content. The caller assigns this variant, because this module does not know
    /// which repositories are caches.
    Cached,
    /// An untagged image needs the content.
    Untagged,
    /// The blob was uploaded, but no manifest has referenced it yet.
    Unfinished,
    /// Only deleted images needed the content.
    Deleted,
}

struct Node {
    part: Part,
    /// True if the manifest has a `subject` field.
    is_attached: bool,
    has_lost_subject: bool,
    /// The number of times that live indexes list this manifest.
    parents: u32,
    children: Vec<Digest>,
    referrers: Vec<Digest>,
}

/// The live manifests of one repository, each with the reason why it is stored. Memory use grows with the number of
/// manifests.
pub struct Contents {
    id: RepositoryId,
    nodes: BTreeMap<Digest, Node>,
}

/// Visits the keys of a table that start with a repository and a digest.
fn each(
    view: &dyn MetadataView,
    table: Table,
    id: RepositoryId,
    mut visit: impl FnMut(Digest, &[u8], &[u8]) -> Result<(), ViewError>,
) -> Result<(), ViewError> {
    let prefix = key::of_repository(table, id);
    scan::visit(view, &prefix, None, &mut |key, value| {
        let mut parts = Reader::new(table, key)?;
        parts.number()?;
        visit(parts.digest()?, key, value).map(ControlFlow::Continue)
    })
}

impl Contents {
    /// Returns the first 128 bits of a digest, which are enough to tell blobs apart in a report.
    pub fn key(digest: &Digest) -> u128 {
        u128::from_be_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default())
    }

    /// Reads and classifies the manifests of a repository. Returns `None` if the repository is unknown.
    pub fn read(
        view: &dyn MetadataView,
        name: &RepositoryName,
    ) -> Result<Option<Contents>, ViewError> {
        let Some(id) = super::repository(view, name)? else {
            return Ok(None);
        };
        let (mut nodes, mut subjects) = (BTreeMap::new(), Vec::new());
        each(view, Table::Manifest, id, |digest, key, value| {
            let record = ManifestRecord::decode(key, value)?;
            let listed = record
                .is_index
                .then(|| scan::load::<ReferencesRecord>(view, &key::references(id, &digest)));
            let node = Node {
                part: Part::Untagged,
                is_attached: record.subject.is_some(),
                has_lost_subject: record.lost_subject,
                parents: 0,
                children: listed.transpose()?.flatten().unwrap_or_default().manifests,
                referrers: Vec::new(),
            };
            nodes.insert(digest, node);
            subjects.extend(record.subject.map(|subject| (digest, subject)));
            Ok(())
        })?;
        let mut contents = Contents { id, nodes };
        contents.classify(view, name, subjects)?;
        Ok(Some(contents))
    }

    fn classify(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        subjects: Vec<(Digest, Digest)>,
    ) -> Result<(), ViewError> {
        let (mut kept, mut going) = (Vec::new(), Vec::new());
        for (referrer, subject) in subjects {
            if let Some(node) = self.nodes.get_mut(&subject) {
                node.referrers.push(referrer);
            } else if scan::exists(view, &key::deleted_manifest(self.id, &subject))? {
                going.push(referrer);
            } else if !self.nodes[&referrer].has_lost_subject {
                // Count this referrer as tagged, because its subject may be in another repository.
                kept.push(referrer);
            }
        }
        let listed = self.nodes.values().flat_map(|node| node.children.clone());
        for child in Vec::from_iter(listed) {
            self.nodes.entry(child).and_modify(|node| node.parents += 1);
        }
        each(view, Table::TagOf, self.id, |digest, _, _| {
            kept.push(digest);
            Ok(())
        })?;
        let reasons = Reasons::of(view, name)?;
        for digest in self.nodes.keys().filter(|_| reasons.has_sets()) {
            let set = reasons.protecting_manifest(*digest, Deleter::Collection)?;
            kept.extend(set.map(|_| *digest));
        }
        self.mark(kept, Part::Tagged);
        self.mark(going, Part::Deleted);
        Ok(())
    }

    /// Assigns `part` to these manifests, and recursively to their children and referrers, unless they are already
    /// classified.
    fn mark(&mut self, mut pending: Vec<Digest>, part: Part) {
        while let Some(digest) = pending.pop() {
            if let Some(node) = self.nodes.get_mut(&digest)
                && node.part == Part::Untagged
            {
                node.part = part;
                pending.extend(node.children.iter().chain(&node.referrers));
            }
        }
    }

    /// Visits every blob that the repository links.
    pub fn each_link(
        &self,
        view: &dyn MetadataView,
        mut visit: impl FnMut(&Digest, Part),
    ) -> Result<(), ViewError> {
        let mut parts = BTreeMap::<u128, Part>::new();
        each(view, Table::References, self.id, |digest, key, value| {
            let part = self
                .nodes
                .get(&digest)
                .map_or(Part::Deleted, |node| node.part);
            for blob in ReferencesRecord::decode(key, value)?.blobs {
                let known = parts.entry(Contents::key(&blob)).or_insert(part);
                *known = part.min(*known);
            }
            Ok(())
        })?;
        each(view, Table::Link, self.id, |digest, key, value| {
            let part = match parts.get(&Contents::key(&digest)) {
                Some(part) => *part,
                None if LinkRecord::decode(key, value)?.was_named() => Part::Deleted,
                None => Part::Unfinished,
            };
            visit(&digest, part);
            Ok(())
        })
    }

    /// Returns the untagged images in batches, ordered so that an index is deleted before its platform manifests.
    /// Referrers are left out and are deleted later with their subjects, so that a restored image still has its
    /// signatures.
    pub fn into_untagged(mut self, view: &dyn MetadataView) -> Result<Vec<Vec<Digest>>, ViewError> {
        let mut orphans = BTreeSet::new();
        each(view, Table::DeletedManifest, self.id, |digest, _, _| {
            let listed = scan::load::<ReferencesRecord>(view, &key::references(self.id, &digest))?;
            orphans.extend(listed.unwrap_or_default().manifests);
            Ok(())
        })?;
        let roots = self.nodes.iter().filter(|(digest, node)| {
            let stands_alone =
                !node.is_attached || node.has_lost_subject || orphans.contains(*digest);
            node.part == Part::Untagged && node.parents == 0 && stands_alone
        });
        let (mut round, mut rounds) =
            (Vec::from_iter(roots.map(|(digest, _)| *digest)), Vec::new());
        while !round.is_empty() {
            let listed = round
                .iter()
                .flat_map(|one| self.nodes[one].children.clone());
            let mut next = Vec::from_iter(listed);
            next.retain(|child| {
                self.nodes.get_mut(child).is_some_and(|node| {
                    node.parents -= 1;
                    node.parents == 0 && node.part == Part::Untagged
                })
            });
            round.sort_unstable();
            rounds.push(std::mem::replace(&mut round, next));
        }
        Ok(rounds)
    }
}

/// Reads many blob records in one batch. Digests are random, so separate lookups would each read a different database
/// block.
pub struct BlobLookups<T>(Lookups<T>);

impl<T> Default for BlobLookups<T> {
    fn default() -> Self {
        BlobLookups(Lookups::default())
    }
}

impl<T> BlobLookups<T> {
    /// The number of lookups in a full batch, which takes about 25 MiB of memory.
    const FULL: usize = 1 << 18;
    /// Scanning past this many records takes about as long as one lookup.
    const STEPS_PER_LOOKUP: u64 = 16;

    /// Queues a lookup of the blob. `read` passes `note` to its callback together with the blob's record.
    pub fn add(&mut self, digest: &Digest, note: T) {
        self.0.add(key::blob(digest), note);
    }

    /// Returns true if the batch is full, so that the caller should [`read`](Self::read) it.
    pub fn is_full(&self) -> bool {
        self.0.len() >= Self::FULL
    }

    /// Visits the queued blobs that exist, and clears the queue.
    pub fn read(
        &mut self,
        view: &dyn MetadataView,
        mut visit: impl FnMut(T, &BlobRecord),
    ) -> Result<(), ViewError> {
        let is_dense = self.0.len() as u64 * Self::STEPS_PER_LOOKUP >= super::stats(view)?.blobs;
        if !is_dense {
            for (key, note) in self.0.drain() {
                if let Some(blob) = scan::load(view, &key)? {
                    visit(note, &blob);
                }
            }
            return Ok(());
        }
        self.0.read(view, |_, note, row| {
            if let Some((key, value)) = row {
                visit(note, &BlobRecord::decode(key, value)?);
            }
            Ok(())
        })
    }
}

/// Visits the blobs that no repository links any more, and that garbage collection has yet to delete.
pub fn each_unlinked_blob(
    view: &dyn MetadataView,
    mut visit: impl FnMut(&BlobRecord),
) -> Result<(), ViewError> {
    for table in [Table::UnlinkedBlob, Table::CondemnedBlob] {
        scan::visit(view, &key::table(table), None, &mut |key, _| {
            let mut parts = Reader::new(table, key)?;
            parts.number()?;
            super::blob(view, &parts.digest()?)?
                .iter()
                .for_each(&mut visit);
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(())
}
