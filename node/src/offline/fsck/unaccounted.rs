//! Files without a reason: copies that the state does not count here and no open ticket protects, files that no record
//! knows, uploads whose ticket is closed, and names that a node never makes. A running node counts or removes what is its
//! own in time (protocols.md section 6.2), so it is wrong only when it had that time.

use std::collections::BTreeSet;
use std::path::Path;

use input::plural;
use metadata::ids::{NodeId, TicketId};
use metadata::profile::BlobDuty;
use metadata::query::{self, TicketState};
use metadata::view::ViewError;
use oci::Digest;
use storage::blob::offline::OfflineBlobs;
use storage::rocks::offline::OfflineState;

use super::LISTED;
use super::report::Report;

/// What to compare.
pub(super) struct Unaccounted<'a> {
    pub(super) path: &'a Path,
    pub(super) node: NodeId,
    pub(super) state: &'a OfflineState,
    pub(super) blobs: &'a OfflineBlobs,
    /// Blobs that have a record and a whole file here.
    pub(super) whole: &'a BTreeSet<Digest>,
    /// Those that the state counts here.
    pub(super) counted: &'a BTreeSet<Digest>,
}

impl Unaccounted<'_> {
    /// Reports them, as wrong when the node had time to remove them.
    pub(super) fn check(&self, is_settled: bool, report: &mut Report) {
        match self.find() {
            Ok(found) => self.tell(&found, is_settled, report),
            Err(error) => report.error(self.path, format!("blobs: {error}")),
        }
    }

    fn find(&self) -> Result<Found, Box<dyn std::error::Error>> {
        let strays = self.blobs.strays()?;
        let mut blobs = BTreeSet::new();
        for digest in self.whole.difference(self.counted) {
            if !self.is_cached(digest)? && !self.is_open(self.blobs.pins(digest)?)? {
                blobs.insert(*digest);
            }
        }
        blobs.extend(strays.orphans.iter().map(|orphan| orphan.digest));
        let mut others = Vec::new();
        for name in &strays.staged {
            if !self.is_open(registry::ticket_of_name(name))? {
                let why =
                    "the file is staged, but belongs to no upload or other operation in progress";
                others.push(format!("uploads/{name}: {why}"));
            }
        }
        for path in &strays.foreign {
            others.push(format!("{}: unexpected file", path.display()));
        }
        Ok(Found {
            blobs,
            others,
            staged: strays.staged.len(),
        })
    }

    /// An edge and a node with other regions keep what the state knows, and any node what is in the bucket.
    fn is_cached(&self, digest: &Digest) -> Result<bool, ViewError> {
        self.state.read(|view| {
            let node = query::node(view, self.node)?;
            let is_far = node.is_some_and(|node| node.profile.blobs == BlobDuty::Cache)
                || metadata::placement::Topology::load(view)?.regions().len() > 1;
            Ok(query::blob(view, digest)?
                .is_some_and(|blob| is_far || blob.holders.contains(&NodeId::BUCKET)))
        })
    }

    /// Whether one of the tickets may still make a blob of what it protects.
    fn is_open(&self, tickets: impl IntoIterator<Item = TicketId>) -> Result<bool, ViewError> {
        let tickets = Vec::from_iter(tickets);
        self.state.read(|view| {
            for ticket in &tickets {
                if query::ticket(view, *ticket)? != TicketState::Closed {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }

    fn tell(&self, found: &Found, is_settled: bool, report: &mut Report) {
        let staged = format!(
            "{} staged",
            plural(found.staged, "upload is", "uploads are")
        );
        report.note(self.path, staged);
        let count = found.blobs.len() + found.others.len();
        if count == 0 {
            return report.note(self.path, "no orphaned files");
        }
        let why = "orphaned: the metadata records no copy on this node, and no operation in progress \
             needs the blob";
        let blobs = found.blobs.iter();
        let blobs = blobs.map(|digest| format!("blob {digest}: {why}"));
        let listed = blobs.chain(found.others.iter().cloned());
        let listed = listed.take(LISTED).filter(|_| is_settled);
        let sum = format!(
            "{count} orphaned files. When the node runs again, it records or removes the orphaned \
             blobs and uploads"
        );
        for text in listed.chain([sum]) {
            match is_settled {
                true => report.error(self.path, text),
                false => report.warning(self.path, text),
            }
        }
    }
}

/// What is here without a reason.
struct Found {
    blobs: BTreeSet<Digest>,
    /// Files that are no blobs, each with what is wrong with it.
    others: Vec<String>,
    /// Uploads, with a reason or without.
    staged: usize,
}
