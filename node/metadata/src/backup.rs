//! The state as a backup keeps it: that of no cluster in particular.
//!
//! What is bound to nodes, disks and processes is left out: registrations, holders, rules of placement, which name regions
//! of nodes, tickets, remembered answers, the key that signs upload ids. Everything else stays as it was at one log index,
//! which the records refer to, so the log of a restored cluster goes on behind that index. What is visited is a state for
//! which every law of [`crate::invariants`] holds: no blob has a holder.

use std::borrow::Cow;
use std::ops::ControlFlow;

use bytes::Bytes;
use oci::Digest;
use proto::record::Resource;

use crate::codec::{CodecError, Record};
use crate::ids::{LogIndex, NodeId, RuleId};
use crate::key::{self, Reader, Table};
use crate::lineage::Rewriter;
use crate::pattern::RepositoryPattern;
use crate::placement::{PlacementRules, PlacementTerms};
use crate::record::{BlobGroupRecord, BlobRecord, ClusterRecord, LinkRecord, RuleLinks};
use crate::view::{MetadataView, ViewError};
use crate::{query, scan};

/// Sees a record, and says whether to go on.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// What a state keeps of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// As a backup.
    Nothing,
    /// The bucket, and the object of each blob.
    Bucket,
    /// Also the progress of sync rules and other jobs, which is safe only if no acknowledged change is missing.
    BucketAndProgress,
}

impl Keep {
    fn holders(self, holders: &[NodeId]) -> &'static [NodeId] {
        if self != Keep::Nothing && holders.contains(&NodeId::BUCKET) {
            &[NodeId::BUCKET]
        } else {
            &[]
        }
    }

    fn resource(self, key: &[u8]) -> Result<bool, CodecError> {
        Ok(match self {
            Keep::Nothing => false,
            Keep::Bucket => Reader::new(Table::Resource, key)?
                .counted_text()?
                .starts_with("bucket"),
            Keep::BucketAndProgress => true,
        })
    }
}

/// The holders that a blob may be left with, in the order of their keys.
const GROUPS: [&[NodeId]; 2] = [&[], &[NodeId::BUCKET]];

/// What becomes of a table.
enum Carried {
    AsItIs,
    /// Its records change, or are made anew.
    Changed,
    /// It is about nodes or processes.
    LeftOut,
}

/// A new table does not compile until somebody says what a backup does with it.
fn carried(table: Table) -> Carried {
    match table {
        Table::Cluster
        | Table::Blob
        | Table::Link
        | Table::BlobGroup
        | Table::GroupedBlob
        | Table::Resource => Carried::Changed,
        Table::Node
        | Table::RemovedNode
        | Table::PlacementRules
        | Table::History
        | Table::Placement
        | Table::Ticket
        | Table::TicketExpiry
        | Table::Export
        | Table::RedeemedToken
        | Table::Session
        | Table::Answer
        | Table::SessionDue => Carried::LeftOut,
        Table::Time
        | Table::Totals
        | Table::Catalog
        | Table::Gc
        | Table::Repository
        | Table::Manifest
        | Table::ManifestBody
        | Table::References
        | Table::Tag
        | Table::TagOf
        | Table::TagHistory
        | Table::Referrer
        | Table::TagList
        | Table::RepositoryState
        | Table::DeletedManifest
        | Table::RemovedRepository
        | Table::LinkedBy
        | Table::Edge
        | Table::DeletedEdge
        | Table::DeletedBlob
        | Table::PurgedManifest
        | Table::UnreferencedLink
        | Table::UnlinkedBlob
        | Table::CondemnedBlob
        | Table::DeletedAt
        | Table::UnneededManifest
        | Table::EmptyRepository
        | Table::ReferrerReview
        | Table::DeletedBlobAt
        | Table::PurgedManifestAt
        | Table::ResourceRevision
        | Table::Event
        | Table::EventChain => Carried::AsItIs,
    }
}

/// Visits the records of a backup of `view` in ascending order of their keys, until `visitor` breaks.
///
/// # Errors
/// [`ViewError`].
pub fn visit(view: &dyn MetadataView, visitor: &mut Visitor<'_>) -> Result<(), ViewError> {
    visit_keeping(view, Keep::Nothing, visitor)
}

/// [`visit`] for a cluster that takes over the bucket.
pub fn visit_keeping(
    view: &dyn MetadataView,
    keep: Keep,
    visitor: &mut Visitor<'_>,
) -> Result<(), ViewError> {
    let mut flow = ControlFlow::Continue(());
    // Tables are in order of their bytes.
    for table in Table::ALL {
        let mut emit = |key: &[u8], value: &[u8]| {
            flow = visitor(key, value);
            flow
        };
        match carried(table) {
            _ if table == Table::Placement && keep != Keep::Nothing => {
                view.scan(&key::placements_of(NodeId::BUCKET), None, &mut emit)?
            }
            Carried::LeftOut => {}
            Carried::AsItIs => view.scan(&key::table(table), None, &mut emit)?,
            Carried::Changed => changed(view, table, keep, &mut emit)?,
        }
        if flow.is_break() {
            break;
        }
    }
    Ok(())
}

fn changed(
    view: &dyn MetadataView,
    table: Table,
    keep: Keep,
    visitor: &mut Visitor<'_>,
) -> Result<(), ViewError> {
    match table {
        Table::Cluster => {
            let key = key::single(table);
            if let Some(cluster) = scan::load::<ClusterRecord>(view, &key)? {
                let upload_key = Bytes::new();
                let cluster = ClusterRecord {
                    upload_key,
                    ..cluster
                };
                let _ = visitor(&key, &cluster.encode());
            }
            Ok(())
        }
        Table::BlobGroup | Table::GroupedBlob => regrouped(view, table, keep, visitor),
        Table::Link => scan::visit(view, &key::table(table), None, &mut |key, value| {
            let link = LinkRecord {
                rule: RuleId::DEFAULT,
                ..LinkRecord::decode(key, value)?
            };
            Ok(visitor(key, &link.encode()))
        }),
        Table::Resource => scan::visit(view, &key::table(table), None, &mut |key, value| {
            Ok(
                if Resource::decode(key, value)?.in_backups || keep.resource(key)? {
                    visitor(key, value)
                } else {
                    ControlFlow::Continue(())
                },
            )
        }),
        _ => scan::visit(view, &key::table(Table::Blob), None, &mut |key, value| {
            let mut blob = BlobRecord::decode(key, value)?;
            blob.holders = keep.holders(&blob.holders).to_vec();
            blob.rules = vec![RuleLinks {
                rule: RuleId::DEFAULT,
                links: blob.rules.iter().map(|counted| counted.links).sum(),
            }];
            Ok(visitor(key, &blob.encode()))
        }),
    }
}

fn regrouped(
    view: &dyn MetadataView,
    table: Table,
    keep: Keep,
    visitor: &mut Visitor<'_>,
) -> Result<(), ViewError> {
    let (groups, mut flow) = (query::blob_groups(view)?, ControlFlow::Continue(()));
    for holders in GROUPS {
        let mut held = BlobGroupRecord::default();
        for group in groups
            .iter()
            .filter(|group| keep.holders(&group.holders) == holders)
        {
            held.blobs += group.held.blobs;
            held.bytes += group.held.bytes;
        }
        if held.blobs == 0 || flow.is_break() {
            continue;
        } else if table == Table::BlobGroup {
            flow = visitor(
                &key::blob_group(&[RuleId::DEFAULT], holders),
                &held.encode(),
            );
            continue;
        }
        scan::visit(view, &key::table(Table::Blob), None, &mut |key, value| {
            let blob = BlobRecord::decode(key, value)?;
            if blob.condemned_since.is_none() && keep.holders(&blob.holders) == holders {
                let digest = Reader::new(Table::Blob, key)?.digest()?;
                flow = visitor(
                    &key::grouped_blob(&[RuleId::DEFAULT], holders, Some(&digest)),
                    &[],
                );
            }
            Ok(flow)
        })?;
    }
    Ok(())
}

/// The blob whose bytes belong to the backup, when this is the record of one: digest and size. A condemned blob is
/// visible nowhere, so its bytes are left behind.
///
/// # Errors
/// [`ViewError`]: the record cannot be decoded.
pub fn blob_of(key: &[u8], value: &[u8]) -> Result<Option<(Digest, u64)>, ViewError> {
    if key.first() != Some(&(Table::Blob as u8)) {
        return Ok(None);
    }
    let blob = BlobRecord::decode(key, value)?;
    let digest = Reader::new(Table::Blob, key)?.digest()?;
    Ok(blob
        .condemned_since
        .is_none()
        .then_some((digest, blob.size_bytes)))
}

/// What a restored cluster is called and does from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// A new random name.
    pub cluster_id: String,
    /// A new random key: upload ids of the old cluster mean nothing.
    pub upload_key: Bytes,
    /// R.
    pub copies: u32,
    /// W.
    pub write_copies: u32,
    /// The backup it was made from.
    pub restored_from: String,
}

/// The key and the value of a record.
pub type Pair<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// Turns the records of a backup, in ascending order of their keys, into those of the restored cluster.
pub struct Restoration {
    incarnation: Incarnation,
    lineage: Rewriter,
    /// From the record that names the cluster, which has the lowest key.
    parent_id: String,
    feature_level: Option<u32>,
    index: LogIndex,
    /// The record of the placement rules, until it is due.
    rules: Option<Vec<u8>>,
}

impl Restoration {
    /// For a state at `index`. `fork`: where the old cluster's history ends if not there, and its last event if none is lost.
    pub fn new(
        incarnation: Incarnation,
        index: LogIndex,
        fork: Option<(LogIndex, Option<u64>)>,
    ) -> Restoration {
        let fork = fork.unwrap_or((index, None));
        Restoration {
            lineage: Rewriter::new(incarnation.cluster_id.clone(), index, fork),
            incarnation,
            parent_id: String::new(),
            feature_level: None,
            index,
            rules: None,
        }
    }

    /// Gives the cluster these placement rules from its first entry on. Its leader then counts the links under them.
    pub fn set_rules(
        &mut self,
        rules: &[(RepositoryPattern, PlacementTerms)],
    ) -> Result<(), ViewError> {
        let record = PlacementRules::default().replaced(self.index, rules);
        let record = record.ok_or(CodecError::Key)?;
        self.rules = (!rules.is_empty()).then(|| record.encode());
        Ok(())
    }

    /// The record of the rules, once it is due: before the record `next`, or at the end.
    pub fn due_rules(&mut self, next: Option<&[u8]>) -> Option<Pair<'static>> {
        let is_due =
            |_: &mut _| next.is_none_or(|next| next.first() > Some(&(Table::PlacementRules as u8)));
        let value = self.rules.take_if(is_due)?;
        Some((key::single(Table::PlacementRules).into(), value.into()))
    }

    /// The records to write in place of this one. Fails for a record that is in no backup.
    pub fn rewrite<'a>(
        &mut self,
        key: &'a [u8],
        value: &'a [u8],
    ) -> Result<Vec<Pair<'a>>, ViewError> {
        let mut records = Vec::from_iter(self.due_rules(Some(key)));
        records.extend(self.due_lineage(Some((key, value)))?);
        match restored(key, value, &self.incarnation)? {
            None if key == self.lineage.key() => {}
            None => records.push((key.into(), value.into())),
            Some(new) => {
                self.feature_level = Some(feature_level_of(&new)?);
                self.parent_id = cluster_of(key, value)?.unwrap_or_default();
                records.push((key.into(), new.into()));
            }
        }
        Ok(records)
    }

    /// The last record if one is left to write, and the feature level of the state. Fails if no record named the cluster.
    pub fn finish(mut self) -> Result<(Option<Pair<'static>>, u32), ViewError> {
        let level = self.feature_level.ok_or(CodecError::Key)?;
        Ok((self.due_lineage(None)?, level))
    }

    fn due_lineage(
        &mut self,
        next: Option<(&[u8], &[u8])>,
    ) -> Result<Option<Pair<'static>>, CodecError> {
        let due = self.lineage.due(&self.parent_id, next)?;
        Ok(due.map(|value| (self.lineage.key().to_vec().into(), value.into())))
    }
}

/// The value that a record of a backup gets in the restored cluster; `None`: the one it has.
///
/// # Errors
/// [`ViewError`]: such a record is in no backup.
pub fn restored(
    key: &[u8],
    value: &[u8],
    incarnation: &Incarnation,
) -> Result<Option<Vec<u8>>, ViewError> {
    let byte = key.first().copied();
    let table = Table::ALL
        .into_iter()
        .find(|table| byte == Some(*table as u8));
    match table.map(|table| (table, carried(table))) {
        _ if key.starts_with(&key::placements_of(NodeId::BUCKET)) => Ok(None),
        None | Some((_, Carried::LeftOut)) => Err(CodecError::Key.into()),
        Some((Table::Cluster, _)) => {
            let cluster = ClusterRecord::decode(key, value)?;
            let incarnation = incarnation.clone();
            let restored = ClusterRecord {
                cluster_id: incarnation.cluster_id,
                upload_key: incarnation.upload_key,
                copies: incarnation.copies,
                write_copies: incarnation.write_copies,
                restored_from: Some(incarnation.restored_from),
                leaves_bucket: false,
                feature_level: cluster.feature_level,
            };
            Ok(Some(restored.encode()))
        }
        Some(_) => Ok(None),
    }
}

/// The feature level that a restored cluster begins with, when this is the record that [`restored`] changed: the state of
/// the backup may need it.
///
/// # Errors
/// [`ViewError`]: the record cannot be decoded.
pub fn feature_level_of(changed: &[u8]) -> Result<u32, ViewError> {
    Ok(ClusterRecord::decode(&[], changed)?.feature_level)
}

/// The cluster that a backup was made of, if this is the record that names it.
pub fn cluster_of(key: &[u8], value: &[u8]) -> Result<Option<String>, ViewError> {
    let cluster = (key == key::single(Table::Cluster)).then(|| ClusterRecord::decode(key, value));
    Ok(cluster.transpose()?.map(|cluster| cluster.cluster_id))
}

#[cfg(test)]
pub(crate) mod tests;
