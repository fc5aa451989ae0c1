//! Records which clusters a cluster descends from. Each restore, recovery or load from a bucket creates a successor
//! with a new cluster ID, but with the same registry ID.

use prost::Message as _;
use proto::record::Resource;
pub use proto::resource::{Ancestor, Lineage};

use crate::codec::CodecError;
use crate::ids::LogIndex;
use crate::resource::{self, Kind as _, SINGLETON};
use crate::view::{MetadataView, ViewError};
use crate::{key, query};

/// The maximum number of ancestors to remember; the oldest are dropped. A single node that loads its state from a
/// bucket gains an ancestor at each start.
const ANCESTORS_MAX: usize = 1000;

crate::plain_kind! {
    /// The cluster's lineage. It is stored as a resource, so that it needs no feature level of its own.
    pub Lineages(Lineage) = "lineage", const IS_BOOKKEEPING: bool = true;
    // A recovery must work below the feature level `FLOOR`.
    const FEATURE_LEVEL: u32 = crate::feature_level::RESOURCES_LEVEL;
}

/// Returns the lineage of this state's cluster, or `None` if the cluster is not initialised yet.
pub fn of(view: &dyn MetadataView) -> Result<Option<Lineage>, ViewError> {
    let stored = resource::get::<Lineages>(view, SINGLETON)?.map(|stored| stored.body);
    Ok(query::cluster(view)?.map(|cluster| resolve(cluster.cluster_id, stored)))
}

/// Returns the log index of the backup from which this cluster was last restored, if it was. A recovery and a restart
/// from the bucket without loss continue the same cluster, and do not count.
pub fn restored_at(view: &dyn MetadataView) -> Result<Option<LogIndex>, ViewError> {
    let mut ancestors = of(view)?.unwrap_or_default().ancestors.into_iter();
    let forked = ancestors.rfind(|one| one.last_event.is_none() && !one.was_recovered);
    Ok(forked.map(|one| LogIndex(one.log_index)))
}

fn resolve(cluster_id: String, stored: Option<Lineage>) -> Lineage {
    match stored {
        Some(stored) if stored.cluster_id == cluster_id => stored,
        // A recovery stored the new lineage, but was interrupted before it changed the cluster ID.
        Some(mut stored)
            if stored
                .ancestors
                .last()
                .is_some_and(|parent| parent.cluster_id == cluster_id) =>
        {
            stored.ancestors.pop();
            Lineage {
                cluster_id,
                ..stored
            }
        }
        // Either this is the registry's first cluster, or an older version of Argosy restored this cluster without
        // recording its parent.
        _ => Lineage {
            registry_id: cluster_id.clone(),
            cluster_id,
            ancestors: Vec::new(),
        },
    }
}

/// Returns the lineage of a new cluster that shares its parent's history up to and including the log index `fork`.
pub fn successor(
    mut parent: Lineage,
    cluster_id: String,
    fork: LogIndex,
    last_event: Option<u64>,
) -> Lineage {
    let excess = (parent.ancestors.len() + 1).saturating_sub(ANCESTORS_MAX);
    parent.ancestors.drain(..excess);
    parent.ancestors.push(Ancestor {
        cluster_id: parent.cluster_id,
        log_index: fork.0,
        last_event,
        was_recovered: false,
    });
    Lineage {
        cluster_id,
        ..parent
    }
}

/// Replaces the lineage record while a state is being restored. The restore writes the state key by key, in ascending
/// order.
pub struct Rewriter {
    key: Vec<u8>,
    cluster_id: String,
    /// The last applied log index of the restored state.
    applied: LogIndex,
    fork: (LogIndex, Option<u64>),
    is_written: bool,
}

impl Rewriter {
    /// Creates a rewriter for the new cluster `cluster_id`, whose state has the log index `applied`. `fork` holds the
    /// last log index and the last event that the new cluster shares with its parent.
    pub fn new(cluster_id: String, applied: LogIndex, fork: (LogIndex, Option<u64>)) -> Rewriter {
        Rewriter {
            key: key::resource(Lineages::NAME, SINGLETON),
            cluster_id,
            applied,
            fork,
            is_written: false,
        }
    }

    /// Returns the key of the lineage record. The caller must not copy the old value of this key into the restored
    /// state.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the new lineage record when its turn has come: to keep the keys in order, the caller must write it
    /// before the record `next`. After the last record, pass `None` for `next`. The lineage record is returned only
    /// once.
    pub fn due(
        &mut self,
        parent_id: &str,
        next: Option<(&[u8], &[u8])>,
    ) -> Result<Option<Vec<u8>>, CodecError> {
        if self.is_written || next.is_some_and(|(key, _)| key < &self.key[..]) {
            return Ok(None);
        }
        self.is_written = true;
        let stored = next.filter(|(key, _)| *key == self.key);
        let stored = stored.map(|(_, value)| Lineage::decode(Resource::decode(value)?.body));
        let parent = resolve(parent_id.to_owned(), stored.transpose()?);
        let lineage = successor(parent, self.cluster_id.clone(), self.fork.0, self.fork.1);
        let record = Resource {
            created: self.applied.0,
            revision: self.applied.0,
            in_backups: true,
            body: lineage.encode_to_vec().into(),
        };
        Ok(Some(record.encode_to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(ids: &[&str]) -> Lineage {
        let first = resolve(ids[0].to_owned(), None);
        let next = |parent, id: &&str| successor(parent, (*id).to_owned(), LogIndex(7), None);
        ids[1..].iter().fold(first, next)
    }

    #[test]
    fn a_lineage_holds_only_for_its_own_cluster() {
        let stored = Some(line(&["a", "b", "c"]));
        assert_eq!(resolve("c".to_owned(), stored.clone()).registry_id, "a");
        assert_eq!(resolve("b".to_owned(), stored.clone()), line(&["a", "b"]));
        assert_eq!(resolve("d".to_owned(), stored), line(&["d"]));
    }

    #[test]
    fn the_oldest_ancestors_are_forgotten_and_the_registry_is_not() {
        let ids = Vec::from_iter((0..ANCESTORS_MAX + 3).map(|id| id.to_string()));
        let long = line(&Vec::from_iter(ids.iter().map(String::as_str)));
        assert_eq!(
            (long.ancestors.len(), &*long.ancestors[0].cluster_id),
            (ANCESTORS_MAX, "2")
        );
        assert_eq!(long.registry_id, "0");
        resource::put::<Lineages>(SINGLETON, long, None).unwrap();
    }
}
