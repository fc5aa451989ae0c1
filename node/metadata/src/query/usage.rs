//! Why each manifest and blob of a repository takes space.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use oci::{Digest, RepositoryName};

use super::{BlobRecord, ManifestRecord, ReferencesRecord};
use crate::codec::Record;
use crate::ids::RepositoryId;
use crate::keep::{Deleter, Reasons};
use crate::key::{self, Reader, Table};
use crate::record::LinkRecord;
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// The reason for which bytes are stored. Of several reasons, the first counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// A tag or an image set leads to them.
    Tagged,
    /// The pull-through cache fetched them. Only its caller knows such a repository.
    Cached,
    /// An image without a tag needs them.
    Untagged,
    /// No manifest has named them yet.
    Unfinished,
    /// Only deleted images needed them.
    Deleted,
}

struct Node {
    part: Part,
    /// Its subject is here, or was.
    is_attached: bool,
    has_lost_subject: bool,
    /// How often live indexes list it.
    parents: u32,
    children: Vec<Digest>,
    referrers: Vec<Digest>,
}

/// The live manifests of one repository, each with its part. Memory is in proportion to them.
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
    /// Half of a digest, which is enough to tell blobs apart in a report.
    pub fn key(digest: &Digest) -> u128 {
        u128::from_be_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default())
    }

    /// `None` if the repository is unknown.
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
                // Its subject may be in another repository.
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

    /// Also marks what the manifests lead to.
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

    /// The untagged images in rounds, so that an index is deleted before its platforms. Referrers are left to follow their
    /// subjects, so that a restored image still has its signatures.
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

/// Reads many blob records together. One at a time, each would cost a block of the database, because digests are random.
pub struct BlobLookups<T>(Vec<(Vec<u8>, T)>);

impl<T> Default for BlobLookups<T> {
    fn default() -> Self {
        BlobLookups(Vec::new())
    }
}

impl<T> BlobLookups<T> {
    /// About 25 MiB.
    const FULL: usize = 1 << 18;
    /// A scan steps over about this many records in the time of one lookup.
    const STEPS_PER_LOOKUP: u64 = 16;

    /// `note` comes back with the record.
    pub fn add(&mut self, digest: &Digest, note: T) {
        self.0.push((key::blob(digest), note));
    }

    /// Whether it is time to [`read`](Self::read) them.
    pub fn is_full(&self) -> bool {
        self.0.len() >= Self::FULL
    }

    /// Visits those that exist, and forgets all.
    pub fn read(
        &mut self,
        view: &dyn MetadataView,
        mut visit: impl FnMut(T, &BlobRecord),
    ) -> Result<(), ViewError> {
        self.0.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let is_dense = self.0.len() as u64 * Self::STEPS_PER_LOOKUP >= super::stats(view)?.blobs;
        let mut wanted = self.0.drain(..).peekable();
        if !is_dense {
            for (key, note) in wanted {
                if let Some(blob) = scan::load(view, &key)? {
                    visit(note, &blob);
                }
            }
            return Ok(());
        }
        scan::visit(view, &key::table(Table::Blob), None, &mut |key, value| {
            while let Some((next, note)) = wanted.next_if(|(next, _)| next[..] <= *key) {
                if next == key {
                    visit(note, &BlobRecord::decode(key, value)?);
                }
            }
            Ok(wanted
                .peek()
                .map_or(ControlFlow::Break(()), |_| ControlFlow::Continue(())))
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
