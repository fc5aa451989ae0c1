//! The calls that have a plan, and those that a login may make. Every other call has neither.

use admin::Principal;
use tonic::Status;

/// They delete, move a tag or change a rule.
const PLANNED: &[&str] = &[
    "Access/AddGrants",
    "Access/AddMembers",
    "Access/AddRobot",
    "Access/RemoveAccount",
    "Access/RemoveGrants",
    "Access/RemoveMembers",
    "Access/RevokeToken",
    "Content/DeleteManifest",
    "Content/DeleteRepository",
    "Content/DeleteTag",
    "Content/DeleteUntagged",
    "Events/AddWebhook",
    "Events/RemoveWebhook",
    "Gc/RestoreManifest",
    "Gc/RestoreTag",
    "Policies/Apply",
    "Policies/ApplyRelease",
    "Policies/Remove",
    "Policies/Retain",
    "Policies/Rewind",
    "Policies/RollBackRelease",
    "Remotes/AddSync",
    "Remotes/AddUpstream",
    "Remotes/RemoveSync",
    "Remotes/RemoveUpstream",
    "Sites/ApplyImageSet",
    "Snapshot/DistrustKey",
    "Snapshot/TrustKey",
];

/// All are unary, and each adapter passes the caller to a service that authorizes it.
const OPEN: &[&str] = &[
    "Access/AddGrants",
    "Access/AddRobot",
    "Access/CreateToken",
    "Access/List",
    "Access/Login",
    "Access/Logout",
    "Access/RemoveAccount",
    "Access/RemoveGrants",
    "Access/RevokeToken",
    "Access/WhoAmI",
    "Audit/List",
    "Content/DeleteManifest",
    "Content/DeleteRepository",
    "Content/DeleteTag",
    "Content/DeleteUntagged",
    "Content/GetRepository",
    "Content/ListManifests",
    "Content/ListRepositories",
    "Content/ListTags",
    "Content/SetDescription",
    "Content/Usage",
    "Events/AddWebhook",
    "Events/ListWebhooks",
    "Events/RemoveWebhook",
    "Gc/DeletedManifests",
    "Gc/RestoreManifest",
    "Gc/RestoreTag",
    "Gc/TagHistory",
    "Health/Check",
    "Health/ListRequests",
    "Plans/Run",
    "Policies/Apply",
    "Policies/ApplyRelease",
    "Policies/EnsureScan",
    "Policies/FindVulnerability",
    "Policies/Get",
    "Policies/Inspect",
    "Policies/ListReleases",
    "Policies/Remove",
    "Policies/RequestScan",
    "Policies/Retain",
    "Policies/Rewind",
    "Policies/RollBackRelease",
    "Sites/ApplyImageSet",
    "Sites/ListImageSets",
];

pub(crate) fn is_planned(call: &str) -> bool {
    PLANNED.contains(&call)
}

/// Refuses everybody but operators, unless the call is open.
pub(crate) fn admit(principal: &Principal, call: &str) -> Result<(), Status> {
    if matches!(principal, Principal::Operator) || OPEN.contains(&call) {
        return Ok(());
    }
    Err(Status::permission_denied(proto::OPERATORS_ONLY))
}
