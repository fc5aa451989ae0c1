//! Holds the feature level during an upgrade, so that every node can go back to its previous version.

use std::time::Duration;

use metadata::feature_level::{FIRST_LEVEL, GUARDS_LEVEL, Hold};
use metadata::query;
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;
use proto::admin::UpgradeStatus;
use proto::resource::UpgradeHold;

use crate::{Admin, AdminError, Principal, Result};

/// The leader looks at the levels every 5 s.
const RAISE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn status(view: &dyn MetadataView) -> Result<UpgradeStatus> {
    let (nodes, active) = (query::nodes(view)?, query::cluster(view)?);
    let feature_level = active.map_or(FIRST_LEVEL, |cluster| cluster.feature_level);
    let levels = nodes.iter().map(|node| node.profile.feature_level);
    let newest_level = levels.fold(feature_level, u32::max);
    let older = nodes
        .iter()
        .filter(|node| !node.profile.knows(newest_level));
    Ok(UpgradeStatus {
        feature_level,
        is_held: resource::get::<Hold>(view, SINGLETON)?.is_some(),
        newest_level,
        older_nodes: older.map(|node| node.node.0).collect(),
    })
}

impl Admin {
    /// The active feature level, and what keeps it from rising.
    #[crate::boxed]
    pub async fn upgrade_status(&self, principal: &Principal) -> Result<UpgradeStatus> {
        self.read(principal, status).await
    }

    /// Keeps the active feature level until [`Admin::finalize_upgrade`].
    #[crate::boxed]
    pub async fn hold_upgrade(&self, principal: &Principal) -> Result<UpgradeStatus> {
        let level = self.upgrade_status(principal).await?.feature_level;
        if level < GUARDS_LEVEL {
            return Err(AdminError::Precondition(format!(
                "a hold needs feature level {GUARDS_LEVEL}, and the cluster uses {level}; upgrade all nodes to 0.3.0 first"
            )));
        }
        let put = resource::put::<Hold>(SINGLETON, UpgradeHold { level }, None)?;
        self.change(principal, |_| Ok(vec![put].into())).await?;
        let held = self.upgrade_status(principal).await?;
        if held.feature_level > level {
            self.end_hold(principal).await?;
            return Err(AdminError::Precondition(format!(
                "too late: the cluster has activated feature level {}",
                held.feature_level
            )));
        }
        Ok(held)
    }

    /// Ends the hold, and returns once the newest level is active. Refused while a node does not support it.
    #[crate::boxed]
    pub async fn finalize_upgrade(&self, principal: &Principal) -> Result<UpgradeStatus> {
        let before = self.upgrade_status(principal).await?;
        if !before.older_nodes.is_empty() {
            let nodes = Vec::from_iter(before.older_nodes.iter().map(u64::to_string));
            return Err(AdminError::Precondition(format!(
                "nodes {} do not support feature level {}; upgrade or remove them first",
                nodes.join(", "),
                before.newest_level
            )));
        }
        self.end_hold(principal).await?;
        let deadline = runtime::now() + RAISE_TIMEOUT;
        self.log
            .require_level(before.newest_level, deadline)
            .await?;
        self.upgrade_status(principal).await
    }

    async fn end_hold(&self, principal: &Principal) -> Result<()> {
        let end = self.change(principal, |view| {
            let hold = resource::get::<Hold>(view, SINGLETON)?;
            Ok(Vec::from_iter(hold.as_ref().map(resource::delete_stored::<Hold>)).into())
        });
        end.await.map(drop)
    }
}
