//! Every law that ties one part of the state to another.
//!
//! They hold after every entry. Tests and the simulation check them all the time; in production the check runs on
//! demand. It reads the whole state once, and looks up the rows that each record refers to in sorted batches.

mod blobs;
mod deleted;
mod manifests;
mod rules;
mod tickets;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::ControlFlow;

use proto::record::Resource;

use crate::codec::Record;
use crate::event::{self, ChainFault};
use crate::feature_level::FIRST_LEVEL;
use crate::ids::{NodeId, RepositoryId};
use crate::key::{self, Reader, Table};
use crate::lookups::{Lookups, Row};
use crate::placement::PlacementRules;
use crate::record::{
    BlobGroupRecord, ClusterRecord, GcRecord, NodeRecord, RepositoryRecord, RepositoryStateRecord,
    RevisionRecord, TimeRecord, TotalsRecord,
};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// A description of the inconsistency.
    pub law: &'static str,
    /// The key at which the inconsistency was found.
    pub key: Vec<u8>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "violated at key ")?;
        self.key
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))?;
        write!(f, ": {}", self.law)
    }
}

/// How many violations one check lists: a broken table must not fill the memory.
pub const MAX_VIOLATIONS: usize = 1000;

/// Checks every law.
///
/// # Errors
/// [`ViewError`] when the state cannot be read or decoded at all.
pub fn check(view: &dyn MetadataView) -> Result<Vec<Violation>, ViewError> {
    let mut checker = Checker {
        view,
        violations: Vec::new(),
        nodes: BTreeSet::new(),
        repositories: BTreeSet::new(),
        rules: PlacementRules::load(view)?,
        totals: TotalsRecord::default(),
        groups: BTreeMap::new(),
        pending: Lookups::default(),
    };
    checker.cluster()?;
    checker.tables()?;
    checker.nodes_and_repositories()?;
    rules::check(&mut checker)?;
    manifests::check(&mut checker)?;
    deleted::check(&mut checker)?;
    blobs::check(&mut checker)?;
    tickets::check(&mut checker)?;
    checker.totals()?;
    checker.resources_and_events()?;
    checker.settle()?;
    Ok(checker.violations)
}

/// The number of lookups in one batch, which takes about 15 MiB of memory.
const PENDING_MAX: usize = 1 << 16;

/// Decides whether an invariant holds, given the row that a lookup has found.
type Verdict = Box<dyn FnOnce(&dyn MetadataView, Option<Row<'_>>) -> Result<bool, ViewError>>;

/// An invariant that waits for a lookup.
struct Pending {
    /// The violation to report if the invariant does not hold.
    violation: Violation,
    /// If true, the lookup is for a whole key, and a longer key that starts with it does not count.
    is_exact: bool,
    holds: Verdict,
}

struct Checker<'v> {
    view: &'v dyn MetadataView,
    violations: Vec<Violation>,
    nodes: BTreeSet<NodeId>,
    repositories: BTreeSet<RepositoryId>,
    rules: PlacementRules,
    /// Counted again while the tables are read.
    totals: TotalsRecord,
    /// Likewise: keys of `BlobGroup`, and how many blobs they should count.
    groups: BTreeMap<Vec<u8>, BlobGroupRecord>,
    pending: Lookups<Pending>,
}

impl Checker<'_> {
    fn expect(&mut self, holds: bool, law: &'static str, key: &[u8]) {
        if !holds && self.violations.len() < MAX_VIOLATIONS {
            self.violations.push(Violation {
                law,
                key: key.to_vec(),
            });
        }
    }

    fn expect_key(
        &mut self,
        promised: &[u8],
        law: &'static str,
        key: &[u8],
    ) -> Result<(), ViewError> {
        self.expect_row(promised.to_vec(), law, key, |_, row| Ok(row.is_some()))
    }

    /// Expects that there is a record at `promised`, and that `holds` accepts it.
    fn expect_record<R: Record>(
        &mut self,
        promised: Vec<u8>,
        law: &'static str,
        key: &[u8],
        holds: impl FnOnce(R) -> bool + 'static,
    ) -> Result<(), ViewError> {
        self.expect_row(promised, law, key, |_, row| {
            let record = row.map(|(key, value)| R::decode(key, value));
            Ok(record.transpose()?.is_some_and(holds))
        })
    }

    /// Expects that `holds` accepts the row at `wanted`, or its absence.
    fn expect_row(
        &mut self,
        wanted: Vec<u8>,
        law: &'static str,
        key: &[u8],
        holds: impl FnOnce(&dyn MetadataView, Option<Row<'_>>) -> Result<bool, ViewError> + 'static,
    ) -> Result<(), ViewError> {
        self.queue(wanted, true, law, key, Box::new(holds))
    }

    /// Expects that `holds` accepts the first row under `prefix`, or its absence.
    fn expect_first(
        &mut self,
        prefix: Vec<u8>,
        law: &'static str,
        key: &[u8],
        holds: impl FnOnce(&dyn MetadataView, Option<Row<'_>>) -> Result<bool, ViewError> + 'static,
    ) -> Result<(), ViewError> {
        self.queue(prefix, false, law, key, Box::new(holds))
    }

    fn queue(
        &mut self,
        prefix: Vec<u8>,
        is_exact: bool,
        law: &'static str,
        key: &[u8],
        holds: Verdict,
    ) -> Result<(), ViewError> {
        let key = key.to_vec();
        let pending = Pending {
            violation: Violation { law, key },
            is_exact,
            holds,
        };
        self.pending.add(prefix, pending);
        if self.pending.len() >= PENDING_MAX {
            self.settle()?;
        }
        Ok(())
    }

    /// Makes the queued lookups, and records the violations that they show.
    fn settle(&mut self) -> Result<(), ViewError> {
        let (view, violations) = (self.view, &mut self.violations);
        self.pending.read(view, |prefix, pending, row| {
            let row = row.filter(|(key, _)| !pending.is_exact || *key == prefix);
            if !(pending.holds)(view, row)? && violations.len() < MAX_VIOLATIONS {
                violations.push(pending.violation);
            }
            Ok(())
        })
    }

    fn load<R: Record>(&self, key: &[u8]) -> Result<Option<R>, ViewError> {
        scan::load(self.view, key)
    }

    /// Visits the keys of a table with the parts behind the table byte.
    fn each(
        &mut self,
        table: Table,
        mut visitor: impl FnMut(&mut Self, &[u8], Reader<'_>) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let view = self.view;
        scan::visit(view, &key::table(table), None, &mut |key, _| {
            visitor(self, key, Reader::new(table, key)?)?;
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Visits the records of a table.
    fn each_record<R: Record>(
        &mut self,
        table: Table,
        mut visitor: impl FnMut(&mut Self, &[u8], Reader<'_>, R) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let view = self.view;
        scan::visit(view, &key::table(table), None, &mut |key, value| {
            let record = R::decode(key, value)?;
            visitor(self, key, Reader::new(table, key)?, record)?;
            Ok(ControlFlow::Continue(()))
        })
    }

    fn cluster(&mut self) -> Result<(), ViewError> {
        let key = key::single(Table::Cluster);
        if let Some(cluster) = self.load::<ClusterRecord>(&key)? {
            let holds = 1 <= cluster.write_copies && cluster.write_copies <= cluster.copies;
            self.expect(holds, "write_copies is 0 or greater than copies", &key);
        }
        self.load::<TimeRecord>(&key::single(Table::Time))?;
        self.load::<GcRecord>(&key::single(Table::Gc))?;
        crate::history::checksum(self.view)?;
        Ok(())
    }

    /// Tables that are checked by nobody would rot unseen.
    fn tables(&mut self) -> Result<(), ViewError> {
        let known: BTreeSet<u8> = Table::ALL.iter().map(|table| *table as u8).collect();
        let view = self.view;
        let law = "a key belongs to no known table";
        self.expect(!scan::exists(view, &[])?, law, &[]);
        for table in (0..=u8::MAX).filter(|table| !known.contains(table)) {
            view.scan(&[table], None, &mut |key, _| {
                self.expect(false, law, key);
                ControlFlow::Continue(())
            })?;
        }
        Ok(())
    }

    fn nodes_and_repositories(&mut self) -> Result<(), ViewError> {
        let cluster = self.load::<ClusterRecord>(&key::single(Table::Cluster))?;
        let level = cluster.map_or(FIRST_LEVEL, |cluster| cluster.feature_level);
        self.each_record::<NodeRecord>(Table::Node, |checker, key, _, record| {
            checker.nodes.insert(record.node);
            let knows = record.profile.knows(level);
            checker.expect(
                knows,
                "a registered node does not support the active feature level",
                key,
            );
            Ok(())
        })?;
        self.each_record::<RevisionRecord>(
            Table::RemovedNode,
            |checker, key, mut parts, record| {
                let is_gone = !checker.nodes.contains(&NodeId(parts.number()?));
                checker.expect(is_gone, "a removed node is still registered", key);
                let is_past = record.changed_at <= checker.view.applied();
                checker.expect(
                    is_past,
                    "a node is recorded as removed by a log entry that has not been applied",
                    key,
                );
                Ok(())
            },
        )?;
        self.each_record::<RepositoryRecord>(Table::Repository, |checker, key, _, record| {
            let is_new = checker.repositories.insert(record.id);
            checker.expect(is_new, "two repositories have the same ID", key);
            let is_past = record.id.created_at() <= checker.view.applied();
            checker.expect(
                is_past,
                "a repository's ID refers to a log entry that has not been applied",
                key,
            );
            checker.totals.repositories += 1;
            let state: Option<RepositoryStateRecord> =
                checker.load(&key::repository_state(record.id))?;
            let is_inverse = state.is_some_and(|state| key::repository(&state.name) == key);
            checker.expect(is_inverse, "a repository cannot be found by its ID", key);
            Ok(())
        })?;
        let key = key::single(Table::Catalog);
        let stored = self.load::<RevisionRecord>(&key)?;
        let changed_at = stored.map(|revision| revision.changed_at);
        let newest = self.repositories.iter().map(|id| id.created_at()).max();
        let holds = changed_at >= newest && changed_at <= Some(self.view.applied());
        let law = "the catalog's revision is older than its newest repository, or newer than the last \
             applied log entry";
        self.expect(holds, law, &key);
        Ok(())
    }

    fn resources_and_events(&mut self) -> Result<(), ViewError> {
        // Not the revision of all resources: bookkeeping leaves that as it is.
        let newest = self.view.applied().0;
        self.each_record::<Resource>(Table::Resource, |checker, key, _, record| {
            let holds = record.created <= record.revision && record.revision <= newest;
            checker.expect(
                holds,
                "a resource's revision is older than its creation, or newer than the last applied \
                 log entry",
                key,
            );
            Ok(())
        })?;
        if let Some(ChainFault::Missing(at) | ChainFault::Altered(at)) = event::verify(self.view)? {
            self.expect(
                false,
                "an event in the audit log is missing or was altered",
                &key::event(at),
            );
        }
        Ok(())
    }

    fn expect_repository(&mut self, repository: RepositoryId, key: &[u8]) {
        let is_known = self.repositories.contains(&repository);
        self.expect(
            is_known,
            "a key refers to a repository that does not exist",
            key,
        );
    }

    fn totals(&mut self) -> Result<(), ViewError> {
        let key = key::single(Table::Totals);
        let stored: TotalsRecord = self.load(&key)?.unwrap_or_default();
        let holds = stored == self.totals;
        self.expect(holds, "the stored totals differ from a recount", &key);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
