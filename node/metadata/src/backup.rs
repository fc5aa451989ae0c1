//! The state as a backup keeps it: that of no cluster in particular.
//!
//! What is bound to nodes, disks and processes is left out: registrations, holders, rules of placement, which name regions
//! of nodes, tickets, remembered answers, the key that signs upload ids. Everything else stays as it was at one log index,
//! which the records refer to, so the log of a restored cluster goes on behind that index. What is visited is a state for
//! which every law of [`crate::invariants`] holds: no blob has a holder.

use std::ops::ControlFlow;

use bytes::Bytes;
use oci::Digest;
use proto::record::Resource;

use crate::codec::{CodecError, Record};
use crate::ids::{NodeId, RuleId};
use crate::key::{self, Reader, Table};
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
pub(crate) mod tests {
    use super::*;
    use crate::changes::Changes;
    use crate::command::TicketKind;
    use crate::ids::NodeId;
    use crate::invariants;
    use crate::memory::MemoryView;
    use crate::query;
    use crate::testing::{World, digest, manifest, place, register, repository, tag};

    fn incarnation() -> Incarnation {
        Incarnation {
            cluster_id: "another".to_owned(),
            upload_key: Bytes::from_static(b"new key"),
            copies: 1,
            write_copies: 1,
            restored_from: "b-1".to_owned(),
        }
    }

    /// Backs the state up and restores it.
    pub(crate) fn carry_over(view: &dyn MetadataView) -> MemoryView {
        let mut changes = Changes::new();
        let mut last: Option<Vec<u8>> = None;
        visit(view, &mut |key, value| {
            assert!(last.as_deref() < Some(key), "keys ascend");
            last = Some(key.to_vec());
            let new = restored(key, value, &incarnation()).unwrap();
            changes.insert(key.to_vec(), Some(new.unwrap_or_else(|| value.to_vec())));
            ControlFlow::Continue(())
        })
        .unwrap();
        let mut restored = MemoryView::new();
        restored.commit(changes, view.applied());
        restored
    }

    fn used() -> World {
        let mut world = World::new();
        for content in ["layer", "other"] {
            world.push_blob("a", content);
        }
        world.push(manifest("a", "image", &["layer"], &["v1"]));
        world.push(manifest("a", "gone", &["other"], &["v2"]));
        world.delete_manifest("a", "gone");
        world.push_blob("b", "loose");
        world.open(TicketKind::Upload);
        world.open(TicketKind::Export);
        world
    }

    #[test]
    fn a_restored_state_keeps_every_law_and_knows_no_node_of_the_old_cluster() {
        let mut world = used();
        // One blob is condemned, with its holders.
        world.step(0, 1);
        world.step(0, 100);
        let restored = carry_over(&world.view);
        assert_eq!(invariants::check(&restored).unwrap(), []);
        assert_eq!(restored.applied(), world.view.applied());
        let cluster = query::cluster(&restored).unwrap().unwrap();
        assert_eq!(cluster.cluster_id, "another");
        assert_eq!(&cluster.upload_key[..], b"new key");
        assert_eq!((cluster.copies, cluster.write_copies), (1, 1));
        assert_eq!(cluster.restored_from.as_deref(), Some("b-1"));
        assert_eq!(query::nodes(&restored).unwrap(), []);
        let old = query::stats(&world.view).unwrap();
        let new = query::stats(&restored).unwrap();
        assert_eq!((new.blobs, new.tags, new.manifests), (old.blobs, 1, 1));
        assert_eq!(
            query::tag(&restored, &repository("a"), &tag("v1")).unwrap(),
            query::tag(&world.view, &repository("a"), &tag("v1")).unwrap()
        );
        assert_eq!(
            query::tag_history(&restored, &repository("a"), &tag("v2"), 9).unwrap(),
            query::tag_history(&world.view, &repository("a"), &tag("v2"), 9).unwrap()
        );
        for (table, carried) in Table::ALL.map(|table| (table, carried(table))) {
            let found = scan::first_key(&restored, &key::table(table)).unwrap();
            if matches!(carried, Carried::LeftOut) {
                assert_eq!(found, None, "{table:?}");
            }
        }
    }

    #[test]
    fn a_restored_cluster_goes_on() {
        let mut world = World {
            view: carry_over(&used().view),
        };
        // The number of an old node is free, whatever its disk was.
        world.done(register(1, "a new disk"));
        assert!(!query::is_removed(&world.view, NodeId(1)).unwrap());
        let ticket = world.open(TicketKind::Repair);
        world.done(place(ticket, 1, "layer"));
        world.push(manifest("a", "again", &["layer"], &["v3"]));
        world.step(0, 100);
    }

    #[test]
    fn the_blobs_of_a_backup_are_those_that_something_may_name() {
        let mut world = used();
        let list = |world: &World| {
            let mut listed = Vec::new();
            visit(&world.view, &mut |key, value| {
                listed.extend(blob_of(key, value).unwrap());
                ControlFlow::Continue(())
            })
            .unwrap();
            listed
        };
        let mut all = ["layer", "other", "loose"].map(|name| (digest(name), 5));
        all.sort();
        assert_eq!(list(&world), all);
        world.step(0, 100);
        world.step(0, 100);
        assert_eq!(list(&world), [(digest("layer"), 5)]);
    }

    #[test]
    fn a_visit_ends_when_its_visitor_has_enough() {
        let world = used();
        for wanted in [1, 2, 9] {
            let mut seen = 0;
            visit(&world.view, &mut |_, _| {
                seen += 1;
                match seen == wanted {
                    true => ControlFlow::Break(()),
                    false => ControlFlow::Continue(()),
                }
            })
            .unwrap();
            assert_eq!(seen, wanted);
        }
    }

    #[test]
    fn records_that_are_in_no_backup_are_refused() {
        for key in [key::node(NodeId(1)), vec![0xff], Vec::new()] {
            assert!(restored(&key, &[], &incarnation()).is_err());
        }
    }
}
