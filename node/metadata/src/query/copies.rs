//! How many copies blobs have, and how many they should.
//!
//! Blobs with the same rules and holders are counted together (`Table::BlobGroup`). There are few such groups, so
//! [`Topology`] is asked about each of them, whichever nodes are down, and blobs are looked at only where it finds something.

use oci::Digest;

use crate::codec::Record;
use crate::ids::{NodeId, RuleId, TicketId};
use crate::key::{self, Reader, Table};
use crate::mutant::Mutant;
use crate::placement::Topology;
use crate::record::{BlobGroupRecord, TotalsRecord};
use crate::scan;
use crate::view::{MetadataView, ViewError};

/// The blobs of which `node` holds a counted copy, by digest, after `after`.
///
/// # Errors
/// [`ViewError`].
pub fn blobs_of_node(
    view: &dyn MetadataView,
    node: NodeId,
    after: Option<&Digest>,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    let after = after.map(|after| key::placement(node, after));
    scan::page(
        view,
        &key::placements_of(node),
        after.as_deref(),
        limit,
        |key, _| {
            let mut parts = Reader::new(Table::Placement, key)?;
            let _node = parts.number()?;
            Ok(Some(parts.digest()?))
        },
    )
}

/// The ticket under which the blob's object was written; `None` if the bucket is not among its holders.
///
/// # Errors
/// [`ViewError`].
pub fn object_ticket(
    view: &dyn MetadataView,
    digest: &Digest,
) -> Result<Option<TicketId>, ViewError> {
    let value = view.get(&key::placement(NodeId::BUCKET, digest))?;
    let bytes = value
        .map(|value| <[u8; 8]>::try_from(&value[..]))
        .transpose();
    let bytes = bytes.map_err(|_| {
        ViewError(
            format!("the record of the bucket object for blob {digest} has no valid upload ticket")
                .into(),
        )
    })?;
    Ok(bytes.map(|bytes| TicketId::from_u64(u64::from_be_bytes(bytes))))
}

/// The blobs that have their rules and holders in common.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobGroup {
    /// The rules that say where copies belong, ascending.
    pub rules: Vec<RuleId>,
    /// Nodes with a counted copy, ascending.
    pub holders: Vec<NodeId>,
    /// How many there are.
    pub held: BlobGroupRecord,
}

impl BlobGroup {
    /// The copies that its blobs lack, together.
    pub fn missing_copies(&self, topology: &Topology) -> u64 {
        if Mutant::SmallBlobsSkipped.is_on() && self.held.bytes <= self.held.blobs * (256 << 10) {
            return 0;
        }
        u64::from(topology.missing(&self.rules, &self.holders)) * self.held.blobs
    }
}

/// Every group of blobs that are not condemned.
///
/// # Errors
/// [`ViewError`].
pub fn blob_groups(view: &dyn MetadataView) -> Result<Vec<BlobGroup>, ViewError> {
    let table = key::table(Table::BlobGroup);
    scan::page(view, &table, None, usize::MAX, |key, value| {
        let (rules, holders) = key::read_group(&mut Reader::new(Table::BlobGroup, key)?)?;
        Ok(Some(BlobGroup {
            rules,
            holders,
            held: BlobGroupRecord::decode(key, value)?,
        }))
    })
}

/// A blob with fewer lasting copies than it should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnderReplicated {
    /// Which blob.
    pub digest: Digest,
    /// How many copies it has on nodes that are up and stay, where they may be.
    pub copies: u32,
}

/// The blobs that lack copies, those with the fewest lasting ones first; behind them those that no node that is not down has,
/// because nobody can make copies of them.
///
/// # Errors
/// [`ViewError`].
pub fn under_replicated(
    view: &dyn MetadataView,
    limit: usize,
) -> Result<Vec<UnderReplicated>, ViewError> {
    under_replicated_where(view, limit, |_, _| true)
}

/// Those of [`under_replicated`] of which `node` could have a copy that is missing. Others may lack theirs for ever, and must not
/// fill a page before these.
///
/// # Errors
/// [`ViewError`].
pub fn under_replicated_for(
    view: &dyn MetadataView,
    node: NodeId,
    limit: usize,
) -> Result<Vec<UnderReplicated>, ViewError> {
    under_replicated_where(view, limit, |topology, group| {
        let chosen = topology.choose(&group.rules, &group.holders, &[node]);
        !chosen.is_empty()
    })
}

fn under_replicated_where(
    view: &dyn MetadataView,
    limit: usize,
    is_chosen: impl Fn(&Topology, &BlobGroup) -> bool,
) -> Result<Vec<UnderReplicated>, ViewError> {
    let topology = Topology::load(view)?;
    let mut groups = blob_groups(view)?;
    groups.retain(|group| {
        !topology.is_complete(&group.rules, &group.holders) && is_chosen(&topology, group)
    });
    let lasting = |group: &BlobGroup| topology.lasting(&group.rules, &group.holders).len();
    groups.sort_by_key(|group| (topology.live_copies(&group.holders) == 0, lasting(group)));
    let mut found = Vec::new();
    for group in &groups {
        let copies = u32::try_from(lasting(group)).unwrap_or(u32::MAX);
        let digests = blobs_of_group(view, group, None, limit - found.len())?;
        found.extend(
            digests
                .into_iter()
                .map(|digest| UnderReplicated { digest, copies }),
        );
    }
    Ok(found)
}

/// The first blobs of the groups that are chosen, each with its group.
///
/// # Errors
/// [`ViewError`].
pub fn blobs_of_groups(
    view: &dyn MetadataView,
    limit: usize,
    is_chosen: impl Fn(&Topology, &BlobGroup) -> bool,
) -> Result<Vec<(Digest, BlobGroup)>, ViewError> {
    let topology = Topology::load(view)?;
    let mut found = Vec::new();
    for group in blob_groups(view)? {
        if is_chosen(&topology, &group) {
            let digests = blobs_of_group(view, &group, None, limit - found.len())?;
            found.extend(digests.into_iter().map(|digest| (digest, group.clone())));
        }
    }
    Ok(found)
}

/// The blobs of the groups that are chosen, by digest, after `after`.
///
/// # Errors
/// [`ViewError`].
pub fn blobs_of_groups_after(
    view: &dyn MetadataView,
    after: Option<&Digest>,
    limit: usize,
    is_chosen: impl Fn(&Topology, &BlobGroup) -> bool,
) -> Result<Vec<Digest>, ViewError> {
    let topology = Topology::load(view)?;
    let mut found = Vec::new();
    for group in blob_groups(view)? {
        if is_chosen(&topology, &group) {
            found.extend(blobs_of_group(view, &group, after, limit)?);
            found.sort_unstable();
            found.truncate(limit);
        }
    }
    Ok(found)
}

fn blobs_of_group(
    view: &dyn MetadataView,
    group: &BlobGroup,
    after: Option<&Digest>,
    limit: usize,
) -> Result<Vec<Digest>, ViewError> {
    let blobs = key::grouped_blob(&group.rules, &group.holders, None);
    let after = after.map(|after| key::grouped_blob(&group.rules, &group.holders, Some(after)));
    scan::page(view, &blobs, after.as_deref(), limit, |key, _| {
        let mut parts = Reader::new(Table::GroupedBlob, key)?;
        let _group = key::read_group(&mut parts)?;
        Ok(Some(parts.digest()?))
    })
}

/// Whether a manifest names the blob.
///
/// # Errors
/// [`ViewError`].
pub fn is_referenced(view: &dyn MetadataView, digest: &Digest) -> Result<bool, ViewError> {
    Ok(scan::first_key(view, &key::of_digest(Table::Edge, digest))?.is_some())
}

/// Running totals of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Repositories.
    pub repositories: u64,
    /// Tags.
    pub tags: u64,
    /// Manifests, counted once per repository.
    pub manifests: u64,
    /// Their lengths.
    pub manifest_bytes: u64,
    /// Blobs.
    pub blobs: u64,
    /// Their lengths, each blob once.
    pub blob_bytes: u64,
    /// Blobs for which the nodes that are up have places that their rules ask for.
    pub under_replicated_blobs: u64,
    /// Copies to make until every rule has what it asks for.
    pub missing_copies: u64,
}

/// Totals without a look at any blob.
///
/// # Errors
/// [`ViewError`].
pub fn stats(view: &dyn MetadataView) -> Result<Stats, ViewError> {
    let totals: TotalsRecord = scan::load(view, &key::single(Table::Totals))?.unwrap_or_default();
    let topology = Topology::load(view)?;
    let mut stats = Stats {
        repositories: totals.repositories,
        tags: totals.tags,
        manifests: totals.manifests,
        manifest_bytes: totals.manifest_bytes,
        blobs: totals.blobs,
        blob_bytes: totals.blob_bytes,
        under_replicated_blobs: 0,
        missing_copies: 0,
    };
    for group in blob_groups(view)? {
        let missing = group.missing_copies(&topology);
        if missing > 0 {
            stats.under_replicated_blobs += group.held.blobs;
            stats.missing_copies += missing;
        }
    }
    Ok(stats)
}

/// The blobs that count a copy on `node`, and their sizes; condemned ones are not among them. Without a look at any blob.
///
/// # Errors
/// [`ViewError`].
pub fn copies_on(view: &dyn MetadataView, node: NodeId) -> Result<BlobGroupRecord, ViewError> {
    sum_of(view, |group| group.holders.contains(&node))
}

/// Those of [`copies_on`] that must be made elsewhere before the node can go: the copies on nodes that stay are not all that
/// their rules ask for, or not enough for a push.
///
/// # Errors
/// [`ViewError`].
pub fn needed_copies_on(
    view: &dyn MetadataView,
    node: NodeId,
) -> Result<BlobGroupRecord, ViewError> {
    let topology = Topology::load(view)?.leaving(node);
    sum_of(view, |group| {
        group.holders.contains(&node) && !topology.is_settled(&group.rules, &group.holders)
    })
}

/// The blobs that count no copy on `node` or in the bucket, and their sizes.
///
/// # Errors
/// [`ViewError`].
pub fn blobs_elsewhere(
    view: &dyn MetadataView,
    node: NodeId,
) -> Result<BlobGroupRecord, ViewError> {
    sum_of(view, |group| {
        !group.holders.contains(&node) && !group.holders.contains(&NodeId::BUCKET)
    })
}

/// The blobs of every group that is chosen.
fn sum_of(
    view: &dyn MetadataView,
    is_chosen: impl Fn(&BlobGroup) -> bool,
) -> Result<BlobGroupRecord, ViewError> {
    let mut sum = BlobGroupRecord::default();
    for group in blob_groups(view)?.iter().filter(|group| is_chosen(group)) {
        sum.blobs += group.held.blobs;
        sum.bytes += group.held.bytes;
    }
    Ok(sum)
}
