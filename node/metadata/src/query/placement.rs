//! What the rules of placement make of the blobs: for operators, and as a proof of where bytes are.

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, RepositoryName};

use super::copies::blob_groups;
use super::{blob, repository_name};
use crate::ids::{NodeId, RepositoryId, RuleId};
use crate::key::{self, Reader, Table};
use crate::placement::{Domain, PlacementRules, Topology};
use crate::record::{BlobGroupRecord, BlobRecord};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// Copies outside the regions of a repository that one explanation lists. All are counted.
const LISTED_COPIES: usize = 20;

/// How the rules are fulfilled.
#[derive(Clone, Debug, Default)]
pub struct PlacementStatus {
    /// The rules.
    pub rules: PlacementRules,
    /// While links are counted anew: the repository that this has come to, if it has begun.
    pub recounting: Option<RepositoryName>,
    /// What is counted under each rule.
    pub by_rule: BTreeMap<RuleId, RuleStatus>,
    /// What depends on each region and zone.
    pub places: Vec<PlaceStatus>,
}

/// How one rule is fulfilled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleStatus {
    /// The blobs under it.
    pub held: BlobGroupRecord,
    /// Copies to make until it has what it asks for.
    pub missing_copies: u64,
    /// Copies of these blobs where no rule of theirs allows one. They go when the others are there.
    pub misplaced_copies: u64,
}

/// What would be lost with a region or a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlaceStatus {
    /// Name of the region; empty: the zone is in none.
    pub region: String,
    /// Name of the zone; empty: the whole region.
    pub zone: String,
    /// How many nodes stand there.
    pub nodes: u64,
    /// Blobs that can be read nowhere else.
    pub only_here: BlobGroupRecord,
}

/// How the rules are fulfilled, without a look at any blob.
///
/// # Errors
/// [`ViewError`].
pub fn placement_status(view: &dyn MetadataView) -> Result<PlacementStatus, ViewError> {
    let topology = Topology::load(view)?;
    let mut by_rule: BTreeMap<RuleId, RuleStatus> = BTreeMap::new();
    let mut places = places(&topology);
    for group in blob_groups(view)? {
        let (rules, holders, held) = (&group.rules, &group.holders, group.held);
        let misplaced = holders
            .iter()
            .filter(|node| !topology.may_hold(rules, **node));
        let misplaced = misplaced.count() as u64;
        for rule in rules {
            let status = by_rule.entry(*rule).or_default();
            add(&mut status.held, held);
            let missing = u64::from(topology.missing(&[*rule], holders));
            status.missing_copies += missing * held.blobs;
            status.misplaced_copies += misplaced * held.blobs;
        }
        for place in &mut places {
            if topology.is_only_in(holders, place.domain()) {
                add(&mut place.only_here, held);
            }
        }
    }
    let reached = topology.rules.recount.and_then(|recount| recount.after);
    let recounting = match reached {
        Some((repository, _)) => repository_name(view, repository)?,
        None => None,
    };
    Ok(PlacementStatus {
        rules: topology.rules,
        recounting,
        by_rule,
        places,
    })
}

fn add(sum: &mut BlobGroupRecord, held: BlobGroupRecord) {
    sum.blobs += held.blobs;
    sum.bytes += held.bytes;
}

/// Every region and zone that has a name.
fn places(topology: &Topology) -> Vec<PlaceStatus> {
    let profiles = topology.nodes.values().map(|node| &node.profile);
    let names: BTreeSet<(&str, &str)> = profiles
        .flat_map(|profile| {
            let region = profile.region.as_str();
            [(region, ""), (region, profile.zone.as_str())]
        })
        .filter(|names| *names != ("", ""))
        .collect();
    let place = |(region, zone): (&str, &str)| {
        let mut place = PlaceStatus {
            region: region.to_owned(),
            zone: zone.to_owned(),
            ..PlaceStatus::default()
        };
        let nodes = topology
            .nodes
            .iter()
            .filter(|(id, node)| place.domain().contains(**id, &node.profile));
        place.nodes = nodes.count() as u64;
        place
    };
    names.into_iter().map(place).collect()
}

impl PlaceStatus {
    fn domain(&self) -> Domain<'_> {
        if self.zone.is_empty() {
            Domain::Region(&self.region)
        } else {
            Domain::Zone(&self.region, &self.zone)
        }
    }
}

/// Where a blob is, and by whose right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedBlob {
    /// The blob, with its rules.
    pub blob: BlobRecord,
    /// Repositories that link it, with the rule of each; not all, if there are many.
    pub links: Vec<(RepositoryName, RuleId)>,
    /// Its counted copies.
    pub copies: Vec<PlacedCopy>,
}

/// A counted copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedCopy {
    /// Which node has it.
    pub node: NodeId,
    /// Which rules of the blob allow it there; none: it goes when the others are there.
    pub allowed_by: Vec<RuleId>,
}

fn placed(topology: &Topology, rules: &[RuleId], node: NodeId) -> PlacedCopy {
    let rules = rules.iter().copied();
    let allowed_by = rules.filter(|rule| topology.may_hold(&[*rule], node));
    PlacedCopy {
        node,
        allowed_by: allowed_by.collect(),
    }
}

/// Where a blob is, and by whose right, with up to `limit` repositories.
///
/// # Errors
/// [`ViewError`].
pub fn placed_blob(
    view: &dyn MetadataView,
    topology: &Topology,
    digest: &Digest,
    limit: usize,
) -> Result<Option<PlacedBlob>, ViewError> {
    let Some(blob) = blob(view, digest)? else {
        return Ok(None);
    };
    let links = scan::page(view, &key::links_of(digest), None, limit, |key, _| {
        let mut parts = Reader::new(Table::LinkedBy, key)?;
        let _digest = parts.digest()?;
        let name = repository_name(view, RepositoryId(parts.number()?))?;
        Ok(name.map(|name| {
            let rule = topology.rule_of(&name);
            (name, rule)
        }))
    })?;
    let rules = blob.rule_ids();
    let copies = blob.holders.iter();
    let copies = copies.map(|node| placed(topology, &rules, *node));
    Ok(Some(PlacedBlob {
        copies: copies.collect(),
        links,
        blob,
    }))
}

/// Where the blobs of a repository are, as far as they were looked at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacedRepository {
    /// The rule of the repository.
    pub rule: RuleId,
    /// Blobs it links.
    pub held: BlobGroupRecord,
    /// Copies to make until the rule has what it asks for.
    pub missing_copies: u64,
    /// Copies outside the regions of the rule.
    pub outside_copies: u64,
    /// Of those, the ones that no other repository allows there. They go when the others are there.
    pub misplaced_copies: u64,
    /// The first copies outside, and by whose right they are there.
    pub outside: Vec<(Digest, PlacedCopy)>,
    after: Option<Digest>,
}

impl PlacedRepository {
    /// Looks at the next `limit` blobs. False after the last.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn look_on(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        limit: usize,
    ) -> Result<bool, ViewError> {
        let Some(repository) = super::repository(view, name)? else {
            return Ok(false);
        };
        let topology = Topology::load(view)?;
        self.rule = topology.rule_of(name);
        let after = self.after.map(|after| key::link(repository, &after));
        let links = key::of_repository(Table::Link, repository);
        let digests = scan::page(view, &links, after.as_deref(), limit, |key, _| {
            let mut parts = Reader::new(Table::Link, key)?;
            let _repository = parts.number()?;
            Ok(Some(parts.digest()?))
        })?;
        self.after = digests.last().copied();
        for digest in &digests {
            if let Some(blob) = blob(view, digest)? {
                self.count(&topology, digest, &blob);
            }
        }
        Ok(digests.len() == limit)
    }

    fn count(&mut self, topology: &Topology, digest: &Digest, blob: &BlobRecord) {
        let own = [self.rule];
        let size = BlobGroupRecord {
            blobs: 1,
            bytes: blob.size_bytes,
        };
        add(&mut self.held, size);
        self.missing_copies += u64::from(topology.missing(&own, &blob.holders));
        let holders = blob.holders.iter().copied();
        for node in holders.filter(|node| !topology.may_store(&own, *node)) {
            let copy = placed(topology, &blob.rule_ids(), node);
            self.outside_copies += 1;
            self.misplaced_copies += u64::from(copy.allowed_by.is_empty());
            if self.outside.len() < LISTED_COPIES {
                self.outside.push((*digest, copy));
            }
        }
    }
}
