//! The server side of exporting and importing air-gap snapshots. The archive files are read and written by
//! `clusterctl`.

mod bases;
mod commit;
mod content;
mod cut;
mod deletions;
mod expiry;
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
use crate::change::Proposal;
use crate::{Admin, AdminError, Change, Principal, Result};

const RECORDS_MAX: usize = mirror::selection::History::RECORDS_MAX;

/// The snapshot service of one node. Clones share the same state.
#[derive(Clone)]
pub struct Snapshots {
    admin: Admin,
    registry: Arc<Registry>,
    /// The pull-through cache, which knows the registry of each upstream and the image that a name such as
    /// `docker.io/library/nginx` refers to in this cluster.
    cache: Option<Arc<Cache>>,
    /// Allows only one export or import at a time, because each holds a whole inventory in memory.
    turn: Arc<Semaphore>,
}

crate::reviewed_by_admin!(Snapshots);

impl Snapshots {
    /// Creates the service for this node's registry.
    pub fn new(admin: Admin, registry: Arc<Registry>) -> Snapshots {
        Snapshots {
            admin,
            registry,
            cache: None,
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// Adds the pull-through cache. Exports use it to avoid giving an image a name that refers to a different image in
    /// this cluster.
    #[must_use]
    pub fn with_cache(self, cache: Arc<Cache>) -> Snapshots {
        Snapshots {
            cache: Some(cache),
            ..self
        }
    }

    /// Trusts a key, so that snapshots signed with it can be imported. With `replace`, the key replaces the existing
    /// key of that name and inherits its import history.
    #[crate::boxed]
    pub async fn trust(
        &self,
        principal: &Principal,
        name: &str,
        mut key: TrustedKey,
        replace: bool,
    ) -> Result<Change> {
        let name = Name::account(name)?;
        let planned = self.admin.change(principal, |view| {
            for stored in resource::list::<TrustedKeys>(view, "", None, usize::MAX)? {
                let is_named = stored.name == name.as_str();
                if is_named {
                    self.admin.review.keep(
                        "repos",
                        &mut key.repositories,
                        &stored.body.repositories,
                    );
                }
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
            let put = resource::put::<TrustedKeys>(name.as_str(), key, None)?;
            Ok(Proposal::from(vec![put]).replacing())
        });
        planned.await
    }

    /// Removes a trusted key. The images that were imported with it are kept.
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

    /// Returns the records of the finished exports and of the imports, each oldest first.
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

/// Returns all snapshot records of kind `K`, oldest first.
fn records<K: Kind<Body = SnapshotRecord>>(
    view: &dyn MetadataView,
) -> Result<Vec<resource::Stored<SnapshotRecord>>> {
    let mut records = resource::list::<K>(view, "", None, usize::MAX)?;
    records.sort_by_key(|stored| stored.created);
    Ok(records)
}
