//! Reports storage usage by category (tagged, untagged, deleted and so on), by repository and by node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use metadata::ids::NodeId;
use metadata::pattern::RepositoryPattern;
use metadata::query::usage::{self, BlobLookups, Contents, Part};
use metadata::query::{self, BlobRecord};
use metadata::view::MetadataView;
use oci::RepositoryName;
use proto::admin::{LocalUsage, NodeUsage, RepositoryUsage, UsagePart, UsageReport};

use super::{Accuracy, Catalog, Dated};
use crate::{AdminError, Principal, Result, plan};

const LISTED: usize = 100;
const LISTED_MAX: usize = 10_000;
const REMOVE_UPSTREAM: &str = "clusterctl upstream remove NAME";

/// A blob that several repositories share. Its size is charged to one of these repositories, once all of them have been
/// scanned.
#[derive(Clone)]
struct Shared {
    part: Part,
    row: usize,
    size_bytes: u64,
    copies: u64,
    links_left: u64,
}

#[derive(Clone, Default)]
pub(super) struct Tally {
    rows: Vec<RepositoryUsage>,
    /// The bytes stored in each category, counting every replica.
    stored: BTreeMap<Part, u64>,
    holders: BTreeMap<NodeId, u64>,
    shared: HashMap<u128, Shared>,
    shared_bytes: u64,
}

fn bytes_of(row: &mut RepositoryUsage, part: Part) -> &mut u64 {
    match part {
        Part::Tagged => &mut row.tagged_bytes,
        Part::Cached => &mut row.cached_bytes,
        Part::Untagged => &mut row.untagged_bytes,
        Part::Unfinished => &mut row.unfinished_bytes,
        Part::Deleted => &mut row.deleted_bytes,
    }
}

fn sum(rows: &[RepositoryUsage]) -> RepositoryUsage {
    let of = |bytes: fn(&RepositoryUsage) -> u64| rows.iter().map(bytes).sum();
    RepositoryUsage {
        name: String::new(),
        total_bytes: of(|row| row.total_bytes),
        tagged_bytes: of(|row| row.tagged_bytes),
        untagged_bytes: of(|row| row.untagged_bytes),
        deleted_bytes: of(|row| row.deleted_bytes),
        unfinished_bytes: of(|row| row.unfinished_bytes),
        cached_bytes: of(|row| row.cached_bytes),
        elsewhere_bytes: of(|row| row.elsewhere_bytes),
    }
}

impl Tally {
    fn read(view: &dyn MetadataView, patterns: &[RepositoryPattern]) -> Result<Tally> {
        let (mut tally, mut lookups) = (Tally::default(), BlobLookups::default());
        for name in query::matching_repositories(view, patterns, None, usize::MAX)? {
            let (row, is_cached) = (
                tally.row(name.as_str()),
                mirror::cache::is_cached(view, &name)?,
            );
            if let Some(contents) = Contents::read(view, &name)? {
                contents.each_link(view, |digest, part| {
                    let is_live = matches!(part, Part::Tagged | Part::Untagged);
                    let part = if is_cached && is_live {
                        Part::Cached
                    } else {
                        part
                    };
                    lookups.add(digest, (row, Contents::key(digest), part));
                })?;
            }
            if lookups.is_full() {
                lookups.read(view, |link, blob| tally.link(link, blob))?;
            }
        }
        lookups.read(view, |link, blob| tally.link(link, blob))?;
        for blob in std::mem::take(&mut tally.shared).into_values() {
            tally.shared_bytes += if blob.part > Part::Cached {
                blob.size_bytes
            } else {
                0
            };
            tally.charge(blob.row, blob.part, blob.size_bytes, blob.copies);
        }
        if is_everything(patterns) {
            let row = tally.row("");
            usage::each_unlinked_blob(view, |blob| {
                tally.hold(blob);
                tally.charge(
                    row,
                    Part::Deleted,
                    blob.size_bytes,
                    blob.holders.len() as u64,
                );
            })?;
        }
        Ok(tally)
    }

    fn row(&mut self, name: &str) -> usize {
        self.rows.push(RepositoryUsage {
            name: name.to_owned(),
            ..RepositoryUsage::default()
        });
        self.rows.len() - 1
    }

    fn link(&mut self, (row, key, part): (usize, u128, Part), blob: &BlobRecord) {
        let known = self.shared.remove(&key);
        if let Some(other) = &known {
            let (_, loser) = (other.part, other.row).max((part, row));
            self.rows[loser].elsewhere_bytes += blob.size_bytes;
        }
        let mut seen = known.unwrap_or_else(|| {
            self.hold(blob);
            Shared {
                part,
                row,
                size_bytes: blob.size_bytes,
                copies: blob.holders.len() as u64,
                links_left: blob.rules.iter().map(|rule| rule.links).sum(),
            }
        });
        (seen.part, seen.row) = (seen.part, seen.row).min((part, row));
        seen.links_left = seen.links_left.saturating_sub(1);
        if seen.links_left == 0 {
            self.charge(seen.row, seen.part, seen.size_bytes, seen.copies);
        } else {
            self.shared.insert(key, seen);
        }
    }

    fn hold(&mut self, blob: &BlobRecord) {
        for holder in &blob.holders {
            *self.holders.entry(*holder).or_default() += blob.size_bytes;
        }
    }

    fn charge(&mut self, row: usize, part: Part, bytes: u64, copies: u64) {
        self.rows[row].total_bytes += bytes;
        *bytes_of(&mut self.rows[row], part) += bytes;
        *self.stored.entry(part).or_default() += bytes * copies;
    }

    /// Adds the bytes of unfinished uploads to their repositories.
    ///
    /// In a report on the whole registry, these bytes are not added to `stored`. Such a report uses the upload totals
    /// from each node instead, because the nodes' totals include replicas.
    fn add_uploads(&mut self, patterns: &[RepositoryPattern], locals: &Locals) {
        let rows = self.rows.iter().enumerate();
        let mut rows = BTreeMap::from_iter(rows.map(|(at, row)| (row.name.clone(), at)));
        let locals = locals.iter().flat_map(|(_, local)| local);
        for (name, bytes) in locals.flat_map(|local| &local.uploads) {
            let is_wanted = |name| patterns.iter().any(|pattern| pattern.matches(&name));
            if RepositoryName::parse(name).is_ok_and(is_wanted) {
                let row = *rows.entry(name.clone()).or_insert_with(|| self.row(name));
                let copies = u64::from(!is_everything(patterns));
                self.charge(row, Part::Unfinished, *bytes, copies);
            }
        }
    }

    fn nodes(&self, locals: &Locals) -> Vec<NodeUsage> {
        let ids = self.holders.keys().map(|id| (*id, None));
        let own = locals
            .iter()
            .map(|(id, local)| (*id, local.as_ref().and_then(|one| one.node)));
        let mut nodes = BTreeMap::from_iter(ids.chain(own));
        nodes.remove(&NodeId::BUCKET);
        let complete = |(id, node): (NodeId, Option<NodeUsage>)| {
            let (node, copy_bytes) = (node.unwrap_or_default(), self.held_by(id));
            let own_bytes =
                node.upload_bytes + node.cache_bytes + node.trash_bytes + node.quarantine_bytes;
            NodeUsage {
                node_id: id.0,
                total_bytes: copy_bytes + own_bytes,
                copy_bytes,
                ..node
            }
        };
        nodes.into_iter().map(complete).collect()
    }

    fn held_by(&self, holder: NodeId) -> u64 {
        self.holders.get(&holder).copied().unwrap_or(0)
    }

    /// Returns the usage of each category, with a suggested command to free it. `pattern` is the repository pattern to
    /// show in the commands.
    fn parts(&self, pattern: &str, nodes: &[NodeUsage]) -> Vec<UsagePart> {
        const NOW: &str = "clusterctl gc run --now";
        let mut all = sum(&self.rows);
        let local = |bytes: fn(&NodeUsage) -> u64| nodes.iter().map(bytes).sum::<u64>();
        let mut part =
            |name: &str, part: Option<Part>, local_bytes: u64, freed_by: &str| UsagePart {
                name: name.to_owned(),
                bytes: part.map_or(0, |part| *bytes_of(&mut all, part)),
                stored_bytes: part.and_then(|part| self.stored.get(&part)).unwrap_or(&0)
                    + local_bytes,
                freed_by: freed_by.to_owned(),
            };
        let untagged = format!("clusterctl manifest delete '{pattern}' --untagged");
        let (uploads, abandon) = (
            local(|node| node.upload_bytes),
            format!("{NOW} --abandon-pushes"),
        );
        let caches = local(|node| node.cache_bytes);
        let evict = if caches > 0 && !self.stored.contains_key(&Part::Cached) {
            "a lower storage.cache_max_bytes"
        } else {
            REMOVE_UPSTREAM
        };
        let mut parts = vec![
            part(
                "tagged",
                Some(Part::Tagged),
                0,
                "clusterctl repo delete NAME, or retention add",
            ),
            part("untagged", Some(Part::Untagged), 0, &untagged),
            part("deleted", Some(Part::Deleted), 0, NOW),
            part("unfinished", Some(Part::Unfinished), uploads, &abandon),
            part("cached", Some(Part::Cached), caches, evict),
        ];
        if !nodes.is_empty() {
            parts.push(part("trash", None, local(|node| node.trash_bytes), NOW));
        }
        if let bytes @ 1.. = local(|node| node.quarantine_bytes) {
            parts.push(part(
                "quarantine",
                None,
                bytes,
                "rm blobs/quarantine/* in the data directory",
            ));
        }
        parts
    }

    fn report(
        mut self,
        patterns: &[RepositoryPattern],
        locals: &Locals,
        limit: usize,
    ) -> UsageReport {
        self.add_uploads(patterns, locals);
        let is_whole = is_everything(patterns);
        let nodes = if is_whole {
            self.nodes(locals)
        } else {
            Vec::new()
        };
        let pattern = match patterns {
            [only] => only.as_str(),
            _ => "PATTERN",
        };
        let (parts, bucket_bytes) = (self.parts(pattern, &nodes), self.held_by(NodeId::BUCKET));
        self.rows
            .retain(|row| row.total_bytes + row.elsewhere_bytes > 0);
        self.rows.sort_by_key(|row| Reverse(row.total_bytes));
        let others = self.rows.split_off(limit.min(self.rows.len()));
        let silent = locals.iter().filter(|(_, local)| local.is_none());
        UsageReport {
            parts,
            repositories: self.rows,
            other_repositories: others.len() as u64,
            others: Some(sum(&others)),
            nodes,
            bucket_bytes,
            unreachable_nodes: silent.map(|(id, _)| id.0).collect(),
            shared_bytes: self.shared_bytes,
            ..UsageReport::default()
        }
    }
}

type Locals = [(NodeId, Option<LocalUsage>)];

pub(super) fn parse(scope: &[String]) -> Result<Vec<RepositoryPattern>> {
    scope.iter().map(|one| Ok(one.parse()?)).collect()
}

/// Returns the number of rows to list, given the number that was requested.
pub(super) fn listed(limit: usize) -> usize {
    if limit == 0 {
        LISTED
    } else {
        limit.min(LISTED_MAX)
    }
}

pub(super) fn is_everything(patterns: &[RepositoryPattern]) -> bool {
    patterns.iter().any(RepositoryPattern::matches_all)
}

impl Catalog {
    /// Returns the storage usage of the repositories that match `pattern`. An empty pattern selects all repositories
    /// that the principal administers or owns.
    #[crate::boxed]
    pub async fn usage(
        &self,
        principal: &Principal,
        pattern: &str,
        limit: usize,
    ) -> Result<UsageReport> {
        Ok(self
            .dated_usage(principal, pattern, limit, Accuracy::Exact)
            .await?
            .0)
    }

    async fn tally(
        &self,
        principal: &Principal,
        patterns: Vec<RepositoryPattern>,
        accuracy: Accuracy,
    ) -> Result<Dated<Tally>> {
        if !is_everything(&patterns) {
            return Ok((
                self.read(principal, move |view| Tally::read(view, &patterns))
                    .await?,
                None,
            ));
        }
        let read = |view: &dyn MetadataView| Tally::read(view, &["*".parse()?]);
        let (tally, dated) = self
            .costly(principal, (&self.whole_usage, read), accuracy)
            .await?;
        Ok((Arc::unwrap_or_clone(tally), dated))
    }

    /// Like [`Catalog::usage`], but may return an earlier report.
    #[crate::boxed]
    pub async fn dated_usage(
        &self,
        principal: &Principal,
        pattern: &str,
        limit: usize,
        accuracy: Accuracy,
    ) -> Result<Dated<UsageReport>> {
        let patterns = parse(&principal.authority()?.scope(pattern)?)?;
        let locals =
            futures::future::OptionFuture::from(self.nodes.as_ref().map(|all| all.usages()));
        let (tally, locals) =
            tokio::join!(self.tally(principal, patterns.clone(), accuracy), locals);
        let (tally, dated) = tally?;
        let has_matches = pattern.is_empty() || !tally.rows.is_empty();
        let mut report = tally.report(&patterns, &locals.unwrap_or_default(), listed(limit));
        if is_everything(&patterns) {
            report.forecast = self.forecast(principal)?;
        }
        for part in &mut report.parts {
            part.freed_by += match &*part.name {
                _ if matches!(principal, Principal::Operator) => "",
                "tagged" | "untagged" => "",
                _ if part.freed_by != REMOVE_UPSTREAM => " # must be run by an operator",
                _ if principal.authorize().is_err() => " # must be run by an administrator",
                _ => "",
            };
        }
        if !has_matches && report.repositories.is_empty() && !pattern.ends_with('*') {
            return Err(no_match(pattern));
        }
        Ok((report, dated))
    }
}

pub(super) fn no_match(pattern: &str) -> AdminError {
    let hint = plan::hint(pattern);
    AdminError::Precondition(format!("no repository matches {pattern}{hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_without_an_upstream_is_freed_by_its_limit() {
        let edge = [NodeUsage {
            cache_bytes: 1,
            ..NodeUsage::default()
        }];
        let remedy = |tally: &Tally| {
            let mut parts = tally.parts("*", &edge).into_iter();
            parts.find(|part| part.name == "cached").unwrap().freed_by
        };
        let mut tally = Tally::default();
        assert!(remedy(&tally).contains("storage.cache_max_bytes"));
        tally.stored.insert(Part::Cached, 1);
        assert!(remedy(&tally).contains("upstream remove"));
    }
}
