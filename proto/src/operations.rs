//! Lists every administrative operation with its gRPC call, its REST routes, its commands, the required role and its
//! support for dry runs.
//!
//! Tests in `rpc`, `web` and `cli` fail unless each call, route and command is listed here exactly once.

use Planning::{Adds, Deletes, NoPlan};
use Role::{Account, Admin, Auditor, Maintain, Observer, Operator, Owner, Pull, Push};

/// One row of [`OPERATIONS`].
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The name of the gRPC call, in the form that [`admin_path`](crate::admin_path) takes.
    pub call: &'static str,
    /// The role that the gRPC call requires. The REST routes leave the check to their services.
    pub role: Role,
    /// Whether the operation supports plans and dry runs. The value applies equally to its gRPC call, its REST routes
    /// and its `clusterctl` commands.
    pub planning: Planning,
    /// The OpenAPI operation IDs of the equivalent REST routes.
    pub routes: &'static [&'static str],
    /// The `clusterctl` commands that do their main work through this call.
    pub commands: &'static [&'static str],
}

/// The lowest role that a logged-in user needs for a call.
///
/// The table of calls checks this role before it runs a handler. For a role on a repository, it checks that the caller
/// has the role somewhere, and the service then checks the repository that the request names. A call that is open to
/// logins must be unary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Any account may make the call.
    Account,
    /// Any account may make the call, which shows only the repositories that the account may pull.
    Pull,
    /// The call needs the `push` role on the repository.
    Push,
    /// The call needs the `maintain` role on the repository.
    Maintain,
    /// The call needs the `owner` role on the namespace. The table also admits auditors, and each service decides what
    /// they may read.
    Owner,
    /// Like [`Role::Auditor`], but everybody may make the call while authentication is off.
    Observer,
    /// The call needs the `auditor` or `admin` role on `*`.
    Auditor,
    /// The call needs the `admin` role on `*`.
    Admin,
    /// The call needs a certificate issued by the cluster. A login is not enough.
    Operator,
}

/// Whether an operation computes a plan of its effects, which makes a dry run possible. An operation has a plan if it
/// deletes something, moves a tag or changes a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planning {
    /// The operation has no plan, so dry runs are refused.
    NoPlan,
    /// The operation has a plan, and deletes nothing.
    Adds,
    /// The operation has a plan, and may delete. The REST API refuses an unknown parameter that looks like a filter,
    /// instead of ignoring it.
    Deletes,
}

impl Operation {
    /// Returns the operation for a gRPC call, such as `Content/DeleteTag`.
    pub fn of_call(call: &str) -> Option<&'static Operation> {
        OPERATIONS.iter().find(|one| one.call == call)
    }

    /// Returns the operation for a REST route, such as `delete_tag`.
    pub fn of_route(id: &str) -> Option<&'static Operation> {
        OPERATIONS.iter().find(|one| one.routes.contains(&id))
    }

    /// Returns the operation for a command, such as `tag delete`.
    pub fn of_command(path: &str) -> Option<&'static Operation> {
        OPERATIONS.iter().find(|one| one.commands.contains(&path))
    }

    /// Returns true if the operation accepts the `dry_run`, `strict` and `plan_id` options.
    pub fn has_plan(&self) -> bool {
        self.planning != NoPlan
    }

    /// Returns true if a logged-in user may make the call without an operator's certificate.
    pub fn is_open(&self) -> bool {
        self.role != Operator
    }
}

/// Returns true if a login is never enough for a command, such as `member add`.
pub fn needs_operator(command: &str) -> bool {
    match command {
        // These commands read the operator's own certificate.
        "certs operator" | "certs status" => true,
        // This command calls a node only if it has `--load` or `--repair`.
        "backup verify" => false,
        _ => Operation::of_command(command).is_some_and(|one| !one.is_open()),
    }
}

const fn row(
    call: &'static str,
    role: Role,
    planning: Planning,
    routes: &'static [&'static str],
    commands: &'static [&'static str],
) -> Operation {
    Operation {
        call,
        role,
        planning,
        routes,
        commands,
    }
}

/// One row for each call of `argosy.admin.v1`.
#[rustfmt::skip]
pub const OPERATIONS: &[Operation] = &[
    row("Access/AddGrants",           Owner,    Adds,    &["add_grant"],           &["grant add"]),
    row("Access/AddMembers",          Admin,    Adds,    &["add_membership"],      &["group add"]),
    row("Access/AddRobot",            Owner,    Adds,    &["add_robot"],           &["robot add"]),
    row("Access/AwaitRevision",       Operator, NoPlan,  &[],                      &[]),
    row("Access/BindUser",            Admin,    NoPlan,  &[],                      &["user bind"]),
    row("Access/CanI",                Admin,    NoPlan,  &[],                      &["auth can-i"]),
    row("Access/CreateToken",         Account,  NoPlan,  &["create_token"],        &["token create"]),
    row("Access/GetAuth",             Admin,    NoPlan,  &[],                      &["auth status"]),
    row("Access/ImportUsers",         Admin,    NoPlan,  &[],                      &["user import"]),
    row("Access/List",                Account,  NoPlan,  &["list_grants", "list_memberships", "list_robots", "list_tokens", "list_users"], &[
        "grant list", "group list", "robot list", "token list", "user list",
    ]),
    row("Access/ListRepositoryAccess", Owner,   NoPlan,  &["list_repository_access"], &[]),
    row("Access/Login",               Account,  NoPlan,  &[],                      &["login"]),
    row("Access/Logout",              Account,  NoPlan,  &[],                      &["logout"]),
    row("Access/PutUser",             Admin,    NoPlan,  &["add_user", "set_password"], &["user add", "user passwd"]),
    row("Access/RemoveAccount",       Owner,    Deletes, &["remove_robot", "remove_user"], &["robot remove", "user remove"]),
    row("Access/RemoveGrants",        Owner,    Deletes, &["remove_grant"],        &["grant remove"]),
    row("Access/RemoveMembers",       Admin,    Deletes, &["remove_membership"],   &["group remove"]),
    row("Access/RevokeToken",         Account,  Deletes, &["revoke_token"],        &["token revoke"]),
    row("Access/RotateTokenKey",      Admin,    NoPlan,  &[],                      &["auth rotate-key"]),
    row("Access/SetAuth",             Operator, NoPlan,  &[],                      &["auth disable", "auth enable"]),
    row("Access/WhoAmI",              Account,  NoPlan,  &["get_caller"],          &["whoami"]),
    row("Admin/AddMember",            Operator, NoPlan,  &[],                      &["member add", "member replace"]),
    row("Admin/ChangeVote",           Operator, NoPlan,  &[],                      &["member demote", "member promote"]),
    row("Admin/Check",                Operator, NoPlan,  &[],                      &["check"]),
    row("Admin/Drain",                Operator, NoPlan,  &[],                      &["member drain"]),
    row("Admin/Init",                 Operator, NoPlan,  &[],                      &["init"]),
    row("Admin/IssueJoinToken",       Operator, NoPlan,  &[],                      &[]),
    row("Admin/RemoveMember",         Operator, NoPlan,  &[],                      &["member remove"]),
    row("Admin/ReplaceSecret",        Operator, NoPlan,  &[],                      &["certs rotate"]),
    row("Admin/Status",               Auditor,  NoPlan,  &["get_cluster"],         &["certs status", "edge list", "member list", "status"]),
    row("Admin/TransferLeader",       Operator, NoPlan,  &[],                      &["leader transfer"]),
    row("Audit/List",                 Owner,    NoPlan,  &["list_audit_events"],   &["audit list"]),
    row("Audit/Retention",            Operator, NoPlan,  &[],                      &["audit retention"]),
    row("Audit/Verify",               Admin,    NoPlan,  &[],                      &["audit verify"]),
    row("Autopilot/Configure",        Operator, NoPlan,  &[],                      &["autopilot disable", "autopilot enable"]),
    row("Autopilot/Status",           Admin,    NoPlan,  &[],                      &["autopilot status"]),
    row("Backup/AdoptSecrets",        Operator, NoPlan,  &[],                      &[]),
    row("Backup/CheckState",          Operator, NoPlan,  &[],                      &["backup verify"]),
    row("Backup/CloseHold",           Operator, NoPlan,  &[],                      &[]),
    row("Backup/DeferBlobs",          Operator, NoPlan,  &[],                      &[]),
    row("Backup/GetSchedule",         Admin,    NoPlan,  &[],                      &["backup schedule status"]),
    row("Backup/LocateBlobs",         Operator, NoPlan,  &[],                      &[]),
    row("Backup/NoteAbsent",          Operator, NoPlan,  &[],                      &[]),
    row("Backup/OpenHold",            Operator, NoPlan,  &[],                      &[]),
    row("Backup/PlanFill",            Operator, NoPlan,  &[],                      &[]),
    row("Backup/PrepareRestore",      Operator, NoPlan,  &[],                      &[]),
    row("Backup/ReadState",           Operator, NoPlan,  &[],                      &["backup create"]),
    row("Backup/RenewHold",           Operator, NoPlan,  &[],                      &[]),
    row("Backup/RestoreBlob",         Operator, NoPlan,  &[],                      &["backup fill"]),
    row("Backup/RestoreState",        Operator, NoPlan,  &[],                      &["backup restore"]),
    row("Backup/SetSchedule",         Operator, NoPlan,  &[],                      &["backup schedule remove", "backup schedule set"]),
    row("Bucket/CheckObjects",        Operator, NoPlan,  &[],                      &[]),
    row("Bucket/FindArchived",        Operator, NoPlan,  &[],                      &[]),
    row("Bucket/Claim",               Operator, NoPlan,  &[],                      &["bucket claim"]),
    row("Bucket/Leave",               Operator, NoPlan,  &[],                      &["bucket leave"]),
    row("Bucket/Restore",             Operator, NoPlan,  &[],                      &["bucket restore"]),
    row("Bucket/Status",              Admin,    NoPlan,  &[],                      &["bucket status"]),
    row("Bucket/Sweep",               Operator, NoPlan,  &[],                      &[]),
    row("Content/DeleteManifest",     Maintain, Deletes, &["delete_image"],        &["manifest delete"]),
    row("Content/DeleteRepository",   Maintain, Deletes, &["delete_repository"],   &["repo delete"]),
    row("Content/DeleteTag",          Maintain, Deletes, &["delete_tag"],          &["tag delete"]),
    row("Content/DeleteUntagged",     Maintain, Deletes, &["delete_untagged_images"], &[]),
    row("Content/FindImages",         Pull,     NoPlan,  &["find_images"],         &["find"]),
    row("Content/GetActivity",        Pull,     NoPlan,  &["get_activity"],        &["repo activity"]),
    row("Content/GetRepository",      Pull,     NoPlan,  &["get_repository"],      &["repo show"]),
    row("Content/ListManifests",      Pull,     NoPlan,  &["get_image", "list_images"], &["manifest list"]),
    row("Content/ListRepositories",   Pull,     NoPlan,  &["list_repositories"],   &["repo list"]),
    row("Content/ListTags",           Pull,     NoPlan,  &["list_tags"],           &["tag list"]),
    row("Content/ReadName",           Pull,     NoPlan,  &[],                      &[]),
    row("Content/SetDescription",     Maintain, NoPlan,  &["set_description"],     &["repo describe"]),
    row("Content/Usage",              Owner,    NoPlan,  &["get_usage"],           &["usage"]),
    row("Diagnostics/ListRequests",   Operator, NoPlan,  &[],                      &[]),
    row("Diagnostics/Report",         Operator, NoPlan,  &[],                      &["debug bundle"]),
    row("Diagnostics/Usage",          Operator, NoPlan,  &[],                      &[]),
    row("Edge/Resolve",               Operator, NoPlan,  &[],                      &[]),
    row("Edge/Warm",                  Operator, NoPlan,  &[],                      &["edge warm"]),
    row("Enrollment/Admit",           Operator, NoPlan,  &[],                      &[]),
    row("Enrollment/AssignId",        Operator, NoPlan,  &[],                      &[]),
    row("Enrollment/Authority",       Operator, NoPlan,  &[],                      &["certs ca"]),
    row("Enrollment/GetAuthority",    Admin,    NoPlan,  &[],                      &[]),
    row("Enrollment/Identify",        Operator, NoPlan,  &[],                      &[]),
    row("Enrollment/Invite",          Operator, NoPlan,  &[],                      &["member token"]),
    row("Events/AddWebhook",          Owner,    Adds,    &["add_webhook"],         &["webhook add"]),
    row("Events/Feed",                Auditor,  NoPlan,  &["list_events"],         &["events"]),
    row("Events/ListWebhooks",        Owner,    NoPlan,  &["list_webhooks"],       &["webhook deliveries", "webhook list"]),
    row("Events/RemoveWebhook",       Owner,    Deletes, &["remove_webhook"],      &["webhook remove"]),
    row("Events/Resume",              Operator, NoPlan,  &[],                      &["backup schedule resume", "webhook resume"]),
    row("Events/TestWebhook",         Owner,    NoPlan,  &["test_webhook"],        &["webhook test"]),
    row("Gc/DeletedManifests",        Maintain, NoPlan,  &["list_deleted_images"], &["manifest list-deleted"]),
    row("Gc/DryRun",                  Admin,    NoPlan,  &["dry_run_gc"],          &["gc dry-run"]),
    row("Gc/Explain",                 Admin,    NoPlan,  &["explain_gc"],          &["gc explain"]),
    row("Gc/FreeSpace",               Operator, NoPlan,  &[],                      &[]),
    row("Gc/ListUses",                Operator, NoPlan,  &[],                      &[]),
    row("Gc/Pause",                   Admin,    NoPlan,  &["pause_gc"],            &["gc pause"]),
    row("Gc/RestoreManifest",         Maintain, Adds,    &["restore_image"],       &["manifest restore"]),
    row("Gc/RestoreTag",              Push,     Adds,    &["roll_back_tag"],       &["tag restore"]),
    row("Gc/Resume",                  Admin,    NoPlan,  &["resume_gc"],           &["gc resume"]),
    row("Gc/Run",                     Admin,    NoPlan,  &["run_gc"],              &["gc run"]),
    row("Gc/RunNow",                  Operator, NoPlan,  &[],                      &[]),
    row("Gc/Status",                  Admin,    NoPlan,  &["get_gc"],              &["gc status"]),
    row("Gc/TagHistory",              Pull,     NoPlan,  &["get_tag_history"],     &["tag history"]),
    row("Heal/CountOutside",          Operator, NoPlan,  &[],                      &["recover"]),
    row("Heal/ListLost",              Operator, NoPlan,  &[],                      &[]),
    row("Heal/Rebalance",             Operator, NoPlan,  &[],                      &[
        "rebalance start", "rebalance status", "rebalance stop",
    ]),
    row("Heal/RepairStatus",          Operator, NoPlan,  &[],                      &["repair status"]),
    row("Heal/ScrubStatus",           Operator, NoPlan,  &[],                      &["scrub status"]),
    row("Heal/StartScrub",            Operator, NoPlan,  &[],                      &["scrub start"]),
    row("Health/Check",               Observer, NoPlan,  &["get_health"],          &["health", "job list"]),
    row("Health/ListRequests",        Admin,    NoPlan,  &["list_requests"],       &["requests"]),
    row("Images/Compare",             Pull,     NoPlan,  &["compare_images"],      &["tag diff"]),
    row("Images/GetReadme",           Pull,     NoPlan,  &["get_readme", "get_image_readme"], &["repo readme"]),
    row("Images/SetReadme",           Maintain, NoPlan,  &["set_readme"],          &[]),
    row("Images/SummarizeFindings",   Pull,     NoPlan,  &["list_vulnerable_images"], &["scan summary"]),
    row("Maintenance/End",            Admin,    NoPlan,  &["end_maintenance"],     &["maintenance off"]),
    row("Maintenance/Start",          Admin,    NoPlan,  &["start_maintenance"],   &["maintenance on"]),
    row("Maintenance/Status",         Auditor,  NoPlan,  &["get_maintenance"],     &["maintenance status"]),
    row("Placement/Explain",          Admin,    NoPlan,  &[],                      &["placement explain"]),
    row("Placement/Goal",             Operator, NoPlan,  &[],                      &["placement goal"]),
    row("Placement/SetRules",         Operator, NoPlan,  &[],                      &["placement set"]),
    row("Placement/Status",           Admin,    NoPlan,  &[],                      &["placement rules", "placement status"]),
    row("Plans/Run",                  Account,  NoPlan,  &[],                      &["diff"]),
    row("Policies/Apply",             Owner,    Deletes, &["apply_resources"],     &[
        "apply", "auth password-policy", "edge set", "immutable add", "quota set", "retention add", "robot disable", "route add",
        "scan set", "signature set", "user disable", "webhook allow",
    ]),
    row("Policies/ApplyRelease",      Push,     Deletes, &["apply_release"],       &["release apply"]),
    row("Policies/Block",             Owner,    Deletes, &["block_image"],         &["manifest block"]),
    row("Policies/CopyTag",           Push,     Deletes, &["copy_tag"],            &["tag copy"]),
    row("Policies/EnsureScan",        Push,     NoPlan,  &[],                      &["scan wait"]),
    row("Policies/Explain",           Pull,     NoPlan,  &["explain_image"],       &["explain"]),
    row("Policies/FindVulnerability", Pull,     NoPlan,  &["find_vulnerability"],  &["scan find"]),
    row("Policies/Get",               Owner,    NoPlan,  &["list_resources"],      &[
        "get", "immutable list", "manifest list-blocked", "quota list", "retention list", "route list", "scan list", "signature list",
        "snapshot trust list",
    ]),
    row("Policies/Inspect",           Pull,     NoPlan,  &["get_verdict"],         &["scan show", "signature verify"]),
    row("Policies/ListReleases",      Owner,    NoPlan,  &["list_releases"],       &["release list"]),
    row("Policies/Remove",            Owner,    Deletes, &["remove_resource"],     &[
        "imageset remove", "immutable remove", "quota remove", "retention remove", "robot enable", "route remove", "scan remove",
        "signature remove", "user enable", "user unbind", "user unlock", "webhook disallow",
    ]),
    row("Policies/RequestScan",       Maintain, NoPlan,  &["request_scan"],        &["scan run"]),
    row("Policies/ResumeRetention",   Admin,    NoPlan,  &[],                      &["retention resume"]),
    row("Policies/Retain",            Owner,    Deletes, &["run_retention"],       &["retention run"]),
    row("Policies/Rewind",            Owner,    Deletes, &["rewind"],              &["release rewind"]),
    row("Policies/RollBackRelease",   Push,     Deletes, &["roll_back_release"],   &["release rollback"]),
    row("Policies/Unblock",           Owner,    Deletes, &["unblock_image"],       &["manifest unblock"]),
    row("Remotes/AddSync",            Admin,    Adds,    &[],                      &["sync add"]),
    row("Remotes/AddUpstream",        Admin,    Adds,    &[],                      &["upstream add"]),
    row("Remotes/DismissSkipped",     Admin,    NoPlan,  &[],                      &["skipped dismiss"]),
    row("Remotes/ListSkipped",        Admin,    NoPlan,  &[],                      &["skipped list"]),
    row("Remotes/ListSyncs",          Admin,    NoPlan,  &[],                      &["sync status"]),
    row("Remotes/ListUpstreams",      Admin,    NoPlan,  &[],                      &["upstream list"]),
    row("Remotes/RemoveSync",         Admin,    Deletes, &[],                      &["sync remove"]),
    row("Remotes/RemoveUpstream",     Admin,    Deletes, &[],                      &["upstream remove"]),
    row("Remotes/ReportSkipped",      Operator, NoPlan,  &[],                      &[]),
    row("Remotes/RunSync",            Admin,    NoPlan,  &[],                      &["sync run"]),
    row("Remotes/VerifySync",         Admin,    NoPlan,  &[],                      &["sync verify"]),
    row("Settings/Change",            Admin,    Deletes, &["change_settings"],     &["config set", "config unset"]),
    row("Settings/List",              Auditor,  NoPlan,  &["list_settings"],       &["config list"]),
    row("Sites/ApplyImageSet",        Owner,    Deletes, &[],                      &["imageset apply"]),
    row("Sites/ExplainRoute",         Admin,    NoPlan,  &[],                      &["route explain"]),
    row("Sites/ListImageSets",        Owner,    NoPlan,  &[],                      &["imageset list", "imageset status"]),
    row("Sites/ListMirrors",          Admin,    NoPlan,  &[],                      &["mirror-config"]),
    row("Snapshot/DistrustKey",       Admin,    Deletes, &[],                      &["snapshot trust remove"]),
    row("Snapshot/Export",            Operator, NoPlan,  &[],                      &["snapshot export"]),
    row("Snapshot/FinishExport",      Operator, NoPlan,  &[],                      &[]),
    row("Snapshot/Import",            Operator, NoPlan,  &[],                      &["import", "snapshot import"]),
    row("Snapshot/ListSnapshots",     Admin,    NoPlan,  &["list_snapshots"],      &["snapshot list"]),
    row("Snapshot/StageBlob",         Operator, NoPlan,  &[],                      &[]),
    row("Snapshot/TrustKey",          Admin,    Adds,    &[],                      &["snapshot trust add"]),
    row("Upgrade/Finalize",           Operator, NoPlan,  &[],                      &["upgrade finalize"]),
    row("Upgrade/Hold",               Operator, NoPlan,  &[],                      &["upgrade hold"]),
    row("Upgrade/Status",             Admin,    NoPlan,  &[],                      &["upgrade status"]),
];

/// The `clusterctl` commands that make no gRPC call.
#[rustfmt::skip]
pub const LOCAL_COMMANDS: &[&str] = &[
    "backup delete", "backup list", "backup rules", "certs new", "certs operator", "completions", "man", "snapshot inspect",
    "snapshot keygen", "snapshot verify",
];
