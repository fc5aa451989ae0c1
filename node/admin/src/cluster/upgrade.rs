//! Keeps the cluster's feature level from rising during an upgrade, so that every node can still be downgraded.

use std::time::Duration;

use metadata::feature_level::{FIRST_LEVEL, FLOOR, Hold};
use metadata::query;
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;
use proto::admin::UpgradeStatus;
use proto::resource::UpgradeHold;

use crate::{Admin, AdminError, Principal, Result};

/// How long to wait for the leader to raise the feature level. The leader checks the nodes' levels every 5 seconds.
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

/// Returns a health problem if nodes of an older version keep the cluster below level [`FLOOR`], where it refuses pushes.
pub(crate) fn floor_problem(view: &dyn MetadataView) -> Result<Option<String>> {
    let mut nodes = query::nodes(view)?;
    nodes.retain(|node| !node.profile.knows(FLOOR));
    let ids = Vec::from_iter(nodes.iter().map(|node| node.node.to_string()));
    Ok((!ids.is_empty()).then(|| {
        format!(
            "pushes are refused until every node supports feature level {FLOOR}; start these nodes with this version, or \
             remove them: {}",
            ids.join(", ")
        )
    }))
}

impl Admin {
    /// Returns the active feature level, and whether a hold or older nodes prevent it from being raised.
    #[crate::boxed]
    pub async fn upgrade_status(&self, principal: &Principal) -> Result<UpgradeStatus> {
        self.read(principal, status).await
    }

    /// Prevents the feature level from being raised until [`Admin::finalize_upgrade`] is called.
    #[crate::boxed]
    pub async fn hold_upgrade(&self, principal: &Principal) -> Result<UpgradeStatus> {
        let level = self
            .upgrade_status(principal)
            .await?
            .feature_level
            .max(FLOOR);
        let put = resource::put::<Hold>(SINGLETON, UpgradeHold { level }, None)?;
        self.change(principal, |_| Ok(vec![put].into())).await?;
        let held = self.upgrade_status(principal).await?;
        if held.feature_level > level {
            self.end_hold(principal).await?;
            return Err(AdminError::Precondition(format!(
                "too late to hold the upgrade: the cluster has activated feature level {}",
                held.feature_level
            )));
        }
        Ok(held)
    }

    /// Removes the hold on the feature level and waits until the newest level is active. Fails if any node does not
    /// support that level.
    #[crate::boxed]
    pub async fn finalize_upgrade(&self, principal: &Principal) -> Result<UpgradeStatus> {
        let before = self.upgrade_status(principal).await?;
        if !before.older_nodes.is_empty() {
            let nodes = Vec::from_iter(before.older_nodes.iter().map(u64::to_string));
            return Err(AdminError::Precondition(format!(
                "feature level {} is not supported by these nodes: {}; upgrade or remove them first",
                before.newest_level,
                nodes.join(", ")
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
