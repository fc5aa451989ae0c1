//! Air-gap snapshots: what to export, and whether and how to import. `clusterctl` reads and writes the files.

mod bases;
mod commit;
mod content;
mod cut;
mod export;
mod import;
mod kinds;
mod prune;
mod quotas;
mod removals;
mod report;
mod select;
mod set_export;
mod set_import;
mod sparing;
mod state;
mod tags;
mod verdict;

use std::sync::Arc;

use access::Name;
use metadata::resource::{self, Kind};
use metadata::view::MetadataView;
use mirror::cache::Cache;
use proto::resource::{SnapshotRecord, TrustedKey};
use registry::Registry;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub use content::NeededBlob;
pub use export::{ExportOptions, ExportPart};
pub use import::ImportOptions;
pub use kinds::TrustedKeys;
pub use report::{ImportReport, ImportStatus};
pub use tags::{OnConflict, TagChange};

use self::kinds::{Exports, Imports};
use crate::{Admin, AdminError, Change, Principal, Result};

const RECORDS_MAX: usize = mirror::selection::History::RECORDS_MAX;

/// One node's snapshot service. Clones share everything.
#[derive(Clone)]
pub struct Snapshots {
    admin: Admin,
    registry: Arc<Registry>,
    /// Resolves the original names of an image set.
    cache: Option<Arc<Cache>>,
    /// Each export or import holds an inventory in memory.
    turn: Arc<Semaphore>,
}

crate::reviewed_by_admin!(Snapshots);

impl Snapshots {
    /// A service over the registry of this node.
    pub fn new(admin: Admin, registry: Arc<Registry>) -> Snapshots {
        Snapshots {
            admin,
            registry,
            cache: None,
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// For a cluster with upstreams: no export then gives an image a name that means another one here.
    #[must_use]
    pub fn with_cache(self, cache: Arc<Cache>) -> Snapshots {
        Snapshots {
            cache: Some(cache),
            ..self
        }
    }

    /// Lets snapshots that a key signed be imported. With `replace`, a new key continues the history of the name.
    #[crate::boxed]
    pub async fn trust(
        &self,
        principal: &Principal,
        name: &str,
        key: TrustedKey,
        replace: bool,
    ) -> Result<Change> {
        let name = Name::account(name)?;
        let planned = self.admin.change(principal, |view| {
            for stored in resource::list::<TrustedKeys>(view, "", None, usize::MAX)? {
                let is_named = stored.name == name.as_str();
                if is_named && stored.body == key {
                    return Ok(Vec::new().into());
                }
                if (is_named && !replace) || (!is_named && stored.body.public_key == key.public_key)
                {
                    return Err(AdminError::Exists(format!(
                        "the trusted key {}",
                        stored.name
                    )));
                }
            }
            Ok(vec![resource::put::<TrustedKeys>(name.as_str(), key, None)?].into())
        });
        planned.await
    }

    /// Removes a trusted key. What it signed stays.
    #[crate::boxed]
    pub async fn distrust(&self, principal: &Principal, name: &str) -> Result<Change> {
        let name = Name::account(name)?;
        let planned = self.admin.change(principal, |view| {
            match resource::get::<TrustedKeys>(view, name.as_str())? {
                Some(_) => Ok(vec![resource::delete::<TrustedKeys>(name.as_str(), None)].into()),
                None => Err(AdminError::NotFound(format!("the trusted key {name}"))),
            }
        });
        planned.await
    }

    /// The snapshots that went out and that came in, oldest first.
    #[crate::boxed]
    pub async fn list(
        &self,
        principal: &Principal,
    ) -> Result<(Vec<SnapshotRecord>, Vec<SnapshotRecord>)> {
        let bodies = |records: Vec<resource::Stored<SnapshotRecord>>| {
            records.into_iter().map(|stored| stored.body)
        };
        let listed = self.admin.read(principal, |view| {
            let exported = bodies(records::<Exports>(view)?).filter(|record| record.finished);
            Ok((
                exported.collect(),
                bodies(records::<Imports>(view)?).collect(),
            ))
        });
        listed.await
    }

    async fn take_turn(&self) -> Result<OwnedSemaphorePermit> {
        let turn = tokio::time::timeout(crate::TIMEOUT, self.turn.clone().acquire_owned()).await;
        turn.ok().and_then(std::result::Result::ok).ok_or_else(|| {
            AdminError::Unavailable("this node is busy with another export or import".to_owned())
        })
    }
}

/// Oldest first.
fn records<K: Kind<Body = SnapshotRecord>>(
    view: &dyn MetadataView,
) -> Result<Vec<resource::Stored<SnapshotRecord>>> {
    let mut records = resource::list::<K>(view, "", None, usize::MAX)?;
    records.sort_by_key(|stored| stored.created);
    Ok(records)
}
